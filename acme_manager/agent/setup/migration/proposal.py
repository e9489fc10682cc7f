"""Turns a host's inventory into the proposal that a person confirms."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from msgspec.structs import replace

from acme_manager.agent.setup.challenges.routes import find_http_web_server
from acme_manager.agent.setup.inventory.host import HostInventory
from acme_manager.agent.setup.inventory.model import Candidate, FileUser, SkipReason
from acme_manager.agent.setup.inventory.renewals import describe_continuing_renewal, describe_stopping_renewal
from acme_manager.agent.setup.web_servers.detection import detect_web_servers, get_web_server_name
from acme_manager.domain.hosts.migration import (
    MAX_PROPOSED_CERTIFICATES,
    NO_CERTIFICATE_REASON,
    HostProposal,
    MigrationStatus,
    ProposedCertificate,
)

PORT_80_NOTE = (
    "No web server listens on port 80. If a name needs HTTP-01, the agent's relay will listen there. The relay keeps "
    "the port only if no remaining certificate of another ACME client needs the port."
)
_ROUTE_NOTE = "If a name needs HTTP-01, its site gets a route to the agent's relay, which listens on loopback."
_SKIP_REASONS = {
    SkipReason.NO_TLS: NO_CERTIFICATE_REASON,
    SkipReason.PURCHASED: (
        "no known ACME client was found, and the certificate's lifetime or validation level suggests a purchase"
    ),
    SkipReason.PRIVATE: "the certificate is self-signed",
}


def choose_candidates(inventory: HostInventory, given_names: Sequence[Sequence[str]]) -> dict[str, Candidate]:
    """Return the candidates to propose by key, with a candidate for each list of names that was given in advance."""
    given_sets = [set(names) for names in given_names]
    candidates = list(inventory.candidates)
    for names in given_names:
        containing = [candidate for candidate in inventory.candidates if set(names) <= set(candidate.names)]
        if not any(candidate.file or set(candidate.names) == set(names) for candidate in containing):
            # Without the site's own candidate, the server can't select two certificates for these names.
            candidates = [other for other in candidates if other not in containing or set(other.names) in given_sets]
            candidates.append(_build_given_candidate(names, inventory.candidates))
    all_given = set[str]().union(*given_sets)
    candidates.sort(key=lambda candidate: (all_given.isdisjoint(candidate.names), candidate.reason is not None))
    return {str(number): candidate for number, candidate in enumerate(candidates[:MAX_PROPOSED_CERTIFICATES], 1)}


def _build_given_candidate(names: Sequence[str], found: Sequence[Candidate]) -> Candidate:
    """Return a candidate that replaces the certificates and serves the sites which have any of these names."""
    related = [candidate for candidate in found if not set(names).isdisjoint(candidate.names)]
    users = list(dict.fromkeys(user for candidate in related for user in candidate.users))
    if not users:  # a default site may serve the names
        server = find_http_web_server() or next(iter(detect_web_servers().values()), None)
        if server:
            name = get_web_server_name(server)
            users = [FileUser(service=name, location=str(server.locate_main_file()), web_server=name)]
    cautious = max((candidate for candidate in related if candidate.file), key=_may_change_ca, default=None)
    return Candidate(
        names=names,
        users=users,
        key_type=next((candidate.key_type for candidate in related if candidate.key_type), ""),
        is_trusted=any(candidate.is_trusted for candidate in related),
        renewals=[renewal for candidate in related for renewal in candidate.renewals],
        reason=cautious.reason if cautious else None,
        ca=cautious.ca if cautious else None,
    )


def _may_change_ca(candidate: Candidate) -> bool:
    return candidate.reason is not None or (candidate.ca is not None and candidate.ca.is_private)


def accept_given_names(candidate: Candidate) -> Candidate:
    """Return a candidate whose names were given in advance, so that a missing certificate is no reason for doubt."""
    return replace(candidate, reason=None) if candidate.reason is SkipReason.NO_TLS else candidate


def build_proposal(
    candidates: Mapping[str, Candidate], inventory: HostInventory, *, uses_port_80: bool
) -> HostProposal:
    """Return the proposal for these candidates."""
    notes = [PORT_80_NOTE if uses_port_80 else _ROUTE_NOTE] if candidates else []
    notes += [f"Warning: {problem}" for problem in inventory.problems]
    services = sorted({user.service for candidate in candidates.values() for user in candidate.users if user.target})
    if services:
        notes.append(
            "If their certificates are selected, these services need a manual step, which the command will print: "
            f"{', '.join(services)}."
        )
    notes += _describe_unknown_clients(candidates.values())
    notes += _describe_carried_settings(candidates.values())
    notes += describe_unproposed_certificates(inventory)
    if len(inventory.candidates) > MAX_PROPOSED_CERTIFICATES:
        notes.append(
            f"Only {MAX_PROPOSED_CERTIFICATES} of {len(inventory.candidates)} certificates fit into one proposal. "
            "Propose the others with a second install command."
        )
    certificates = tuple(build_proposed_certificate(key, candidate) for key, candidate in candidates.items())
    return HostProposal(
        certificates=certificates, searched=tuple(inventory.searched), notes=tuple(notes), holds_keys=True
    )


def build_proposed_certificate(key: str, candidate: Candidate) -> ProposedCertificate:
    """Return what the server learns about a candidate."""
    return ProposedCertificate(
        key=key,
        names=tuple(candidate.names),
        key_type=candidate.key_type,
        used_by=tuple(map(str, candidate.users)),
        old_client=", ".join(sorted({renewal.client for renewal in candidate.renewals})),
        replaces_trusted=candidate.is_trusted,
        unselected_reason=_explain_skip_reason(candidate),
        reuse_key=candidate.reuses_key,
        profile=candidate.profile,
        requires_profile=any(renewal.requires_profile for renewal in candidate.renewals),
        current_ca=candidate.ca,
        stops=tuple(line.strip() for renewal in candidate.renewals for line in describe_stopping_renewal(renewal)),
        changed_uid=candidate.installed_uid,
        replaced_uid=candidate.replaced_uid,
    )


def _explain_skip_reason(candidate: Candidate) -> str:
    if candidate.reason is SkipReason.PRIVATE and candidate.ca:
        return f"the certificate is from the CA '{candidate.ca.name}', which this host does not trust"
    return _SKIP_REASONS[candidate.reason] if candidate.reason else ""


def _describe_unknown_clients(candidates: Collection[Candidate]) -> Iterator[str]:
    names = [
        candidate.names[0]
        for candidate in candidates
        if candidate.file and not (candidate.renewals or candidate.reason)
    ]
    if names:
        yield (
            f"No known ACME client (certbot, acme.sh or lego) was found for: {', '.join(names)}. Any other client "
            "keeps running, until you remove the names there."
        )


def _describe_carried_settings(candidates: Collection[Candidate]) -> Iterator[str]:
    """Yield a note for each setting of the old clients that the new certificates get."""
    reusing = [candidate.names[0] for candidate in candidates if candidate.reuses_key]
    if reusing:
        yield f"These certificates get a new key once, and keep that key at renewals: {', '.join(reusing)}."
    for profile in sorted({candidate.profile for candidate in candidates if candidate.profile}):
        names = [candidate.names[0] for candidate in candidates if candidate.profile == profile]
        yield f"These certificates keep the profile '{profile}', if the issuer offers that profile: {', '.join(names)}."


def describe_overridden_reasons(status: MigrationStatus) -> Iterator[str]:
    """Yield a warning for each selected certificate that would not be selected by default."""
    for selection in status.certificates:
        reason = status.unselected_reasons.get(selection.key)
        if reason and reason != _SKIP_REASONS[SkipReason.NO_TLS]:
            yield f"Warning: {selection.names[0]} is selected, although {reason}."


def describe_unproposed_certificates(inventory: HostInventory) -> Iterator[str]:
    """Yield a note about the certificates that another client may renew, but that are not proposed."""
    used_files = {renewal.file for candidate in inventory.candidates for renewal in candidate.renewals}
    unused = [
        str(certificate)
        for certificate in inventory.client_certificates
        if certificate.is_renewed and certificate.file not in used_files
    ]
    if unused:
        yield f"Not proposed, because no service was found to use the files: {', '.join(unused)}."


def describe_proposal(
    proposal: HostProposal, candidates: Mapping[str, Candidate], status: MigrationStatus
) -> Iterator[str]:
    """Yield the proposal's lines for the host's terminal. `status` is the server's answer to the draft."""
    label = "Warning" if status.given_names else "Not selected by default"
    for certificate in proposal.certificates:
        yield f"  {', '.join(certificate.names)}"
        yield f"    Used by: {', '.join(certificate.used_by) or 'no service that was found'}"
        if certificate.current_ca:
            yield f"    Issued by: {certificate.current_ca.name}"
        reason = status.unselected_reasons.get(certificate.key)
        if reason:
            yield f"    {label}: {reason}"
        for renewal in candidates[certificate.key].renewals:
            yield from (f"    {line}" for line in describe_continuing_renewal(renewal))
        if certificate.stops:
            yield "\n      ".join(["    If selected:", *certificate.stops])
    yield f"Searched for users of the current files: {', '.join(proposal.searched)}."
    yield from proposal.notes
    if not proposal.certificates:
        return
    server_names = [
        certificate.names[0] for certificate in proposal.certificates if certificate.key in status.server_keys
    ]
    if len(server_names) == len(proposal.certificates):
        yield "The private keys will be stored on the server."
    elif server_names:
        yield f"The private keys stay on this host, except for these names: {', '.join(server_names)}."
    else:
        yield "The private keys stay on this host."
