"""Containers get their own cgroups under cgroup v2, whichever version this machine uses."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import WAIT_TIMEOUT_SECONDS

ROOT = Path(__file__).parents[3]
MOUNT_CGROUP_V2 = 'umount --recursive /sys/fs/cgroup; mount -t cgroup2 cgroup2 /sys/fs/cgroup; exec "$@"'
# In place of systemd-nspawn, a shell creates the same child cgroup, prints its own cgroup to the console, and exits.
BOOT_SCRIPT = """
import sys
from contextlib import suppress
from pathlib import Path
from scripts.packages.system import Failed, boot_container

stand_in = 'cgroup=$(sed -n s/^0:://p /proc/self/cgroup); [ $cgroup = / ] || mkdir /sys/fs/cgroup$cgroup/payload'
with suppress(Failed), boot_container(Path(sys.argv[1], "root"), via=("sh", "-ec", f"{stand_in}; echo $cgroup")):
    pass
cgroup = Path(sys.argv[1], "console").read_text().strip()
print(cgroup, Path(f"/sys/fs/cgroup{cgroup}").exists())
"""


def test_container_gets_own_cgroup_which_is_removed_afterwards(tmp_path: Path) -> None:
    if reason := why_no_hosts():
        pytest.skip(reason)
    in_namespaces = ["unshare", "--mount", "--cgroup", "sh", "-ec", MOUNT_CGROUP_V2, "sh"]
    command = [*in_namespaces, sys.executable, "-c", BOOT_SCRIPT, tmp_path]
    cgroup, exists = subprocess.check_output(command, cwd=ROOT, text=True, timeout=WAIT_TIMEOUT_SECONDS).split()
    assert cgroup.startswith("/booted-")
    assert exists == "False"
