"""Read the files of FOLDER in one shuffled epoch, with four workers.

Usage, on each machine: python loader.py FOLDER read_many|fsspec
"""

import sys
import time

import fsspec
from torch.utils.data import DataLoader

from gossipcache import Cache


class Samples:
    def __init__(self, folder: str) -> None:
        self.cache = Cache()
        names = (entry.name for entry in self.cache.list(folder))
        self.names = [name for name in names if not name.endswith("/")]  # Skip folder markers.

    def __len__(self) -> int:
        return len(self.names)

    def __getitems__(self, indexes: list[int]) -> list[bytes]:
        return list(self.cache.read_many(self.names[index] for index in indexes))


class UrlSamples:
    """The same, for code that opens one URL at a time."""

    def __init__(self, folder: str) -> None:
        self.paths = fsspec.filesystem("gossipcache").find(folder)

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> bytes:
        with fsspec.open(f"gossipcache://{self.paths[index]}") as file:
            return bytes(file.read())


def main(folder: str, interface: str) -> None:
    samples = {"read_many": Samples, "fsspec": UrlSamples}[interface](folder)
    loader = DataLoader(samples, batch_size=64, shuffle=True, num_workers=4, collate_fn=list)
    started = time.monotonic()
    sizes = [len(sample) for batch in loader for sample in batch]
    print(f"read {len(sizes)} files of {sum(sizes)} bytes in {time.monotonic() - started:.2f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
