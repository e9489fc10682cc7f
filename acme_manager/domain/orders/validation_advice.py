"""The causes of a failed HTTP-01 validation, and their advice for one certificate."""

from __future__ import annotations

import enum
import re
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from acme_manager.domain.alerts.advice import Steps, fill_argument, fill_arguments, format_advice
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.text.name_lists import format_truncated_name_list

_REMOVE_NAME_OPTION = "--remove-domain NAME"
_NAME_PLACEHOLDER = re.compile(r"\bthe name\b(?!'| server)")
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
    case = choose_removal_case(has_other_names=not has_only_names(certificate, names), is_synced=bool(holders))
    steps = get_runbook_entry(runbook_key).with_case(case).steps
    steps = fill_argument(steps, _REMOVE_NAME_OPTION, " ".join(f"--remove-domain {name}" for name in names))
    steps = fill_arguments(steps, {"CERTIFICATE": certificate.key, "NAMES": ",".join(names)})
    steps = _fill_hosts(steps, _HOLDER_PLACEHOLDER, holders)
    steps = _fill_hosts(steps, _CLOSED_HOST_PLACEHOLDER, hosts)
    steps = _fill_hosts(steps, _HOST_PLACEHOLDER, hosts)
    if not names:
        return steps
    name_list = format_truncated_name_list(names)
    return tuple(replace(step, text=_NAME_PLACEHOLDER.sub(lambda _: name_list, step.text)) for step in steps)


def choose_removal_case(*, has_other_names: bool, is_synced: bool) -> str:
    """Return the runbook case that says how to give up a name of an existing certificate."""
    if is_synced:
        return "synced"
    return "shared" if has_other_names else "only name"


def _fill_hosts(steps: Steps, placeholder: str, hosts: Sequence[str]) -> Steps:
    if not hosts:
        return steps
    host_list = format_truncated_name_list(hosts)
    return tuple(replace(step, text=step.text.replace(placeholder, host_list)) for step in steps)


def format_remedy(steps: Steps) -> str:
    """Return advice as the `remedy` of a check, which is plain text for all interfaces and so has the commands."""
    advice = format_advice(tuple(replace(step, action="") if step.command else step for step in steps))
    return advice[0].lower() + advice[1:].removesuffix(".")
