"""Describes the DNS providers, credentials and plugins that a viewer may see, and tests a provider."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any

import attrs
import msgspec

from acme_manager.common.config.model import AUTO, Config, DnsCredentials, IssuerConfig
from acme_manager.common.config.plugins import DNS
from acme_manager.common.errors import AcmeManagerError, DnsFailed, DnsTestPostponed, InvalidRequest, Unavailable
from acme_manager.domain.certificates.names import clean_pasted_name, parse_identifier
from acme_manager.domain.health.condition import ConditionRemedy
from acme_manager.domain.orders.http_challenge import to_display_challenge_name
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import collect_visible_alerts
from acme_manager.server.actions.issuers import make_issuer_filter
from acme_manager.server.dns.challenge import split_challenge_type_and_provider
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.preflight import run_txt_record_write_test
from acme_manager.server.dns.providers import (
    SUPPORT_TIER_LABELS,
    DnsProviderInfo,
    ProviderSupportTier,
    is_credential_variable,
)
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCaseGroup
from acme_manager.server.services.node_checks.checks import PluginStatus

_MAX_LISTED_PROBLEMS = 8
_DNS_TEST_TIMEOUT_SECONDS = 90.0
_COUNTERS_BY_OUTCOME = {
    ("put", "ok"): "written",
    ("put", "failed"): "not_written",
    ("remove", "ok"): "removed",
    ("remove", "failed"): "not_removed",
}
JsonObject = dict[str, Any]
_name = attrgetter("name")


class DnsSetupSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The DNS setup. `data` is the JSON of the DNS page. `provider_count` counts built-in providers without aliases."""

    data: JsonObject
    problems: Sequence[CertificateCaseGroup]
    ready_providers: Sequence[JsonObject]
    provider_count: int


class DnsTestResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of writing and removing a test record: the completed `steps`, and the `error` if `ok` is false.

    `warning` is set if the provider has accepted the record, but the record did not become visible during the test.
    """

    ok: bool
    provider: str
    domain: str
    steps: list[str]
    error: str
    warning: str = ""


async def summarize_dns_setup(viewer: Viewer, query: str) -> DnsSetupSummary:
    """Return the parts of the DNS setup that the viewer may see. `query` filters the built-in providers."""
    app_services = current_services()
    config = app_services.settings.config
    solvers = app_services.dns_solvers
    infos = sorted(solvers.list_providers(), key=_name)
    providers = [
        _summarize_dns_provider(info, config.environ, viewer)
        for info in infos
        if info.tier is not ProviderSupportTier.OWN
    ]
    sources = {provider["name"]: provider["source"] for provider in providers}
    sources |= {plugin.name: "plugin" for plugin in config.common.plugins if plugin.type == DNS}
    credential_sets = sorted(config.dns_credentials.values(), key=_name)
    is_usable_issuer = make_issuer_filter(viewer.token)
    overview = await app_services.monitoring.catalogue.certificates.build_overview(viewer.read_access)
    visible = await collect_visible_alerts(viewer, overview)
    problem_groups = [
        group for group in visible.list_certificate_groups() if group.condition.remedy is ConditionRemedy.DNS
    ]
    data: dict[str, Any] = {
        "troubles": [_summarize_dns_problem(group, viewer) for group in problem_groups[:_MAX_LISTED_PROBLEMS]],
        "issuers": [
            _summarize_issuer_default_challenge(solvers, config, sources, issuer, viewer)
            for issuer in sorted(config.issuers.values(), key=_name)
            if is_usable_issuer(issuer.name)
        ],
        "credentials": [
            _summarize_dns_credentials(credentials, viewer)
            for credentials in credential_sets
            if viewer.sees_all or solvers.can_owner_use_credentials(credentials, viewer.owner)
        ],
        "plugins": [
            _summarize_plugin(status, viewer)
            for status in app_services.health.plugins.list_statuses()
            if viewer.is_admin_or_auditor or status.plugin.type == DNS
        ],
        "known": [provider for provider in providers if _provider_matches_search(provider, query)],
    }
    if viewer.is_admin_or_auditor:
        lookup = DnsLookup(config.dns)
        default_lookup = DnsLookup(attrs.evolve(config.dns, zones={}))
        data |= {
            "zones": [
                *(_summarize_zone_propagation_checks(name, lookup) for name in sorted(config.dns.zones)),
                _summarize_zone_propagation_checks("", default_lookup),
            ],
            "changes": count_dns_record_changes(solvers),
            "node": app_services.instance_id,
            "leads": app_services.cluster.is_leader(),
        }
    return DnsSetupSummary(
        data=data,
        problems=problem_groups[:_MAX_LISTED_PROBLEMS],
        ready_providers=[provider for provider in providers if provider["ready"]],
        provider_count=sum(1 for info in infos if info.tier is not ProviderSupportTier.OWN and not info.same_as),
    )


def _summarize_dns_problem(group: CertificateCaseGroup, viewer: Viewer) -> dict[str, Any]:
    """Return a problem, and all certificates that have it."""
    return {
        "sentence": group.condition.sentence,
        "advice": group.condition.render_advice(is_admin=viewer.admin),
        "tone": group.condition.severity,
        "next_try": group.next_try,
        "certificates": [case.id for case in group.cases],
    }


def _provider_matches_search(provider: dict[str, Any], query: str) -> bool:
    fields = [provider[name] for name in ("name", "summary", "level", "source")]
    text = " ".join((*fields, SUPPORT_TIER_LABELS[provider["level"]], *provider.get("variables", ())))
    return all(word in text.casefold() for word in query.casefold().split())


# Only administrators and auditors see the variables of credentials and plugins: their names and where the values are
# stored, never the values.


def _summarize_dns_credentials(credentials: DnsCredentials, viewer: Viewer) -> JsonObject:
    """Describe a set of credentials. `variables` maps each name to the location of its value."""
    summary: JsonObject = {"name": credentials.name, "provider": credentials.provider, "zones": credentials.zones}
    if viewer.is_admin_or_auditor:
        locations = dict.fromkeys(credentials.env, "storage" if credentials.is_stored else "config.yml") | {
            name: str(source) for name, source in credentials.env_from.items()
        }
        summary |= {"owners": credentials.owners, "variables": locations, "vault": credentials.vault}
    return summary


def _summarize_dns_provider(provider: DnsProviderInfo, environ: Mapping[str, str], viewer: Viewer) -> JsonObject:
    """Describe a built-in provider. It is `ready` if a variable that can authenticate it is set."""
    set_variables = provider.find_set_variables(environ)
    summary: JsonObject = {
        "name": provider.name,
        "summary": provider.summary,
        "level": provider.tier.value,
        "source": provider.source,
        "same_as": provider.same_as,
        "extra": provider.extra,
        "ready": any(map(is_credential_variable, set_variables)),
    }
    return summary | (
        {"variables": provider.specific_variables, "set": set_variables} if viewer.is_admin_or_auditor else {}
    )


def _summarize_issuer_default_challenge(
    solvers: DnsSolverFactory, config: Config, sources: Mapping[str, str], issuer: IssuerConfig, viewer: Viewer
) -> JsonObject:
    """Return the default challenge of an issuer."""
    method, name = split_challenge_type_and_provider(issuer.dns_challenge)
    summary: JsonObject = {
        "name": issuer.name,
        "dns_challenge": issuer.dns_challenge,
        "http_challenge": to_display_challenge_name(issuer.http_challenge),
    }
    zone_credentials = [
        credentials
        for credentials in config.dns_credentials.values()
        if credentials.provider == name and credentials.zones
    ]
    error = ""
    if not issuer.dns_challenge:
        source = ""
    elif not name:
        source = "persistent records"
    elif name == AUTO:
        source = "credentials of the zone"
    elif name in config.dns_credentials:
        source = "credentials"
    elif zone_credentials:
        source = "credentials of the zone, or variables of the server"
    else:
        source = sources.get(name, "")
        try:
            solvers.create_provider_from_environment(name)
        except AcmeManagerError as failure:  # the server's variables are missing or invalid
            error = str(failure)
    summary |= {"method": method if issuer.dns_challenge else "", "by": source, "usable": not error}
    return summary | ({"error": error} if viewer.is_admin_or_auditor else {})


def _summarize_plugin(status: PluginStatus, viewer: Viewer) -> JsonObject:
    """Return a configured plugin; owners only see DNS plugins, which they can use by name."""
    plugin = status.plugin
    description = status.description
    run = status.last_run
    summary: JsonObject = {
        "name": plugin.name,
        "type": plugin.type,
        "summary": description.summary if description else "",
    }
    if viewer.is_admin_or_auditor:
        summary |= {
            "path": str(plugin.path),
            "checksum": plugin.checksum,
            "verified": bool(plugin.checksum),
            "timeout": plugin.timeout,
            "user": plugin.user,
            "limits": plugin.limits,
            "variables": sorted(plugin.env),
            "missing": sorted(set(description.required).difference(plugin.env)) if description else [],
            "optional": description.optional if description else (),
            "last_run": msgspec.structs.asdict(run) if run else None,
        }
    return summary


def _summarize_zone_propagation_checks(zone: str, lookup: DnsLookup) -> JsonObject:
    """Return the propagation checks of a zone; without a name, those of all other zones."""
    rules = lookup.get_query_settings(zone)
    server_kinds = [("authoritative", rules.ask_authoritative), ("resolvers", rules.ask_resolvers)]
    return {
        "zone": zone,
        "must_show": [] if rules.wait else [kind for kind, is_queried in server_kinds if is_queried],
        "servers": [str(server) for server in rules.servers],
        "resolvers": [str(resolver) for resolver in rules.resolvers],
        "wait": rules.wait,
        "timeout": rules.timeout,
        "interval": rules.interval,
    }


def count_dns_record_changes(solvers: DnsSolverFactory) -> list[JsonObject]:
    """Return how many records each provider has written and removed since this node started, by provider."""
    counts: dict[str, dict[str, int]] = defaultdict(
        lambda: dict.fromkeys(_COUNTERS_BY_OUTCOME.values(), 0) | {"left_behind": 0}
    )
    for family in (*solvers.metrics.changes.collect(), *solvers.metrics.left_behind.collect()):
        for sample in family.samples:
            if sample.name.endswith("_total"):
                labels = sample.labels
                kind = _COUNTERS_BY_OUTCOME.get((labels.get("action", ""), labels.get("outcome", "")), "left_behind")
                counts[labels["provider"]][kind] += int(sample.value)
    return [{"provider": name, **figures} for name, figures in sorted(counts.items())]


async def run_dns_provider_test(challenge: str, pasted_domain: str, owner: str) -> DnsTestResult:
    """Write a test record for a domain, wait until it is visible, and remove it. Raises InvalidRequest."""
    _, provider = split_challenge_type_and_provider(challenge)
    domain = parse_identifier(clean_pasted_name(pasted_domain)).base
    current_request().set_audit_subject(Ref(kind=ObjectKind.DNS_ZONE, name=f"{provider}:{domain}"))
    if not provider:
        raise InvalidRequest("select the DNS provider to test", "provider")
    credentials = current_services().settings.config.dns_credentials.get(provider)
    result = await write_test_record(provider, domain, owner)
    # A test for a foreign zone or for a chosen owner can fail although the credentials work.
    is_conclusive = result.ok or (credentials is not None and domain in credentials.zones and not owner)
    record_dns_test(result, credentials if is_conclusive else None)
    if result.ok and credentials is not None:
        await retry_rejected_renewals(provider)
    return result


def record_dns_test(result: DnsTestResult, credentials: DnsCredentials | None) -> None:
    """Record a test's result for the audit log, and as the status of the tested credentials, if any."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.DNS_ZONE, name=f"{result.provider}:{result.domain}"))
    current_request().failure = result.error
    if credentials is not None:
        current_services().issuer_settings.dns_status.record_test(credentials, result.domain, result.error)


