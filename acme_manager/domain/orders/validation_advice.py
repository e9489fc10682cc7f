"""The causes of a failed HTTP-01 validation, and their advice for one certificate."""

from __future__ import annotations

import enum
import re
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.advice import Steps, fill_argument, fill_arguments, format_advice
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time

_WORD = re.compile(r"[\w*-]+(?:\.[\w-]+)*")
_REMOVE_NAME_OPTION = "--remove-domain NAME"
_NAME_PLACEHOLDER = re.compile(r"(?:(?<=the site )for )?\bthe name\b(?!'| server)")
_HOST_PLACEHOLDER = re.compile("the host that answers|the host to which the name points|the former host")
_HOLDER_PLACEHOLDER = re.compile("each enrolled host with the certificate")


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


SitesByHost = Mapping[str, Sequence[ReportedSite]]
"""The sites that use a certificate, for each host that has the certificate. An agent without `sync` reports none."""


class PlannedOmission(msgspec.Struct, frozen=True, gc=False):
    """The names that a renewal leaves out from the time `starts_at`, if the CA rejects them."""

    names: tuple[str, ...]
    starts_at: datetime


class ValidationDiagnosis(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Why some names of a certificate fail validation, and the step that ends the failure.

    - `runbook_key`: the entry of the observed cause; empty if the cause has no entry of its own.
    - `hosts`: the enrolled hosts that answer for the `names`, or else the hosts that serve the certificate.
    - `other_names`: the names of the current version that have no fault.
    - `omission`: how the renewal gets around the fault; None if the `other_names` expire with the certificate.
    """

    runbook_key: str
    names: tuple[str, ...]
    hosts: tuple[str, ...]
    other_names: tuple[str, ...]
    steps: Steps
    omission: PlannedOmission | None = None

    @property
    def avoids_outage(self) -> bool:
        """Whether no visitor will notice the fault, because the renewal only leaves out names that have left."""
        return self.omission is not None and self.runbook_key in LOST_NAME_FAULTS


def find_names_in_error(error: str) -> set[str]:
    """Return the words of an error message, among which are all names that the message mentions."""
    return set(_WORD.findall(error))


def format_failing_names(diagnoses: Sequence[ValidationDiagnosis]) -> str:
    """Return the failing names, and the hosts that serve those names, for the title of an alert."""
    names = format_truncated_name_list(dict.fromkeys(name for diagnosis in diagnoses for name in diagnosis.names))
    hosts = dict.fromkeys(host for diagnosis in diagnoses for host in diagnosis.hosts)
    is_every_place_known = all(diagnosis.hosts for diagnosis in diagnoses)
    return f"{names} on {format_truncated_name_list(hosts)}" if is_every_place_known else names


def describe_other_names(diagnosis: ValidationDiagnosis, expires_at: datetime) -> str:
    """Return what happens to the certificate's names that have no fault; empty if there are none."""
    if not diagnosis.other_names:
        return ""
    names = format_truncated_name_list(diagnosis.other_names)
    omission = diagnosis.omission
    if omission is None:
        return f"The same certificate serves {names}, and expires on {expires_at:%Y-%m-%d}."
    return (
        f"The same certificate serves {names}. The server tries all names until "
        f"{format_utc_time(omission.starts_at)}, and then renews without {format_truncated_name_list(omission.names)}."
    )


def has_only_names(certificate: Certificate, names: Collection[str]) -> bool:
    """Return True if the certificate would have no name left without these names."""
    return all(str(identifier) in names for identifier in certificate.identifiers)


def build_validation_steps(
    runbook_key: str, certificate: Certificate, names: Sequence[str], hosts: Sequence[str], sites_by_host: SitesByHost
) -> Steps:
    """Return an entry's advice with the certificate, its failing names, and the hosts that answer for those names."""
    case, holders = _choose_removal(certificate, names, sites_by_host)
    steps = get_runbook_entry(runbook_key).with_case(case).steps
    steps = fill_argument(steps, _REMOVE_NAME_OPTION, " ".join(f"--remove-domain {name}" for name in names))
    steps = fill_arguments(steps, {"CERTIFICATE": certificate.key, "NAMES": ",".join(names)})
    steps = _fill_text(steps, _HOLDER_PLACEHOLDER, format_truncated_name_list(holders))
    steps = _fill_text(steps, _HOST_PLACEHOLDER, format_truncated_name_list(hosts))
    return _fill_text(steps, _NAME_PLACEHOLDER, format_truncated_name_list(names))


def _choose_removal(
    certificate: Certificate, names: Sequence[str], sites_by_host: SitesByHost
) -> tuple[str, Sequence[str]]:
    """Return the runbook case that says how to give up names, and the hosts on which to start.

    `sync` would add a name again that a site still lists, and drops only the names that a site has had.
    """
    lost_names = set(names)
    listing = [
        (host, site)
        for host, sites in sites_by_host.items()
        for site in sites
        if site.status != SiteStatus.REMOVED and not lost_names.isdisjoint(site.names)
    ]
    if listing:
        case = "synced site" if all(lost_names.issuperset(site.names) for _, site in listing) else "synced name"
        return case, list(dict.fromkeys(host for host, _ in listing))
    pruning_hosts = [
        host
        for host, sites in sites_by_host.items()
        if any(not lost_names.isdisjoint(site.names + site.dropped_names) for site in sites)
    ]
    if pruning_hosts:
        return "removed from site", pruning_hosts
    return "only name" if has_only_names(certificate, names) else "shared", ()


def _fill_text(steps: Steps, placeholder: re.Pattern[str], value: str) -> Steps:
    if not value:
        return steps
    return tuple(replace(step, text=placeholder.sub(lambda _: value, step.text)) for step in steps)


def format_remedy(steps: Steps) -> str:
    """Return advice as the `remedy` of a check, which is plain text for all interfaces and so has the commands."""
    advice = format_advice(tuple(replace(step, action="") if step.command else step for step in steps))
    return advice[0].lower() + advice[1:].removesuffix(".")
