"""Describes a plan, for the confirmation and for `--dry-run`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from acme_manager.agent.setup.challenges.model import RELAY_UPSTREAM
from acme_manager.agent.setup.plan.bindings import BindingsPlan
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.agent.setup.plan.renewals import RenewalsPlan
from acme_manager.agent.setup.plan.restoration import Restoration
from acme_manager.agent.setup.plan.retirement import Retirement
from acme_manager.agent.setup.plan.routes import RouteAddition, RoutesPlan
from acme_manager.agent.setup.sites.name_results import list_name_results
from acme_manager.agent.setup.sites.switching import SiteSwitch
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, merge_edits
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.setup.web_servers.redirect_files import is_redirect_file
from acme_manager.agent.setup.web_servers.redirects import REDIRECT_EFFECT
from acme_manager.agent.setup.web_servers.routing import format_outcome_notes, merge_outcomes
from acme_manager.domain.text.name_lists import format_truncated_name_list


def describe_plan(plan: HostPlan, *, is_for_log: bool = False) -> Iterator[str]:
    """Yield the changes, the manual steps and the warnings of a plan.

    A log gets only the paths of the sites' files, because the copy of a site may have the site's passwords.
    """
    yield from plan.desired.summary
    yield from _describe_bindings(plan.bindings, is_for_log=is_for_log)
    if plan.desired.service:
        yield from plan.desired.service.summary
    yield from _describe_restoration(plan.restoration)
    yield from _describe_routes(plan.routes)
    yield from _describe_renewals(plan.renewals)
    yield from _describe_retirement(plan.retirement)


def summarize_routes(routes: RoutesPlan) -> Iterator[str]:
    """Yield a sentence for each change of the routes that follows from what is in use."""
    if routes.unrouted_names:
        yield (
            f"\nThe challenge route for {format_truncated_name_list(routes.unrouted_names)} is removed. "
            "The server can then renew a certificate for these names only through another host."
        )
    if routes.missing:
        names = format_truncated_name_list(routes.missing.names)
        yield f"\nThe challenge route for {names} is restored where it is missing."
    if routes.opens_port_80:
        yield "\nThe agent's relay listens on port 80 again."
    for socket in routes.closed_sockets:
        yield f"\nThe agent's relay stops listening: {socket.value} is disabled."


def describe_edits(edits: Sequence[ConfigFileEdit]) -> Sequence[str]:
    """Return the diff of each planned file edit."""
    return [f"\n{edit.path}\n{edit.diff}" for edit in edits]


def _describe_bindings(plan: BindingsPlan, *, is_for_log: bool) -> Iterator[str]:
    for server in WEB_SERVERS.values():
        switches = [switch for switch in plan.switches if switch.server is server and switch.change.edits]
        if switches:
            names = format_truncated_name_list([switch.certificate.names[0] for switch in switches])
            yield f"\n{server.kind.name} needs these changes to serve {names}:"
            edits = merge_edits(edit for switch in switches for edit in switch.change.edits)
            yield from (f"  {edit.path}" for edit in edits) if is_for_log else describe_edits(edits)
    notes = [note for switch in plan.switches for note in switch.notes]
    for note in dict.fromkeys([*_describe_other_names(plan.switches), *notes]):
        yield f"\n{note}"
    if any(is_redirect_file(edit.path) for switch in plan.switches for edit in switch.change.edits):
        yield f"\n{REDIRECT_EFFECT}"
        yield "\nA redirect to HTTPS is postponed if the server reaches the site's port 80, but not its port 443."
    switches = [switch for item in plan.items if not item.binding.requires_all_sites for switch in item.switches]
    results = [result for switch in switches for result in list_name_results(switch, confirmed={})]
    reasons = [f"{result.name}: {result.reason}" for result in results if result.reason]
    if reasons:
        yield "\n  - ".join(["\nFor these names, you get the files and the lines to add yourself:", *reasons])


def _describe_other_names(switches: Sequence[SiteSwitch]) -> Sequence[str]:
    """Return the notes on other names for switches that are applied together, without their intermediate states."""
    switches = [switch for switch in switches if switch.change.edits]
    if not switches:
        return []
    outcomes = [
        outcome
        for server in WEB_SERVERS.values()
        for outcome in merge_outcomes(switch.change.outcomes for switch in switches if switch.server is server)
    ]
    certificates = (switch.certificate.read_certificate(switch.certificate.file) for switch in switches)
    return format_outcome_notes(outcomes, *certificates)


def _describe_restoration(restoration: Restoration) -> Iterator[str]:
    yield from describe_edits(restoration.edits)
    yield from (f"\n{warning}" for change in restoration.changes.values() for warning in change.warnings)
    if restoration.names_without_https:
        yield f"\nHTTPS will no longer work for {format_truncated_name_list(restoration.names_without_https)}."
    if restoration.skipped_sites:
        yield "\n  ".join(["\nWarning: these sites stay as they are:", *restoration.skipped_sites])
    if restoration.rejections:
        yield "\n  - ".join(["\nClients will reject these sites afterwards:", *restoration.rejections])


def _describe_retirement(retirement: Retirement) -> Iterator[str]:
    identities = format_truncated_name_list(sorted(retirement.removed))
    if retirement.access_obstacle:
        yield f"\nThe host can still read the key of {identities} afterwards: {retirement.access_obstacle}."
    elif retirement.removed:
        yield f"\nThe agent will ask the server to end this host's access to {identities}."
    yield from retirement.warnings


def _describe_routes(routes: RoutesPlan) -> Iterator[str]:
    if routes.addition:
        yield from _describe_route_addition(routes.addition)
    yield from summarize_routes(routes)
    changes = [*routes.removals.values(), *([routes.missing.change] if routes.missing else [])]
    yield from describe_edits([edit for change in changes for edit in change.edits])
    yield from routes.warnings


def _describe_route_addition(route: RouteAddition) -> Iterator[str]:
    if route.change.edits:
        yield f"\nFor HTTP-01 challenges, {route.server.kind.name} needs this route:"
        yield from describe_edits(route.change.edits)
    if not route.obstacle:
        yield f"\nThe agent's relay will listen on {RELAY_UPSTREAM}, and fetch challenge responses from the server."
    names_by_reason = defaultdict(list)
    for name in route.missing_names:
        names_by_reason[route.obstacle or route.change.left_out[name]].append(name)
    for reason, names in names_by_reason.items():
        yield f"\nNo challenge route is added for {format_truncated_name_list(names)}: {reason}."
    yield from (f"\n{warning}" for warning in route.change.warnings)


def _describe_renewals(renewals: RenewalsPlan) -> Iterator[str]:
    yield from renewals.stops.describe()
    for file in renewals.resumed_files:
        yield f"certbot will renew its certificate {Path(file).stem} again."
    yield from (removal.describe() for removal in renewals.name_removals)
    for certificate in renewals.unused:
        yield (
            f"The renewals of {certificate} stay off, because nothing on this host uses the certificate any more. To "
            f"resume them, remove the line `autorenew` from {certificate.renewal_file}."
        )
    yield from renewals.manual_steps
