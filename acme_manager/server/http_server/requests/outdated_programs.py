"""Refuses the requests with which a CLI or an agent of an unsupported release would do harm.

Such programs can still read, and such an agent can still report, renew, and download its upgrade.
"""

from __future__ import annotations

from acme_manager.common.build import OLDEST_SUPPORTED_VERSION, is_older_version
from acme_manager.common.errors import InvalidRequest
from acme_manager.server.http_server.requests.request import ApiRequest

_CLI = "acme-manager"
_AGENT = "acme-manager-client"
_UPGRADE_ADVICE_BY_PROGRAM = {
    _CLI: "install the server's version, which you can download from /install/acme-manager.pyz",
    _AGENT: "upgrade the agent with the command that the Hosts page shows (`acme-manager host upgrade`)",
}
_READ_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
_ACME_SERVER_PATH = "/acme/"  # as an ACME client, another server has the User-Agent of the CLI


def is_cli_or_agent(request: ApiRequest) -> bool:
    """Return True if a request comes from the CLI or the agent of any release."""
    return _parse_user_agent(request)[0] in _UPGRADE_ADVICE_BY_PROGRAM


def refuse_changes_of_outdated_cli(request: ApiRequest) -> None:
    """Raise InvalidRequest for a change by an unsupported CLI, which would clear or prune what it doesn't know."""
    is_change = request.method not in _READ_METHODS and not request.path.startswith(_ACME_SERVER_PATH)
    if is_change and _parse_user_agent(request)[0] == _CLI:
        refuse_outdated_program(request)


def refuse_outdated_program(request: ApiRequest) -> None:
    """Raise InvalidRequest if a request comes from the CLI or the agent of an unsupported release."""
    program, version = _parse_user_agent(request)
    if program in _UPGRADE_ADVICE_BY_PROGRAM and is_older_version(version, OLDEST_SUPPORTED_VERSION):
        raise InvalidRequest(
            f"nothing was changed, because this request needs {program} {OLDEST_SUPPORTED_VERSION} or later: "
            f"{_UPGRADE_ADVICE_BY_PROGRAM[program]}"
        )


def _parse_user_agent(request: ApiRequest) -> tuple[str, str]:
    """Return the program, and the text that starts with its version."""
    program, _, version = request.headers.get("User-Agent", "").partition("/")
    return program, version
