"""The known groups and name patterns that the team form offers. They span all owners: for administrators only."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.server.http_server.requests.request import current_services

_MAX_CHOICES = 100  # per field
_MAX_SCANNED_CERTIFICATES = 500

Choice = tuple[str, str]  # a value, and where it is known from


def list_team_form_choices(owner: str, team: Team) -> Mapping[str, Sequence[tuple[str, str, str]]]:
    """Return the checkbox options for each field, without the values that the team already has."""
    patterns = list(_iter_name_patterns(owner))
    return {
        "groups": _build_options(_iter_groups(), team.groups),
        "names": _build_options(patterns, team.names),
        "guards": _build_options(patterns, team.protected_names),
    }


def _build_options(choices: Iterable[Choice], existing: Collection[str]) -> Sequence[tuple[str, str, str]]:
    sources = dict[str, str]()
    for value, source in choices:
        if value not in existing:
            sources.setdefault(value, source)
    return [(value, value, source) for value, source in sources.items()][:_MAX_CHOICES]


def _iter_groups() -> Iterator[Choice]:
    oidc = current_services().settings.config.ui.oidc
    if oidc is not None:
        yield from ((entry.group, f"Configured for {entry.owner}") for entry in oidc.owners)
        yield from ((group, "Administrators") for group in oidc.admin_groups)
        yield from ((group, "Auditors") for group in oidc.auditor_groups)
    for owner, team in current_services().access.teams.list_teams().items():
        yield from ((group, f"Members of {owner}") for group in team.groups)


def _iter_name_patterns(owner: str) -> Iterator[Choice]:
    for domain, source in _iter_domains(owner):
        yield domain, source
        yield f"*.{domain}", source
    for team_name, team in current_services().access.teams.list_teams().items():
        yield from ((pattern, f"Protected by {team_name}") for pattern in team.protected_names)
        yield from ((pattern, f"Allowed for {team_name}") for pattern in team.names)


def _iter_domains(owner: str) -> Iterator[Choice]:
    services = current_services()
    if owner:
        certificates = services.certificates.actions.list(CertificateAccessFilter(owner))[:_MAX_SCANNED_CERTIFICATES]
        domains = {guess_dns_zone(certificate.domain) for certificate in certificates}
        yield from ((domain, f"In certificates of {owner}") for domain in sorted(domains) if not _is_address(domain))
    config = services.settings.config
    zones = {zone for credentials in config.dns_credentials.values() for zone in credentials.zones}
    yield from ((zone, "Configured DNS zone") for zone in sorted({*zones, *config.dns.zones}))


def _is_address(domain: str) -> bool:
    """Return True for an IP address or network. No top-level domain is a number."""
    return ":" in domain or domain.rpartition(".")[2].isdecimal()
