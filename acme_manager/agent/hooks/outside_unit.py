"""Reloads a web server that runs outside its systemd unit, as after certbot or a person has started it directly."""

from __future__ import annotations

import re
import shlex

from acme_manager.agent.host.agent_program import locate_agent_program
from acme_manager.agent.host.listeners import find_listeners_outside_unit
from acme_manager.agent.web_config.apache import APACHE_PROCESS_NAMES

STOPPED_UNIT = re.compile(r"(\w[\w@.-]*)\.service is not active, cannot reload")
_WEB_SERVER_BY_UNIT = {"nginx": "nginx", "haproxy": "haproxy", **dict.fromkeys(APACHE_PROCESS_NAMES, "apache")}


def find_direct_reload_command(command_line: str, error: str) -> str:
    """Return the substitute for a hook that has failed to reload a running web server's stopped unit. Blocks.

    The result is empty for any other hook or error.
    """
    stopped = STOPPED_UNIT.search(error)
    unit = stopped[1] if stopped else ""
    if unit not in _WEB_SERVER_BY_UNIT or command_line != f"systemctl reload {unit}":
        return ""
    programs = APACHE_PROCESS_NAMES if unit in APACHE_PROCESS_NAMES else [unit]
    if not find_listeners_outside_unit(programs, unit):
        return ""
    return shlex.join([str(locate_agent_program()), "setup", f"--reload={_WEB_SERVER_BY_UNIT[unit]}"])
