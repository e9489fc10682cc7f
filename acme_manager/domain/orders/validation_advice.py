"""The causes of a failed HTTP-01 validation, and their advice for one certificate."""

from __future__ import annotations

import enum
import shlex
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from acme_manager.domain.alerts.advice import Steps, fill_argument, format_advice
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.text.name_lists import format_truncated_name_list

_REMOVE_NAME_OPTION = "--remove-domain NAME"
_DELETE_COMMAND = "acme-manager certificate delete CERTIFICATE"
_HOST_PLACEHOLDER = "the host that answers"


class Http01Fault(enum.StrEnum):
    """Why a challenge request does not reach this server. Each value is the key of the runbook entry with the fix."""

    # What a single request shows
    NO_ADDRESS = "no address"
    NO_ROUTE = "no challenge route"
    REDIRECTED = "challenge redirected"
    ROUTE_FAILS = "challenge route fails"
    RELAY_CUT_OFF = "relay without server"
    UNREACHABLE = "port 80 unreachable"
    # What follows from who has answered
    HOST_LOST_ROUTE = "host without route"
    RELAY_DOWN = "relay down"
    NAME_MOVED = "name moved"
    SITE_MOVED = "site moved"
    STRAY_ADDRESS = "stray address"


LOST_NAME_FAULTS = frozenset({Http01Fault.NO_ADDRESS, Http01Fault.NAME_MOVED})
"""The faults whose first advice is to give up the name."""


def has_only_names(certificate: Certificate, names: Collection[str]) -> bool:
    """Return True if the certificate would have no name left without these names."""
    return all(str(identifier) in names for identifier in certificate.identifiers)


def build_validation_steps(
    runbook_key: str, certificate: Certificate, names: Sequence[str], hosts: Sequence[str]
) -> Steps:
    """Return an entry's advice with the certificate, its failing names, and the hosts that answer for those names."""
    unfitting_command = _REMOVE_NAME_OPTION if has_only_names(certificate, names) else _DELETE_COMMAND
    steps = tuple(step for step in get_runbook_entry(runbook_key).steps if unfitting_command not in step.command)
    steps = fill_argument(steps, _REMOVE_NAME_OPTION, " ".join(f"--remove-domain {name}" for name in names))
    steps = fill_argument(steps, "CERTIFICATE", shlex.quote(certificate.key))
    if not hosts:
        return steps
    host_list = format_truncated_name_list(hosts)
    return tuple(replace(step, text=step.text.replace(_HOST_PLACEHOLDER, host_list)) for step in steps)


def format_remedy(steps: Steps) -> str:
    """Return advice as the `remedy` of a check, which is plain text for all interfaces and so has the commands."""
    advice = format_advice(tuple(replace(step, action="") if step.command else step for step in steps))
    return advice[0].lower() + advice[1:].removesuffix(".")
