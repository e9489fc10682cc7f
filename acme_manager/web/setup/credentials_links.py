"""Links from DNS failures to the form that corrects or adds the DNS credentials."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from acme_manager.actions.access.permissions import Viewer
from acme_manager.actions.certificates.details import get_effective_challenge
from acme_manager.config.model import AUTO
from acme_manager.dns.challenge import is_within_zone, split_challenge_type_and_provider
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode, ConditionRemedy
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.errors import DnsCredentialsMissing
from acme_manager.http_server.requests.request import current_services


class CredentialsLink(NamedTuple):
    """A link to the form for DNS credentials."""

    url: str
    text: str


def get_dns_provider(certificate: Certificate) -> str:
    """Return the provider or credentials that a certificate's challenge names; empty if it uses none."""
    challenge = get_effective_challenge(certificate, current_services().issuers)[0]
    return split_challenge_type_and_provider(challenge)[1]


def find_credentials_fix(
    viewer: Viewer, certificate: Certificate | None, condition: CertificateCondition | None
) -> CredentialsLink | None:
    """Return a link, if the viewer can fix a failed or blocked order by adding or editing credentials."""
    if not viewer.admin or certificate is None or condition is None:
        return None
    services = current_services()
    names = [name.removeprefix("*.") for name in (certificate.domain, *split_comma_list(certificate.san))]
    if condition.code is ConditionCode.UNRENEWABLE and condition.remedy is ConditionRemedy.DNS:
        return _build_link_for_blocked_renewal(certificate, names)
    if condition.runbook_key == DnsCredentialsMissing.runbook_key:
        dns = services.certificates.request_choices.dns
        uncovered = next((name for name in names if not dns.has_credentials_for(name, certificate.owner)), None)
        if uncovered is None:  # the credentials have been added since
            return None
        link = build_credentials_link(guess_dns_zone(uncovered), get_dns_provider(certificate))
        return link and link._replace(text="Set up DNS credentials")
    if condition.cause != "credentials" and condition.runbook_key != "DNS provider unavailable":
        return None
    failing = []
    for credentials in services.settings.config.dns_credentials.values():
        status = services.issuer_settings.dns_status.get_status(credentials.name)
        if status is not None and not status.ok:
            zones = (status.domain, *credentials.zones)  # with a CNAME, the domain is outside the zones
            if any(is_within_zone(name, zone) for name in names for zone in zones):
                failing.append(credentials.name)
    link = build_credentials_link("", failing[0]) if len(failing) == 1 else None
    return link and link._replace(text="Edit DNS credentials")


def _build_link_for_blocked_renewal(certificate: Certificate, names: Sequence[str]) -> CredentialsLink:
    """Return a link to the credentials that exclude a certificate, or else to the list of all credentials."""
    services = current_services()
    credential_sets = services.settings.config.dns_credentials
    dns = services.certificates.request_choices.dns
    uncovered = [name for name in names if not dns.has_credentials_for(name, certificate.owner)]
    reserved = (
        credentials
        for credentials in credential_sets.values()
        if any(is_within_zone(name, zone) for name in uncovered for zone in credentials.zones)
    )
    excluding = credential_sets.get(get_dns_provider(certificate)) or next(reserved, None)
    if excluding is not None and excluding.is_stored:
        return CredentialsLink(build_page_url("dns-credentials-edit", edited=excluding.name), "Edit DNS credentials")
    return CredentialsLink("dns", "Set up DNS credentials")


def build_credentials_link(zone: str, provider: str) -> CredentialsLink | None:
    """Return a link to the form that corrects or adds the credentials for a zone, if any."""
    config = current_services().settings.config
    for credentials in config.dns_credentials.values():
        if credentials.name == provider or (provider in {AUTO, credentials.provider} and zone in credentials.zones):
            url = build_page_url("dns-credentials-edit", edited=credentials.name)
            return CredentialsLink(url, f"Edit the credentials {credentials.name}") if credentials.is_stored else None
    if config.common.issuers_from_file_only:
        return None
    url = build_page_url("dns-credentials-edit", provider=provider, zones=zone)
    return CredentialsLink(url, "Add credentials for this zone")


def has_working_credentials(certificate: Certificate) -> bool:
    """Return True if each name of a certificate has DNS credentials, and their latest test or order has succeeded."""
    services = current_services()
    provider = get_dns_provider(certificate) or AUTO
    for name in (certificate.domain, *split_comma_list(certificate.san)):
        statuses = [
            services.issuer_settings.dns_status.get_status(credentials.name)
            for credentials in services.settings.config.dns_credentials.values()
            if provider in {AUTO, credentials.name, credentials.provider}
            and any(is_within_zone(name.removeprefix("*."), zone) for zone in credentials.zones)
        ]
        if not statuses or not all(status is not None and status.ok for status in statuses):
            return False
    return True
