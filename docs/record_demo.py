"""Record `gossipcache demo` as the terminal image that the README shows."""

from __future__ import annotations

import io
import re
import subprocess
import sys
from pathlib import Path

from rich.console import Console

IMAGE = Path(__file__).parent / "images" / "demo.svg"


def main() -> None:
    """Run the demo and write its output to `IMAGE`."""
    command = [sys.executable, "-m", "gossipcache", "demo"]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    console = Console(record=True, width=84, file=io.StringIO())
    console.print("[bold green]$[/] [bold]gossipcache demo")
    console.print(output.rstrip(), markup=False, highlight=False)
    svg = console.export_svg(title="Surviving the loss of the source")
    # Browsers do not load external fonts for an SVG that is embedded as an image.
    IMAGE.write_text(re.sub(r"@font-face \{.*?\}", "", svg, flags=re.DOTALL))


if __name__ == "__main__":
    main()
