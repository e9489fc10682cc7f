"""The exit codes of `acme-manager`, and the errors that end a command."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import IntEnum
from typing import IO, Any

import click

from acme_manager.admin_cli.messages.advice import format_remedy
from acme_manager.admin_cli.messages.text import escape_control_characters, format_duration


class ExitCode(IntEnum):
    """The exit codes. Scripts depend on these numbers."""

    SUCCESS = 0
    FAILED = 1  # the server refused the request or could not carry it out
    USAGE = 2  # the command line or an input file is invalid
    NO_ACCESS = 3  # no trusted server responded, or the server refused the credentials
    NEEDS_ATTENTION = 4  # the command worked, and found a problem
    APPROVAL_PENDING = 5
    INTERRUPTED = 130


class CliError(click.ClickException):
    """An expected failure. The message says what failed and why, and `advice` says what to do."""

    def __init__(self, message: str, advice: str = "", *, exit_code: ExitCode = ExitCode.FAILED) -> None:
        super().__init__(message)
        self.advice = advice
        self.exit_code = exit_code  # type: ignore[misc]  # Click declares a default for the class

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the message and the advice to standard error."""
        text = "\n".join(filter(None, (f"Error: {self.message}", self.advice)))
        click.echo(escape_control_characters(text, keep_line_breaks=True), file=file, err=True)


class InvalidInput(CliError):
    """An argument, a variable or a local file can't be used."""

    def __init__(self, message: str, advice: str = "") -> None:
        super().__init__(message, advice, exit_code=ExitCode.USAGE)


class NoAccess(CliError):
    """The server can't be reached or verified, or there are no credentials for the server."""

    def __init__(self, message: str, advice: str = "") -> None:
        super().__init__(message, advice, exit_code=ExitCode.NO_ACCESS)


class ConnectionLost(NoAccess):
    """A connection on which the server had responded was closed. The server may still accept new connections."""


_ADVICE_BY_PROBLEM_TYPE = {
    "not-authenticated": "Run 'acme-manager login' with a valid admin API key or API token, or correct "
    "ACME_MANAGER_API_KEY or ACME_MANAGER_TOKEN. 'acme-manager context show' shows which credentials are in use.",
    "needs-tls": "Use https:// in the server's URL.",
    "missing-scope": "Ask an administrator for a token with this scope.",
    "administrators-only": "Run 'acme-manager login' with an admin API key.",
    "read-only": "Run 'acme-manager login' with an admin API key that is not read-only.",
    "certificate-not-found": "Run 'acme-manager certificate list' to see the certificates that you can access.",
    "certificate-exists": "Change the certificate with 'acme-manager certificate update CERTIFICATE', or request a "
    "second certificate with --name.",
    "token-not-found": "Run 'acme-manager token list' to see the tokens.",
    "operation-not-found": "Run 'acme-manager operation list' to see the bulk operations.",
    "no-such-page": "Check the server's URL. If the URL is correct, the server is older than this program: upgrade the "
    "server.",
    "method-not-allowed": "The server is probably older than this program: upgrade the server.",
    "order-under-way": "The order continues on the server. Repeat the command to wait for the same order.",
    "outcome-unknown": "Check whether the change was made before you repeat the command.",
    "too-slow": "The request may still finish on the server. Check the result before you repeat the command.",
}


class ApiError(CliError):
    """The server responded with an error.

    `problem` is the problem document (RFC 9457), and `problem_type` the last part of its `type`, such as `outdated`.
    `nothing_changed` is True if the server guarantees that the request had no effect.
    """

    def __init__(self, status: int, problem: Mapping[str, Any], *, server_url: str, retry_after: str = "") -> None:
        self.status = status
        self.problem = problem
        self.problem_type = str(problem.get("type", "")).rpartition("/")[2]
        self.nothing_changed = problem.get("nothing_changed") is True
        self.retry_after_seconds = int(retry_after) if retry_after.isdecimal() else None
        exit_code = ExitCode.NO_ACCESS if status == 401 else ExitCode.FAILED
        if problem.get("pending_approvals"):
            exit_code = ExitCode.APPROVAL_PENDING
        super().__init__(self._format_message(), self._format_advice(server_url), exit_code=exit_code)

    def _format_message(self) -> str:
        detail = str(self.problem.get("detail") or self.problem.get("error") or f"HTTP status {self.status}")
        reasons = [str(complaint.get("detail", "")) for complaint in self.problem.get("complaints", ())]
        subproblems = self.problem.get("issuer_problem", {}).get("subproblems", ())
        reasons += [str(subproblem.get("detail", "")) for subproblem in subproblems]
        reasons += [f"{change.get('field')} is now {change.get('now')}" for change in self.problem.get("changes", ())]
        return "\n".join([detail, *(f"  - {reason}" for reason in reasons if reason not in detail)])

    def _format_advice(self, server_url: str) -> str:
        pending_approvals = self.problem.get("pending_approvals")
        if pending_approvals:
            return (
                f"A member of that team can approve with: acme-manager approval approve {' '.join(pending_approvals)}\n"
                "Repeat this command once 'acme-manager approval list' shows the approval."
            )
        lines = []
        # The API keeps this sentence for the clients of the Go version.
        if self.status == 401 and re.fullmatch("token id '.*' not found", self._format_message()):
            lines.append("The API token was revoked, or belongs to another server.")
        if self.nothing_changed:
            lines.append("This request changed nothing, and is safe to repeat.")
        if self.problem_type in _ADVICE_BY_PROBLEM_TYPE:
            lines.append(_ADVICE_BY_PROBLEM_TYPE[self.problem_type])
        elif self.problem.get("remedy") and self.status >= 500:
            lines.append(f"Fix: {format_remedy(self.problem)}")
        elif self.problem_type and self.status >= 500 and "issuer_problem" not in self.problem:
            lines.append(f"What to do: {server_url}/problems/{self.problem_type}")
        if self.retry_after_seconds is not None:
            lines.append(f"Try again in {format_duration(self.retry_after_seconds, round_up=True)}.")
        if self.status >= 500 and "request_id" in self.problem:
            lines.append(f"Request ID in the server's log: {self.problem['request_id']}")
        return "\n".join(lines)
