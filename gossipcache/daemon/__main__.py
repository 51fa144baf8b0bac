"""The entry point of the background node that `client.launch.spawn` or systemd starts."""

import sys

from gossipcache.system.gc_freeze import freeze_gc_after_imports

if __name__ == "__main__":
    with freeze_gc_after_imports():
        from gossipcache.daemon.background import main
    sys.exit(main())
