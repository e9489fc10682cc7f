"""`/ui/dns`: providers, credentials and plugins for dns-01, problems with them, and a trial with a real record."""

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

_TROUBLES = 8  # problems to show
Facts = dict[str, Any]

_PATIENCE = 90.0  # seconds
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
    known = services()
    q = current_request().args.get("q", "")
    config = known.settings.config
    solvers = known.request_choices.dns
    infos = sorted(solvers.providers(), key=_name)
    providers = [_provider(one, config.environ, viewer) for one in infos if one.tier is not Tier.OWN]
    sources = {one["name"]: one["source"] for one in providers}
    sources |= {one.name: "plugin" for one in config.common.plugins if one.type == DNS}
    sets = sorted(config.dns_credentials.values(), key=_name)
    usable = issuers_of(viewer.token)
    overview = await known.catalogue.overview(viewer.read_access)
    troubles = [one for one in grouped(overview) if one.condition.remedy is Remedy.DNS]
    data: dict[str, Any] = {
        "troubles": [_trouble(one) for one in troubles[:_TROUBLES]],
        "issuers": [
            _default(solvers, config, sources, one, viewer)
            for one in sorted(config.issuers.values(), key=_name)
            if usable(one.name)
        ],
        "credentials": [
            _credentials(one, viewer) for one in sets if viewer.sees_all or solvers.allows(one, viewer.owner)
        ],
        "plugins": [_plugin(one, viewer) for one in known.plugins.all() if viewer.oversees or one.plugin.type == DNS],
        "known": [one for one in providers if _fits(one, q)],
    }
    if viewer.oversees:
        lookup = Lookup(config.dns)
        others = Lookup(attrs.evolve(config.dns, zones={}))
        data |= {
            "zones": [*(_zone(name, lookup) for name in sorted(config.dns.zones)), _zone("", others)],
            "changes": changes_of(solvers),
            "node": known.instance_id,
            "leads": known.cluster.leads(),
        }
    ready = [one for one in providers if one["ready"]]
    tried = [*data["credentials"], *data["plugins"], *ready] if viewer.oversees else []
    return await page_or_json(
        "dns.html",
        viewer,
        data,
        found=data,
        troubles=troubles[:_TROUBLES],
        ready=ready,
        all=sum(1 for one in infos if one.tier is not Tier.OWN and not one.same_as),
        tried=[one["name"] for one in tried],
        writer=lambda case: split_method(effective_challenge(case.about, known.issuers)[0])[1],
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


# Of credentials and plugins, only administrators see variables: their names and where the values are stored, never the
# values.


def _credentials(one: DnsCredentials, viewer: Viewer) -> Facts:
    """Return a set. `variables` says where the value of each is stored."""
    shown: Facts = {"name": one.name, "provider": one.provider, "zones": one.zones}
    if viewer.oversees:
        places = dict.fromkeys(one.env, "config.yml") | {name: str(source) for name, source in one.env_from.items()}
        shown |= {"owners": one.owners, "variables": places, "vault": one.vault}
    return shown


def _provider(one: ProviderInfo, environ: Mapping[str, str], viewer: Viewer) -> Facts:
    """Return a built-in provider. It is `ready` if it has variables that may let it in."""
    found = one.found_in(environ)
    shown: Facts = {
        "name": one.name,
        "summary": one.summary,
        "level": one.tier.value,
        "source": one.source,
        "same_as": one.same_as,
        "extra": one.extra,
        "ready": any(map(lets_in, found)),
    }
    return shown | ({"variables": one.own, "set": found} if viewer.oversees else {})


def _default(
    solvers: DnsSolvers, config: Config, sources: Mapping[str, str], issuer: IssuerConfig, viewer: Viewer
) -> Facts:
    """Return the default challenge of an issuer."""
    method, name = split_method(issuer.dns_challenge)
    shown: Facts = {
        "name": issuer.name,
        "dns_challenge": issuer.dns_challenge,
        "http_challenge": display_name(issuer.http_challenge),
    }
    by_zone = [one for one in config.dns_credentials.values() if one.provider == name and one.zones]
    error = ""
    if not issuer.dns_challenge:
        by = ""
    elif not name:
        by = "persistent records"
    elif name == AUTO:
        by = "credentials of the zone"
    elif name in config.dns_credentials:
        by = "credentials"
    elif by_zone:
        by = "credentials of the zone, or variables of the server"
    else:
        by = sources.get(name, "")
        try:
            solvers.provider(name)
        except AcmeManagerError as failure:  # the server's variables don't do
            error = str(failure)
    shown |= {"method": method if issuer.dns_challenge else "", "by": by, "usable": not error}
    return shown | ({"error": error} if viewer.oversees else {})


def _plugin(one: PluginFacts, viewer: Viewer) -> Facts:
    """Return a configured plugin; owners only see DNS plugins, which they can use by name."""
    plugin = one.plugin
    said = one.description
    run = one.last_run
    shown: Facts = {"name": plugin.name, "type": plugin.type, "summary": said.summary if said else ""}
    if viewer.oversees:
        shown |= {
            "path": str(plugin.path),
            "checksum": plugin.checksum,
            "verified": bool(plugin.checksum),
            "timeout": plugin.timeout,
            "user": plugin.user,
            "limits": plugin.limits,
            "variables": sorted(plugin.env),
            "missing": sorted(set(said.required).difference(plugin.env)) if said else [],
            "optional": said.optional if said else (),
            "last_run": msgspec.structs.asdict(run) if run else None,
        }
    return shown


def _zone(name: str, lookup: Lookup) -> Facts:
    """Return the propagation checks of a zone; without a name, those of all other zones."""
    rules = lookup.rules(name)
    asked = [("authoritative", rules.ask_authoritative), ("resolvers", rules.ask_resolvers)]
    return {
        "zone": name,
        "must_show": [] if rules.wait else [who for who, whether in asked if whether],
        "servers": [str(one) for one in rules.servers],
        "resolvers": [str(one) for one in rules.resolvers],
        "wait": rules.wait,
        "timeout": rules.timeout,
        "interval": rules.interval,
    }


def changes_of(solvers: DnsSolvers) -> list[Facts]:
    """Return how many records each provider has written and removed since this node started, by provider."""
    counted: dict[str, dict[str, int]] = defaultdict(lambda: dict.fromkeys(_CHANGES.values(), 0) | {"left_behind": 0})
    for family in (*solvers.metrics.changes.collect(), *solvers.metrics.left_behind.collect()):
        for sample in family.samples:
            if sample.name.endswith("_total"):
                labels = sample.labels
                kind = _CHANGES.get((labels.get("action", ""), labels.get("outcome", "")), "left_behind")
                counted[labels["provider"]][kind] += int(sample.value)
    return [{"provider": name, **figures} for name, figures in sorted(counted.items())]


_CHANGES = {
    ("put", "ok"): "written",
    ("put", "failed"): "not_written",
    ("remove", "ok"): "removed",
    ("remove", "failed"): "not_removed",
}


def credentials_for(zone: str, provider: str) -> str:
    """Return lines for `config.yml` that give a zone credentials of its own; empty if the challenge names others."""
    if provider in services().settings.config.dns_credentials:
        return ""
    info = next((one for one in services().request_choices.dns.providers() if one.name == provider), None)
    variables = filter(lets_in, info.own) if info else ()
    entry = {"provider": provider if info else _GAP, "zones": [zone], "env": dict.fromkeys(variables, _GAP)}
    return yaml.safe_dump({"dns_credentials": {zone: entry}}, sort_keys=False, allow_unicode=True)


@submitted(routes, "dns-test", "dns.test", admin=True)
async def test(viewer: Viewer, form: Form) -> Response:
    """Write a record for a domain, see it, and remove it; show each step, and what went wrong."""
    known = services()
    steps = list[str]()
    error = ""
    _, provider = split_method(form["provider"])
    domain = parse_identifier(bare_name(form["domain"])).base
    current_request().audited = f"{provider}:{domain}"
    if not provider:
        raise InvalidRequest("select the DNS provider to test", "provider")
    sets = known.settings.config.dns_credentials
    allowed = sets[provider].owners[:1] if provider in sets else ()
    try:
        with trio.fail_after(_PATIENCE):
            owner = form.sent.get("owner", "") or "".join(allowed)
            await try_record(known.request_choices.dns, provider, domain, steps.append, owner)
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
