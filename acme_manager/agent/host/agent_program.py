"""Finds the agent's own program."""

from __future__ import annotations

import sys
from pathlib import Path

from acme_manager.common.installation.host_commands import find_executable


def locate_agent_program() -> Path:
    """Return the absolute path of `acme-manager-client`, for commands that run with another PATH, such as cron's."""
    return Path(find_executable("acme-manager-client") or sys.argv[0]).absolute()
