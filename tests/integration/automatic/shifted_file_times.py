"""The `sitecustomize` module of the machines, which makes Python's file times agree with the shifted clock.

The kernel stamps files with the real time, and libfaketime can only add the current offset to all stamps. This module
adds the offset that was in effect when the kernel stamped the file, so that each file has its true age.
"""

import os
import struct

STEPS_FILE = "/etc/shifted-clock-steps"
STEP_FORMAT = "<qq"  # the real Unix time of a step, and the offset from then on, in nanoseconds
_NANOSECONDS_PER_SECOND = 1_000_000_000
_TIME_FIELDS = ("st_atime", "st_mtime", "st_ctime")
_OTHER_FIELDS = ("st_blksize", "st_blocks", "st_rdev")
_FIELDS_BEFORE_TIMES = 7


def _read_steps():
    with open(STEPS_FILE, "rb") as file:  # noqa: PTH123 pathlib would slow down the start of every program
        return list(struct.iter_unpack(STEP_FORMAT, file.read()))


def _shift(real_time, steps):
    return real_time + max((offset for step_time, offset in steps if step_time <= real_time), default=0)


def _wrap(read_status):
    def read_shifted_status(*arguments, **options):
        status = read_status(*arguments, **options)
        steps = _read_steps()
        fields = {name: getattr(status, name) for name in _OTHER_FIELDS}
        for name in _TIME_FIELDS:
            fields[f"{name}_ns"] = _shift(getattr(status, f"{name}_ns"), steps)
            fields[name] = fields[f"{name}_ns"] / _NANOSECONDS_PER_SECOND
        whole_seconds = (int(fields[name]) for name in _TIME_FIELDS)
        return os.stat_result((*status[:_FIELDS_BEFORE_TIMES], *whole_seconds), fields)

    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if read_status in functions:
            functions.add(read_shifted_status)
    return read_shifted_status


if __name__ == "sitecustomize":
    os.stat = _wrap(os.stat)
    os.lstat = _wrap(os.lstat)
    os.fstat = _wrap(os.fstat)
