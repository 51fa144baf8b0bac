"""Make file permissions apply to a test, even if it runs as root."""

import os
import subprocess
import sys
from pathlib import Path

_WITHOUT_OVERRIDE = ("setpriv", "--inh-caps=-all", "--bounding-set=-dac_override,-dac_read_search")


def run_unprivileged(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run `gossipcache` in a process that cannot read what the owner's permissions forbid."""
    prefix = _WITHOUT_OVERRIDE if os.geteuid() == 0 else ()
    command = [*prefix, sys.executable, "-m", "gossipcache", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False)