async def retry_rejected_renewals(name: str) -> None:
    """After DNS credentials have passed a test, end the backoff of the renewals that failed for their rejection."""
    services = current_services()
    if services.issuer_settings.dns_status.get_failures_by_zone(name):
        return
    with suppress(Unavailable):  # no longer the leader, so the backoff stays
        await services.certificates.actions.retry_renewals_with_credentials(name)


async def write_test_record(
    provider: str, domain: str, owner: str, unsaved: DnsCredentials | None = None
) -> DnsTestResult:
    """Write, verify and remove one test record, also with `unsaved` credentials.

    Errors are part of the result, except for DnsTestPostponed.
    """
    app_services = current_services()
    steps = list[str]()
    warning = ""
    error = ""
    credential_sets = app_services.settings.config.dns_credentials
    solvers = app_services.dns_solvers
    if unsaved is not None:
        credential_sets = {unsaved.name: unsaved}
        solvers = solvers.with_credentials(credential_sets)
    default_owners = credential_sets[provider].owners[:1] if provider in credential_sets else ()
    owner = owner or "".join(default_owners)
    try:
        await run_txt_record_write_test(
            solvers, provider, domain, steps.append, owner, max_seconds=_DNS_TEST_TIMEOUT_SECONDS
        )
    except DnsTestPostponed:
        raise
    except AcmeManagerError as failure:
        if isinstance(failure, DnsFailed) and failure.cause == "propagation":
            warning = f"The test record for {domain} was written, but is not visible yet. {failure}"
        else:
            error = str(failure)
    return DnsTestResult(ok=not error, provider=provider, domain=domain, steps=steps, error=error, warning=warning)
