"""The entry point of the background node that `client.autostart` or systemd launches."""

import sys

from gossipcache.client.autostart import freeze_gc_after_imports

if __name__ == "__main__":
    with freeze_gc_after_imports():
        from gossipcache.daemon.process import main
    sys.exit(main())
