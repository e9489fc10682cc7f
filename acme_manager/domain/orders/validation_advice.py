"""The causes of a failed HTTP-01 validation, and their advice for one certificate."""

from __future__ import annotations

import enum
import shlex
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from acme_manager.domain.alerts.advice import Steps, fill_argument, format_advice
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.text.name_lists import format_truncated_name_list

_REMOVE_NAME_OPTION = "--remove-domain NAME"
_DELETE_COMMAND = "acme-manager certificate delete CERTIFICATE"
_PRUNE_COMMAND = f"{SYNC_COMMAND} --prune"
_HOST_PLACEHOLDER = "the host that answers"
_CLOSED_HOST_PLACEHOLDER = "the host to which the name points"
_HOLDER_PLACEHOLDER = "each enrolled host with the certificate"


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
    HOST_PORT_CLOSED = "host port closed"
    RELAY_DOWN = "relay down"
    NAME_MOVED = "name moved"
    SITE_MOVED = "site moved"
    STRAY_ADDRESS = "stray address"


LOST_NAME_FAULTS = frozenset({Http01Fault.NO_ADDRESS, Http01Fault.NAME_MOVED})
"""The faults whose first advice is to give up the name."""

CLOSED_PORT_FAULTS = frozenset({Http01Fault.UNREACHABLE, Http01Fault.HOST_PORT_CLOSED})
"""The faults that a stopped machine or web server causes too."""


def has_only_names(certificate: Certificate, names: Collection[str]) -> bool:
    """Return True if the certificate would have no name left without these names."""
    return all(str(identifier) in names for identifier in certificate.identifiers)


def build_validation_steps(
    runbook_key: str, certificate: Certificate, names: Sequence[str], hosts: Sequence[str], holders: Sequence[str]
) -> Steps:
    """Return an entry's advice with the certificate, its failing names, and the hosts that answer for those names.

    `holders` are the hosts on which `sync` manages the certificate. The removal of a name starts on those hosts.
    """
    unfitting_command = _REMOVE_NAME_OPTION if has_only_names(certificate, names) else _DELETE_COMMAND
    steps = _omit_commands(get_runbook_entry(runbook_key).steps, unfitting_command)
    steps = fill_argument(steps, _REMOVE_NAME_OPTION, " ".join(f"--remove-domain {name}" for name in names))
    steps = fill_argument(steps, "CERTIFICATE", shlex.quote(certificate.key))
    if not holders:
        steps = tuple(step for step in steps if _HOLDER_PLACEHOLDER not in step.text)
    steps = _fill_hosts(steps, _HOLDER_PLACEHOLDER, holders)
    steps = _fill_hosts(steps, _CLOSED_HOST_PLACEHOLDER, hosts)
    return _fill_hosts(steps, _HOST_PLACEHOLDER, hosts)


def omit_removal_of_only_name(steps: Steps) -> Steps:
    """Return the advice for a certificate with one name: if the advice offers a deletion, only the deletion works."""
    offers_deletion = any(step.command == _DELETE_COMMAND for step in steps)
    return _omit_commands(steps, _REMOVE_NAME_OPTION) if offers_deletion else steps


def omit_removal_steps(steps: Steps) -> Steps:
    """Return the advice without the steps that give up a name or the certificate."""
    return _omit_commands(steps, _PRUNE_COMMAND, _REMOVE_NAME_OPTION, _DELETE_COMMAND)


def _omit_commands(steps: Steps, *commands: str) -> Steps:
    return tuple(step for step in steps if not any(command in step.command for command in commands))


def _fill_hosts(steps: Steps, placeholder: str, hosts: Sequence[str]) -> Steps:
    if not hosts:
        return steps
    host_list = format_truncated_name_list(hosts)
    return tuple(replace(step, text=step.text.replace(placeholder, host_list)) for step in steps)


def format_remedy(steps: Steps) -> str:
    """Return advice as the `remedy` of a check, which is plain text for all interfaces and so has the commands."""
    advice = format_advice(tuple(replace(step, action="") if step.command else step for step in steps))
    return advice[0].lower() + advice[1:].removesuffix(".")
