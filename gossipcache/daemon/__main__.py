"""`python -m gossipcache.daemon ORDER`: the node that `gossipcache.client.autostart` starts."""

import sys

from gossipcache.client.autostart import freeze_gc_after_imports

if __name__ == "__main__":
    with freeze_gc_after_imports():
        from gossipcache.daemon.process import main
    sys.exit(main())
