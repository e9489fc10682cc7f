"""`/ui/dns`: the providers, credentials and plugins for dns-01, their problems, and a test with a real record."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from operator import attrgetter
from typing import Any

import attrs
import msgspec
import trio
import yaml
from quart import Blueprint, Response

from acme_manager.api.issuers import issuers_of
from acme_manager.api.request import current_request, services
from acme_manager.config.model import AUTO, Config, DnsCredentials, IssuerConfig
from acme_manager.config.plugins import DNS
from acme_manager.dns.challenge import split_method
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.preflight import try_record
from acme_manager.dns.providers import ProviderInfo, Tier, lets_in
from acme_manager.dns.solver import DnsSolvers
from acme_manager.domain.condition import Remedy
from acme_manager.domain.http_challenge import display_name
from acme_manager.domain.names import bare_name, parse_identifier, zone_of
from acme_manager.errors import AcmeManagerError, InvalidRequest
from acme_manager.services.alerts.grouping import CaseGroup, grouped
from acme_manager.services.health.checks import PluginFacts
from acme_manager.web.certificates import effective_challenge
from acme_manager.web.forms import PATIENCE, Form, on_leader_if_any, submitted
from acme_manager.web.page import page, page_or_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_dns", __name__, url_prefix="/ui")

_TROUBLES = 8
Facts = dict[str, Any]

_PATIENCE = 90.0
_GAP = "…"
_name = attrgetter("name")


@routes.get("/dns")
async def dns() -> Response:
    """Show the page. For administrators, the leader renders it: plugins run there, so only it knows their last runs."""
    viewer = await find_viewer()
    if viewer.oversees:
        return await on_leader_if_any(lambda: _page(viewer), within=PATIENCE)
    return await _page(viewer)


async def _page(viewer: Viewer) -> Response:
    app_services = services()
    query = current_request().args.get("q", "")
    config = app_services.settings.config
    solvers = app_services.request_choices.dns
    infos = sorted(solvers.providers(), key=_name)
    providers = [_provider(info, config.environ, viewer) for info in infos if info.tier is not Tier.OWN]
    sources = {provider["name"]: provider["source"] for provider in providers}
    sources |= {plugin.name: "plugin" for plugin in config.common.plugins if plugin.type == DNS}
    credential_sets = sorted(config.dns_credentials.values(), key=_name)
    is_usable_issuer = issuers_of(viewer.token)
    overview = await app_services.catalogue.overview(viewer.read_access)
    problem_groups = [group for group in grouped(overview) if group.condition.remedy is Remedy.DNS]
    data: dict[str, Any] = {
        "troubles": [_trouble(group) for group in problem_groups[:_TROUBLES]],
        "issuers": [
            _default(solvers, config, sources, issuer, viewer)
            for issuer in sorted(config.issuers.values(), key=_name)
            if is_usable_issuer(issuer.name)
        ],
        "credentials": [
            _credentials(credentials, viewer)
            for credentials in credential_sets
            if viewer.sees_all or solvers.allows(credentials, viewer.owner)
        ],
        "plugins": [
            _plugin(status, viewer)
            for status in app_services.plugins.all()
            if viewer.oversees or status.plugin.type == DNS
        ],
        "known": [provider for provider in providers if _fits(provider, query)],
    }
    if viewer.oversees:
        lookup = Lookup(config.dns)
        default_lookup = Lookup(attrs.evolve(config.dns, zones={}))
        data |= {
            "zones": [*(_zone(name, lookup) for name in sorted(config.dns.zones)), _zone("", default_lookup)],
            "changes": changes_of(solvers),
            "node": app_services.instance_id,
            "leads": app_services.cluster.leads(),
        }
    ready = [provider for provider in providers if provider["ready"]]
    testable = [*data["credentials"], *data["plugins"], *ready] if viewer.oversees else []
    return await page_or_json(
        "dns.html",
        viewer,
        data,
        found=data,
        troubles=problem_groups[:_TROUBLES],
        ready=ready,
        all=sum(1 for info in infos if info.tier is not Tier.OWN and not info.same_as),
        tried=[entry["name"] for entry in testable],
        writer=lambda case: split_method(effective_challenge(case.about, app_services.issuers)[0])[1],
        credentials_for=credentials_for,
    )


def _trouble(group: CaseGroup) -> dict[str, Any]:
    """Return a problem, and all certificates that have it."""
    return {
        "sentence": group.condition.sentence,
        "advice": group.condition.advice,
        "tone": group.condition.tone,
        "next_try": group.next_try,
        "certificates": [case.id for case in group.cases],
    }


def _fits(provider: dict[str, Any], q: str) -> bool:
    text = " ".join(
        (provider["name"], provider["summary"], provider["level"], provider["source"], *provider.get("variables", ()))
    )
    return all(word in text.casefold() for word in q.casefold().split())


# Only administrators and auditors see the variables of credentials and plugins: their names and where the values are
# stored, never the values.


def _credentials(one: DnsCredentials, viewer: Viewer) -> Facts:
    """Describe a set of credentials. `variables` maps each name to the location of its value."""
    summary: Facts = {"name": one.name, "provider": one.provider, "zones": one.zones}
    if viewer.oversees:
        locations = dict.fromkeys(one.env, "config.yml") | {name: str(source) for name, source in one.env_from.items()}
        summary |= {"owners": one.owners, "variables": locations, "vault": one.vault}
    return summary


def _provider(one: ProviderInfo, environ: Mapping[str, str], viewer: Viewer) -> Facts:
    """Describe a built-in provider. It is `ready` if a variable that can authenticate it is set."""
    set_variables = one.found_in(environ)
    summary: Facts = {
        "name": one.name,
        "summary": one.summary,
        "level": one.tier.value,
        "source": one.source,
        "same_as": one.same_as,
        "extra": one.extra,
        "ready": any(map(lets_in, set_variables)),
    }
    return summary | ({"variables": one.own, "set": set_variables} if viewer.oversees else {})


def _default(
    solvers: DnsSolvers, config: Config, sources: Mapping[str, str], issuer: IssuerConfig, viewer: Viewer
) -> Facts:
    """Return the default challenge of an issuer."""
    method, name = split_method(issuer.dns_challenge)
    summary: Facts = {
        "name": issuer.name,
        "dns_challenge": issuer.dns_challenge,
        "http_challenge": display_name(issuer.http_challenge),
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
            solvers.provider(name)
        except AcmeManagerError as failure:  # the server's variables are missing or invalid
            error = str(failure)
    summary |= {"method": method if issuer.dns_challenge else "", "by": source, "usable": not error}
    return summary | ({"error": error} if viewer.oversees else {})


def _plugin(one: PluginFacts, viewer: Viewer) -> Facts:
    """Return a configured plugin; owners only see DNS plugins, which they can use by name."""
    plugin = one.plugin
    description = one.description
    run = one.last_run
    summary: Facts = {"name": plugin.name, "type": plugin.type, "summary": description.summary if description else ""}
    if viewer.oversees:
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


def _zone(name: str, lookup: Lookup) -> Facts:
    """Return the propagation checks of a zone; without a name, those of all other zones."""
    rules = lookup.rules(name)
    server_kinds = [("authoritative", rules.ask_authoritative), ("resolvers", rules.ask_resolvers)]
    return {
        "zone": name,
        "must_show": [] if rules.wait else [kind for kind, is_queried in server_kinds if is_queried],
        "servers": [str(server) for server in rules.servers],
        "resolvers": [str(resolver) for resolver in rules.resolvers],
        "wait": rules.wait,
        "timeout": rules.timeout,
        "interval": rules.interval,
    }


def changes_of(solvers: DnsSolvers) -> list[Facts]:
    """Return how many records each provider has written and removed since this node started, by provider."""
    counts: dict[str, dict[str, int]] = defaultdict(lambda: dict.fromkeys(_CHANGES.values(), 0) | {"left_behind": 0})
    for family in (*solvers.metrics.changes.collect(), *solvers.metrics.left_behind.collect()):
        for sample in family.samples:
            if sample.name.endswith("_total"):
                labels = sample.labels
                kind = _CHANGES.get((labels.get("action", ""), labels.get("outcome", "")), "left_behind")
                counts[labels["provider"]][kind] += int(sample.value)
    return [{"provider": name, **figures} for name, figures in sorted(counts.items())]


_CHANGES = {
    ("put", "ok"): "written",
    ("put", "failed"): "not_written",
    ("remove", "ok"): "removed",
    ("remove", "failed"): "not_removed",
}


def credentials_for(zone: str, provider: str) -> str:
    """Return `config.yml` lines with credentials for a zone; empty if `provider` names a set of credentials."""
    if provider in services().settings.config.dns_credentials:
        return ""
    info = next(
        (candidate for candidate in services().request_choices.dns.providers() if candidate.name == provider), None
    )
    variables = filter(lets_in, info.own) if info else ()
    entry = {"provider": provider if info else _GAP, "zones": [zone], "env": dict.fromkeys(variables, _GAP)}
    return yaml.safe_dump({"dns_credentials": {zone: entry}}, sort_keys=False, allow_unicode=True)


@submitted(routes, "dns-test", "dns.test", admin=True)
async def test(viewer: Viewer, form: Form) -> Response:
    """Write a test record for a domain, wait until it is visible, and remove it. Show each step and any error."""
    app_services = services()
    steps = list[str]()
    error = ""
    _, provider = split_method(form["provider"])
    domain = parse_identifier(bare_name(form["domain"])).base
    current_request().audited = f"{provider}:{domain}"
    if not provider:
        raise InvalidRequest("select the DNS provider to test", "provider")
    credential_sets = app_services.settings.config.dns_credentials
    default_owners = credential_sets[provider].owners[:1] if provider in credential_sets else ()
    try:
        with trio.fail_after(_PATIENCE):
            owner = form.sent.get("owner", "") or "".join(default_owners)
            await try_record(app_services.request_choices.dns, provider, domain, steps.append, owner)
    except trio.TooSlowError:
        error = (
            f"The test timed out after {_PATIENCE:g} seconds, and the test record is being removed."
            " Check that this server can reach the DNS provider and the zone's name servers."
        )
    except AcmeManagerError as failure:
        error = str(failure)
    current_request().failure = error
    return await page(
        "dns_test.html",
        viewer,
        domain=domain,
        zone=zone_of(domain),
        provider=provider,
        owner=form.sent.get("owner", ""),
        steps="\n".join(steps),
        wrong=error,
        lines=credentials_for(zone_of(domain), provider),
    )
