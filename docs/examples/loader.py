"""Read the files of DIRECTORY in one shuffled epoch, with four workers.

Usage, on each machine: python loader.py DIRECTORY snapshot|fsspec
"""

import sys
import time

import fsspec
from torch.utils.data import DataLoader

from gossipcache import Cache


class Samples:
    """The content and the label of each file, for a directory with one subdirectory per class."""

    def __init__(self, directory: str) -> None:
        self.files = Cache().snapshot(directory)
        self.paths = list(self.files)
        classes = sorted({path.partition("/")[0] for path in self.paths})
        self.labels = {name: label for label, name in enumerate(classes)}

    def __len__(self) -> int:
        return len(self.paths)

    def __getitems__(self, indexes: list[int]) -> list[tuple[bytes, int]]:
        paths = [self.paths[index] for index in indexes]
        labels = [self.labels[path.partition("/")[0]] for path in paths]
        return list(zip(self.files.read_many(paths), labels, strict=True))


class UrlSamples:
    """The content and the path of each file, for code that opens one URL at a time."""

    def __init__(self, directory: str) -> None:
        self.paths = fsspec.filesystem("gossipcache").find(directory)

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> tuple[bytes, str]:
        with fsspec.open(f"gossipcache://{self.paths[index]}") as file:
            return bytes(file.read()), self.paths[index]


def main(directory: str, interface: str) -> None:
    samples = {"snapshot": Samples, "fsspec": UrlSamples}[interface](directory)
    loader = DataLoader(samples, batch_size=64, shuffle=True, num_workers=4, collate_fn=list)
    started = time.monotonic()
    sizes = [len(content) for batch in loader for content, _ in batch]
    print(f"read {len(sizes)} files of {sum(sizes)} bytes in {time.monotonic() - started:.2f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
