"""Tests for parsing and classifying `perf` samples."""

from __future__ import annotations

import pytest

from bench.profile import Frame, classify_stack, parse_stacks

KERNEL = "[kernel.kallsyms]"

PERF_OUTPUT = """\
27757
\t           fc382 _PyEval_EvalFrameDefault (/usr/lib/libpython3.11.so.1.0)
\t    7fb38796ae40 [unknown] ([unknown])

27806
\tffffffff81249fb2 _copy_to_iter ([kernel.kallsyms])
\tffffffff821ed511 tcp_recvmsg ([kernel.kallsyms])
"""


def test_parse_stacks_reads_perf_script_output() -> None:
    assert list(parse_stacks(PERF_OUTPUT.splitlines())) == [
        (
            27757,
            [
                ("_PyEval_EvalFrameDefault", "/usr/lib/libpython3.11.so.1.0"),
                ("[unknown]", "[unknown]"),
            ],
        ),
        (27806, [("_copy_to_iter", KERNEL), ("tcp_recvmsg", KERNEL)]),
    ]


@pytest.mark.parametrize(
    ("stack", "part"),
    [
        ([("_copy_to_iter", KERNEL), ("tcp_recvmsg", KERNEL)], "kernel: copies"),
        ([("kfree", KERNEL), ("tcp_recvmsg", KERNEL)], "kernel: network"),
        ([("kfree", KERNEL), ("ext4_dio_write_iter", KERNEL)], "kernel: disk"),
        ([("clear_page_erms", KERNEL), ("exc_page_fault", KERNEL)], "kernel: memory"),
        ([("do_futex", KERNEL), ("futex_wait", "/lib/libc.so.6")], "kernel: threads and waits"),
        ([("do_syscall_64", KERNEL), ("tcp_ish", "/lib/libc.so.6")], "kernel: other"),
        ([("_blake3_hash_many", "/x/blake3.cpython-311.so")], "hash"),
        ([("[unknown]", "/x/cryptography/hazmat/bindings/_rust.abi3.so")], "encryption"),
        ([("_PyType_Lookup", "/usr/lib/libpython3.11.so.1.0")], "Python and libraries"),
    ],
)
def test_classify_stack_uses_innermost_frame_or_kernel_callers(
    stack: list[Frame], part: str
) -> None:
    assert classify_stack(stack) == part
