"""Detects whether tests can create mount namespaces, which some containers deny even to root."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest


def may_mount() -> bool:
    """Return True if this process can create a mount namespace."""
    if os.geteuid() or not shutil.which("unshare"):
        return False
    return subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode == 0


MOUNTS = pytest.mark.skipif(not may_mount(), reason="only root may mount, and not in every container")
