"""States for each name whether the web server serves the new certificate, and what the user still has to do."""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Mapping, Sequence

import msgspec

from acme_manager.agent.setup.sites.switching import SiteSwitch
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.routing import REPLACE_ADVICE, NameOutcome
from acme_manager.domain.certificates.wildcards import get_covering_wildcard


class NameStatus(enum.StrEnum):
    """The result for a name, as the install command prints it."""

    SERVED = "served"
    KEPT = "keeps its certificate"
    NOT_VERIFIED = "not verified"
    NOT_SERVED = "not served"


class NameResult(msgspec.Struct, frozen=True):
    """The result for a name. `details` continues the sentence that `status` begins.

    `reason` says why the name is not served.
    """

    name: str
    status: NameStatus
    details: str
    reason: str = ""
    is_complete: bool = True  # False if the user has to act

    def __str__(self) -> str:
        return f"  {self.name}: {self.status}{self.details}"


def list_name_results(plan: SiteSwitch, confirmed: Mapping[NameOutcome, str]) -> Sequence[NameResult]:
    """Return the results for the certificate's names, and for the configured names that its wildcards cover.

    `confirmed` has the places at which a client has received the certificate, and the key type that a browser gets.
    """
    if plan.server is None:
        return []
    new = plan.certificate
    outcomes_by_name = defaultdict(list)
    for outcome in plan.change.outcomes:
        if new.match(outcome.name) and outcome.reaches_site:
            outcomes_by_name[outcome.name].append(outcome)
    names = dict.fromkeys([*new.names, *plan.change.left_out])
    names |= dict.fromkeys(name for name, outcomes in outcomes_by_name.items() if outcomes[0].is_configured)
    wildcards_in_use = {get_covering_wildcard(name) for name in names if "*" not in name}
    # Many hosts share a wildcard certificate, so neither the wildcard nor its apex needs a site on this host.
    spare_names = {
        spare for name in wildcards_in_use.intersection(new.names) for spare in (name, name.removeprefix("*."))
    }
    results = []
    for name in names:
        result = _judge_name(name, outcomes_by_name[name], plan, plan.server.kind.name, confirmed)
        has_site = name in plan.change.left_out or any(outcome.is_configured for outcome in outcomes_by_name[name])
        is_expected = name not in new.skipped_names and (has_site or name not in spare_names)
        if is_expected or result.status is NameStatus.SERVED:
            results.append(result)
    return results


def _judge_name(
    name: str, outcomes: Sequence[NameOutcome], plan: SiteSwitch, server: str, confirmed: Mapping[NameOutcome, str]
) -> NameResult:
    new = plan.certificate
    if name in plan.change.left_out:
        return _build_unserved_result(name, plan.change.left_out[name], server)
    outcomes = [outcome for outcome in outcomes if outcome.has_tls and outcome.has_own_site] or outcomes
    for outcome in outcomes:
        exact_file = outcome.find_overriding_file(new.read_certificate(new.file))
        if exact_file:
            return NameResult(name, NameStatus.KEPT, f" {exact_file}. {REPLACE_ADVICE}.")
    ports = sorted({outcome.address[1] for outcome in outcomes if outcome in confirmed})
    if ports:
        label = "port" if len(ports) == 1 else "ports"
        place = f" by {server} on {label} {', '.join(map(str, ports))}"
        return NameResult(name, NameStatus.SERVED, _add_browser_choice(place, outcomes, new, confirmed))
    planned_ports = {outcome.address[1] for outcome in outcomes if outcome.gets_file(new.file)}
    if planned_ports == {0}:
        details = ": the site is configured, but has no TCP port to connect to. Test the site from a client."
        return NameResult(name, NameStatus.NOT_VERIFIED, details)
    if planned_ports:
        details = ": the site is configured, but does not answer this host. Test the site from a client."
        return NameResult(name, NameStatus.NOT_VERIFIED, details, is_complete=False)
    for outcome in outcomes:
        if outcome.has_own_site and outcome.after:
            return _build_unserved_result(name, f"the configuration still selects {outcome.after[0].path}", server)
    return _build_unserved_result(name, "the name has no site of its own, either with TLS or on port 80", server)


def _add_browser_choice(
    place: str, outcomes: Sequence[NameOutcome], new: NewCertificate, confirmed: Mapping[NameOutcome, str]
) -> str:
    """Return where the new certificate is served, and to whom if the name also gets the other key type."""
    for outcome in outcomes:
        other = next((certificate for certificate in outcome.after if certificate.path != new.file), None)
        if other is None or not confirmed.get(outcome):
            continue
        if confirmed[outcome] != other.algorithm:
            return f"{place}\n    Browsers get this certificate. Clients with only {other.algorithm} get {other.path}."
        return (
            f" to clients with only {new.algorithm},{place}\n    Browsers get the {other.algorithm} certificate "
            f"{other.path} instead. To replace that certificate, get a new install command, and end it with "
            "`sudo sh -s -- --replace`."
        )
    return place


def _build_unserved_result(name: str, reason: str, server: str) -> NameResult:
    next_step = f"Add the lines above to a TLS site for this name, and reload {server}."
    return NameResult(name, NameStatus.NOT_SERVED, f": {reason}. {next_step}", reason, is_complete=False)


def list_unserved_names(results: Sequence[NameResult]) -> Sequence[str]:
    """Return the names whose sites the user has to configure."""
    return [result.name for result in results if result.status is NameStatus.NOT_SERVED]
