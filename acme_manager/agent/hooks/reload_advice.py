"""Explains a failed `post_cmd_run` without quoting its output, which may contain secrets."""

from __future__ import annotations

import re

from acme_manager.agent.config.model import TrustExport
from acme_manager.agent.web_config.commands import find_test_command
from acme_manager.domain.hosts.legacy_reports import FAILED_RELOAD_ERROR

_LOG_ADVICE = "see the agent's log for the command's output"
# The two forms of the reload command that `setup` writes.
_SETUP_RELOAD_COMMAND = re.compile(r"(?:.+ setup --?reload=|systemctl reload )(\w+)")


def describe_failed_reload(command_line: str, error: str) -> str:
    """Return the cause and the fix for an error of `run_hook_command`, in a form that may be sent to the server."""
    summary, _, output = error.partition(": ")
    match = _SETUP_RELOAD_COMMAND.fullmatch(command_line)
    test_command = " ".join(find_test_command(match[1])) if match else ""
    if match is None or not test_command:
        return f"{summary}: {_LOG_ADVICE}"
    replacement_advice = f"If another web server has replaced {match[1]}, run a new install command instead"
    if f"`{test_command}` failed" in output:
        return f"{match[1]}'s configuration is invalid: run `{test_command}`, and fix the errors. {replacement_advice}"
    return f"{summary}: test the configuration with `{test_command}`, and {_LOG_ADVICE}. {replacement_advice}"


def describe_failed_trust_reload(export: TrustExport, reason: str) -> str:
    """Return the stored reason for a failed hook, with its effect on a service that checks client certificates."""
    return reason.replace(FAILED_RELOAD_ERROR, f"{export.name} may admit revoked clients or refuse valid clients", 1)
