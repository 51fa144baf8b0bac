"""`python -m gossipcache.daemon ORDER`: the node that `gossipcache.client.autostart` starts."""

import sys

from gossipcache.client.autostart import loading

if __name__ == "__main__":
    with loading():
        from gossipcache.daemon.process import main
    sys.exit(main())
