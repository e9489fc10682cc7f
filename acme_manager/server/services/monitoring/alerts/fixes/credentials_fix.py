"""Links from DNS failures to the form that corrects or adds the DNS credentials."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.common.config.model import AUTO, Config
from acme_manager.common.errors import DnsCredentialsMissing, InvalidRequest
from acme_manager.domain.alerts.problem import Fix
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.health.condition import CertificateCondition
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.dns.challenge import is_within_zone, split_challenge_type_and_provider
from acme_manager.server.dns.credentials import get_environment_provider_name
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext


def get_dns_provider(context: SystemAlertContext, certificate: Certificate) -> str:
    """Return the provider or credentials that a certificate's challenge names; empty if it uses none."""
    try:
        challenge, _ = context.issuers.resolve_challenges(certificate)
    except InvalidRequest:  # the issuer is not configured, or has no default challenge
        return ""
    return split_challenge_type_and_provider(challenge)[1]


def find_credentials_fix(
    context: SystemAlertContext, certificate: Certificate, condition: CertificateCondition
) -> Fix | None:
    """Return the page on which the credentials behind a failed order are added, edited or checked, if any."""
    if condition.runbook_key == DnsCredentialsMissing.runbook_key:
        uncovered = _list_uncovered_names(context, certificate)
        if not uncovered:  # the credentials have been added since
            return None
        provider = get_dns_provider(context, certificate)
        link = build_credentials_link(context.settings.config, guess_dns_zone(uncovered[0]), provider)
        return Fix(link.page, "Set up DNS credentials", read_only_page="dns") if link else None
    if condition.cause != "credentials" and condition.runbook_key != "DNS provider unavailable":
        return None
    statuses = {name: context.dns_status.get_status(name) for name in list_required_credentials(context, certificate)}
    failing = [name for name, status in statuses.items() if status is not None and not status.ok]
    link = build_credentials_link(context.settings.config, "", failing[0]) if len(failing) == 1 else None
    if link is not None:
        return Fix(link.page, "Edit DNS credentials", read_only_page="dns")
    if condition.cause == "credentials":
        return Fix("dns", "Check DNS credentials", read_only_page="dns")
    return None


def build_missing_credentials_fix(context: SystemAlertContext, certificate: Certificate) -> Fix:
    """Return a link to the credentials that exclude a certificate, or else to the list of all credentials."""
    credential_sets = context.settings.config.dns_credentials
    uncovered = _list_uncovered_names(context, certificate)
    reserved = (
        credentials
        for credentials in credential_sets.values()
        if any(is_within_zone(name, zone) for name in uncovered for zone in credentials.zones)
    )
    excluding = credential_sets.get(get_dns_provider(context, certificate)) or next(reserved, None)
    if excluding is not None and excluding.is_stored:
        return Fix(
            build_page_url("dns-credentials-edit", edited=excluding.name), "Edit DNS credentials", read_only_page="dns"
        )
    return Fix("dns", "Set up DNS credentials", read_only_page="dns")


def build_credentials_link(config: Config, zone: str, provider: str) -> Fix | None:
    """Return a link to the form that corrects or adds the credentials for a zone, if any."""
    for credentials in config.dns_credentials.values():
        if credentials.name == provider or (provider in {AUTO, credentials.provider} and zone in credentials.zones):
            url = build_page_url("dns-credentials-edit", edited=credentials.name)
            return Fix(url, f"Edit the credentials {credentials.name}") if credentials.is_stored else None
    environment_providers = {
        get_environment_provider_name(issuer.dns_challenge, config.dns_credentials)
        for issuer in config.issuers.values()
    }
    if config.common.issuers_from_file_only or (provider and provider in environment_providers):
        return None
    url = build_page_url("dns-credentials-edit", provider=provider, zones=zone)
    return Fix(url, "Add credentials for this zone")


def list_required_credentials(context: SystemAlertContext, certificate: Certificate) -> set[str]:
    """Return the names of the DNS credentials without which a certificate's order fails."""
    configured = context.settings.config.dns_credentials
    writers = context.renewability.evaluate(certificate).writers.values()
    return {name for names in writers for name in names[:1] if name in configured}


def _list_names(certificate: Certificate) -> Sequence[str]:
    return [name.removeprefix("*.") for name in (certificate.domain, *split_comma_list(certificate.san))]


def _list_uncovered_names(context: SystemAlertContext, certificate: Certificate) -> Sequence[str]:
    dns = context.dns_solvers
    return [name for name in _list_names(certificate) if not dns.has_credentials_for(name, certificate.owner)]
