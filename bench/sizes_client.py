"""Export one file on several nodes at once, through the library. Usage: `SOURCE READER...`.

The arguments are homes. For each path on stdin, this imports it on the source, and prints the
seconds that the exports took. No interpreter starts meanwhile, which would outweigh a small file.
"""

import filecmp
import sys
import time
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gossipcache import Cache


def time_exports(source: Cache, readers: Sequence[Cache], file: Path) -> float:
    """Import `file` under a new name, and return the seconds until every reader has exported it."""
    name = uuid.uuid4().hex
    source.import_file(file, name)
    outputs = [file.with_name(f"{name}-{number}") for number in range(len(readers))]
    started = time.perf_counter()
    with ThreadPoolExecutor(len(readers)) as pool:
        exports = [
            pool.submit(reader.export, name, output, link=True)
            for reader, output in zip(readers, outputs, strict=True)
        ]
        for export in exports:
            export.result()
    seconds = time.perf_counter() - started
    for output in outputs:
        if not filecmp.cmp(output, file, shallow=False):
            raise RuntimeError(f"{output} differs from its source")
        output.unlink()
    return seconds


def main() -> None:
    source, *readers = (Cache(Path(home), start=False) for home in sys.argv[1:])
    for line in sys.stdin:
        print(time_exports(source, readers, Path(line.strip())), flush=True)


if __name__ == "__main__":
    main()
