"""Finds the error with which a running web server has rejected a reload. Everything here blocks.

A reload command can succeed although nothing is loaded, because only the main process opens the logs and the ports.
"""

from __future__ import annotations

import os
import re
import stat
import time
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.hooks.reload_advice import find_configuration_error
from acme_manager.agent.host.listeners import TcpListener, find_main_process
from acme_manager.agent.web_config.commands import find_test_command
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command

_MAX_LOG_BYTES = 1 << 20
_MAX_JOURNAL_LINES = 100
_FAILED_RELOAD = re.compile(r"^Reload failed for ", re.MULTILINE)
_NGINX_LOG_TIME_FORMAT = "%Y/%m/%d %H:%M:%S"
_NGINX_FATAL_ERROR = re.compile(r"^(?P<time>[\d/]{10} [\d:]{8}) \[emerg\] (?P<pid>\d+)#.*", re.MULTILINE)


def find_reload_error(listener: TcpListener, since_unix_time: float) -> str:
    """Return the last configuration error that a web server has logged since a time; empty if none is found.

    The error has no values of settings, so the result may be sent to the server.
    """
    main_process = find_main_process(listener)
    nginx_errors = _read_nginx_errors(main_process[0], since_unix_time) if main_process else ""
    unit_output = _read_unit_output(listener.service.unit, since_unix_time) if listener.service.unit else ""
    error = find_configuration_error(f"{unit_output}\n{nginx_errors}")
    if error or not unit_output:
        return error
    test_command = " ".join(find_test_command(listener.program))
    has_failed = test_command and _FAILED_RELOAD.search(unit_output)  # HAProxy's unit tests the files silently
    return f"`sudo {test_command}` shows the error" if has_failed else ""


def _read_nginx_errors(main_process: Path, since_unix_time: float) -> str:
    """Return the fatal errors of a main process in nginx's error log, which is the standard error of the process."""
    log = ""
    path = main_process / "fd/2"
    with suppress(OSError):
        status = path.stat()
        if stat.S_ISREG(status.st_mode):
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as stream:
                stream.seek(max(status.st_size - _MAX_LOG_BYTES, 0))
                log = stream.read(_MAX_LOG_BYTES).decode(errors="replace")
    since = time.strftime(_NGINX_LOG_TIME_FORMAT, time.localtime(since_unix_time))
    errors = _NGINX_FATAL_ERROR.finditer(log)
    return "\n".join(error[0] for error in errors if error["pid"] == main_process.name and error["time"] >= since)


def _read_unit_output(unit: str, since_unix_time: float) -> str:
    """Return what a unit's processes have printed, and systemd's messages about it, but no access log from syslog."""
    matches = [f"_SYSTEMD_UNIT={unit}.service", "_TRANSPORT=stdout", "+", "_PID=1", f"UNIT={unit}.service"]
    options = [f"--since=@{since_unix_time:.6f}", f"--lines={_MAX_JOURNAL_LINES}", "--output=cat"]
    try:
        return run_host_command(["journalctl", *options, *matches])
    except HostCommandFailed:
        return ""
