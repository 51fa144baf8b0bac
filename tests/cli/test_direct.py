"""What users mean who give `send` and `get` something else."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli.conftest import Run


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (("get", "model"), "`gossipcache export model PATH`"),
        (("get", "gc1-abc"), "`gossipcache join gc1-abc`"),
        (("get", "gs1-abc"), "copy the whole line"),
        (("get",), "`gossipcache send PATH` on the other machine"),
        (("get", "gs1-abc", "--listen"), "`gossipcache send PATH` on the other machine"),
        (("get", "gs1-abc", "--merge"), "-O PATH"),
        (("send", "missing"), "check the path"),
        (("send", "/etc/passwd", "me@build-7:"), "`gossipcache send /etc/passwd`"),
        (("send", "/dev/null"), "name a file or folder"),
        (("send", "/etc/passwd", "--listen", "host.invalid:1"), "an address of this machine"),
    ],
)
def test_a_mistake_is_answered_with_the_next_step(
    run: Run, arguments: tuple[str, ...], hint: str
) -> None:
    done = run(*arguments)
    assert (done.code, done.out) == (2, "")
    assert hint in done.err


def test_a_code_can_stand_in_a_file(run: Run, tmp_path: Path) -> None:
    (tmp_path / "code").write_text("gossipcache get gs1-abc\n")
    assert "typing error" in run("get", str(tmp_path / "code")).err
