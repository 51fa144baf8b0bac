"""Helpers for the tests of `atomic_write` and its parts."""

from contextlib import closing

from gossipcache.files.atomic_write import StagedOutput, check_not_directory
from gossipcache.files.output_options import OutputOptions
from tests.transfer.samples import StoreHarness


class OutputFile:
    """A `StagedOutput` that holds a single file."""

    def __init__(self, harness: StoreHarness, name: str, options: OutputOptions) -> None:
        target = harness.root / name
        check_not_directory(harness.disk, target)
        self._output = StagedOutput(harness.disk, target.parent, options, token="1234")
        try:
            self._output.comparison.reserve_paths([((target.name,), "file")])
            self._output.comparison.check_overwrite()
            self._file = self._output.staged.create_file((target.name,))
        except BaseException:
            self._output.close()
            raise

    def write(self, offset: int, data: bytes) -> None:
        self._file.write_at(offset, data)

    def commit(self) -> None:
        self._file.close()
        with closing(self._output):
            self._output.staged.apply_metadata()
            self._output.commit()

    def abort(self) -> None:
        self._file.close()
        self._output.close()


def open_output(
    harness: StoreHarness, name: str = "out", *, overwrite: bool = False, sync: bool = False
) -> OutputFile:
    return OutputFile(harness, name, OutputOptions(umask=0o027, overwrite=overwrite, sync=sync))


def list_output_names(harness: StoreHarness) -> list[str]:
    return [name for name in harness.disk.list_dir(harness.root) if name != "store"]
