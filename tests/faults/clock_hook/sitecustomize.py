"""Give a process a wrong wall clock. Python imports this file at startup if it is on `PYTHONPATH`.

Linux has no namespace for the wall clock. The offset is in a shared file, so that it can be changed
while the process runs.
"""

import mmap
import os
import time

with open(os.environ["CLOCK_OFFSET_PATH"], "rb") as _file:
    _offset_s = memoryview(mmap.mmap(_file.fileno(), 0, access=mmap.ACCESS_READ)).cast("d")
_real_time, _real_time_ns = time.time, time.time_ns
time.time = lambda: _real_time() + _offset_s[0]
time.time_ns = lambda: _real_time_ns() + int(_offset_s[0] * 1e9)
