"""Explains a failed `post_cmd_run`. Its output may contain secrets, so only a web server's own diagnosis is quoted."""

from __future__ import annotations

import re
import subprocess
from contextlib import suppress

import trio

from acme_manager.agent.config.model import TrustExport
from acme_manager.agent.hooks.outside_unit import STOPPED_UNIT
from acme_manager.agent.web_config.commands import find_test_command
from acme_manager.domain.hosts.report_phrases import FAILED_RELOAD_ERROR

_LOG_ADVICE = "see the agent's log for the command's output"
# The two forms of the reload command that `setup` writes.
_SETUP_RELOAD_COMMAND = re.compile(r"(?:.+ setup --?reload=|systemctl reload )(\w+)")
_FAILED_UNIT = re.compile(r"Job for (\w[\w@.-]*\.service) failed")
_CONFIGURATION_ERROR = re.compile(
    r"\[emerg\] (?:\d+#\d+: )?(?P<nginx>.+ in /\S+:\d+|\w+\(\) .+ failed \(\d+: [\w ]+\))"
    r"|(?P<apache>Syntax error on line \d+ of /[^\s:]+(?::\s+Invalid command '\w+')?)"
    r"|(?P<apache_log>Cannot access directory '/[\w./-]+' for [\w ]*log)"
    r"|\[ALERT\].*?(?P<haproxy>parsing \[/\S+:\d+\](?: ?: unknown keyword '[\w.-]+')?)"
    r"|\[ALERT\].*?(?P<haproxy_port>cannot bind socket.*\])"
)
# Any quoted text of nginx, in which the first group is a directive's name, a file or punctuation.
_NGINX_QUOTATION = re.compile(
    r'''(directive "\w+"|"\w+" directive|\("/[\w./-]+"\)|"/[\w./-]+" failed|"[;{}]")|"[^"]*"'''
)
_MAX_QUOTED_CHARACTERS = 200
_JOURNAL_TIMEOUT_SECONDS = 10.0


async def read_failed_unit_log(error: str) -> str:
    """Return the latest log lines of the unit whose failure `systemctl` has reported without a reason; else empty."""
    unit = _FAILED_UNIT.search(error)
    if unit is None:
        return ""
    command = ["journalctl", f"--unit={unit[1]}", "--since=-1min", "--lines=20", "--output=cat"]
    with trio.move_on_after(_JOURNAL_TIMEOUT_SECONDS), suppress(OSError):
        result = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
        return result.stdout.decode(errors="replace")
    return ""


def describe_failed_reload(command_line: str, error: str, unit_log: str = "") -> str:
    """Return the cause and the fix for an error of `run_hook_command`, in a form that may be sent to the server."""
    summary, _, output = error.partition(": ")
    stopped = STOPPED_UNIT.search(output)
    if stopped:
        return f"{stopped[1]} is not running: run `sudo systemctl start {stopped[1]}`"
    match = _SETUP_RELOAD_COMMAND.fullmatch(command_line)
    test_command = " ".join(find_test_command(match[1])) if match else ""
    if match is None or not test_command:
        return f"{summary}: {_LOG_ADVICE}"
    diagnosis = find_configuration_error(f"{output}\n{unit_log}")
    if diagnosis or f"`{test_command}` failed" in output:
        quotation = f" ({diagnosis})" if diagnosis else ""
        return f"{match[1]}'s configuration is invalid{quotation}: run `sudo {test_command}`, and fix the errors"
    return f"{summary}: test the configuration with `sudo {test_command}`, and {_LOG_ADVICE}"


def find_configuration_error(output: str) -> str:
    """Return a web server's last error with its place, but without the values of settings; else empty."""
    errors = ["".join(groups) for groups in _CONFIGURATION_ERROR.findall(output)]
    if not errors:
        return ""
    masked = _NGINX_QUOTATION.sub(lambda quotation: quotation[1] or '"…"', errors[-1])
    return " ".join(masked.split())[:_MAX_QUOTED_CHARACTERS]


def describe_failed_trust_reload(export: TrustExport, reason: str) -> str:
    """Return the stored reason for a failed hook, with its effect on a service that checks client certificates."""
    return reason.replace(FAILED_RELOAD_ERROR, f"{export.name} may admit revoked clients or refuse valid clients", 1)
