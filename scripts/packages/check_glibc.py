"""Runs the packaged agent on the oldest supported glibc, with a C library and a Python from conda-forge."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

from scripts.packages.system import DebianContainer

_OLDEST_GLIBC = "2.28"
_CONDA_PREFIX = Path(sys.prefix, "oldest-glibc")  # scripts/release installs it
_MOUNT_POINT = "/srv/glibc"
MOUNT_OPTION = f"--bind-ro={_CONDA_PREFIX}:{_MOUNT_POINT}"
_CERTIFICATE_DIR = "/var/lib/acme-manager-client/certificates"

# Loads every compiled module of this Python version, runs the agent, and verifies that no library came from Debian.
_AGENT_SCRIPT = f"""
import ctypes, os, re, sys, sysconfig
from pathlib import Path
assert os.confstr("CS_GNU_LIBC_VERSION") == "glibc {_OLDEST_GLIBC}", os.confstr("CS_GNU_LIBC_VERSION")
site = Path("/usr/lib/acme-manager-client/lib/python3/site-packages")
for library in site.rglob("*.so"):
    if ".cpython-" not in library.name or library.name.endswith(sysconfig.get_config_var("EXT_SUFFIX")):
        ctypes.CDLL(str(library))
sys.path.insert(0, str(site))
from acme_manager.agent.cli.main import main
exit_code = main(["--client.once"])
system_libraries = set(re.findall(r" (/usr/lib/\\w+-linux-gnu/\\S+\\.so\\S*)", Path("/proc/self/maps").read_text()))
assert not system_libraries, system_libraries
sys.exit(exit_code)
"""


def check_agent_on_oldest_glibc(system: DebianContainer) -> None:
    """Let the configured agent download, install and verify its certificate again. Raises Failed."""
    system.run(f"systemctl stop acme-manager-client; rm -r {_CERTIFICATE_DIR}")
    system.run(
        f"libraries=$(echo {_MOUNT_POINT}/*-conda-linux-gnu/sysroot/lib64); "
        f"$libraries/ld-{_OLDEST_GLIBC}.so --inhibit-cache --library-path $libraries:{_MOUNT_POINT}/lib "
        f"{_MOUNT_POINT}/bin/python3 -IBS -c {shlex.quote(_AGENT_SCRIPT)}"
    )
    system.run(f"test -s {_CERTIFICATE_DIR}/public/www.example.com.key; systemctl start acme-manager-client")
