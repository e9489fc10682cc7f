"""A person grants a host names and zones, for which the host needs no proof and no confirmation."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager

import attrs
import pytest
from msgspec.structs import force_setattr, replace

from acme_manager.common.config.model import AUTO
from acme_manager.common.errors import AccessDenied
from acme_manager.domain.limits.sizes import MAX_GRANTS_PER_HOST
from acme_manager.server.http01.name_challenge import ChallengeAnswer, Responder
from acme_manager.server.http01.reachability import ReachabilityResult
from tests.fakes.ca import MemoryCa
from tests.unit.admin_cli import small_site
from tests.unit.server.access.credential_model import GROUP, PROTECTED_CERTIFICATE, TEAM
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import (
    BLOG,
    SHOP,
    MigratingHost,
    configure_issuers,
    list_domains,
    propose,
    read_json,
)
from tests.unit.server.api.hosts.permitted_host import get_acting_token, get_permission, migrate, open_team
from tests.unit.server.api.hosts.syncing_host import NEWS, WWW, SyncingHost, open_sync_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.orders.dns_zone import save_credentials
from tests.unit.server.web.browser import Form, administrator

pytestmark = pytest.mark.exhaustive

ZONE = "example.com"
WILDCARD = "*.apps.example.com"
INTERNAL = "wiki.example.com"
LATE = "late.example.com"


@asynccontextmanager
async def open_host(*, has_dns_credentials=False, is_public_ca=True, **options):
    """Yield the host `web`, which has the permission, and answers only for SHOP."""
    ca = MemoryCa()
    if is_public_ca:
        ca.said = replace(ca.said, caa_identities=("ca.test",))
    async with open_sync_api("apps.example.com", ca=ca, **options) as api:
        api.services.dns_solvers.lookup.records_of[f"{INTERNAL} A"] = ["10.0.0.1"]
        host = await enroll(api, "web", SHOP)
        if has_dns_credentials:
            api.services.dns_solvers.lookup.zones = [ZONE]
            await save_credentials(api.harness, "key")
        yield host


async def enroll(api, name, *names, **options):
    host = await SyncingHost.enroll(api, name, *names, **options)
    await host.report()
    return host


async def update(host, expect=204, **body):
    path = f"/api/v1/hosts/alice/{host.name}/sync-permission"
    return await read_json(await host.api.client.put(path, json=body, headers=ADMIN), expect)


async def order(host, *names, changed_uid=""):
    """Order with the permission, without the examination or the verification with which an agent starts."""
    sync = await host.submit(propose(*names, changed_uid=changed_uid))
    result = (await sync.order(names[0]))[names[0]]
    await sync.send("token")
    await sync.report("migrated" if result["order"] == "issued" else "not_migrated", names[0])
    return result["error"]


async def examine(host, *names, **fields):
    return (await host.examine(propose(*names, **fields)))["certificates"][names[0]]


async def verify(host, name, responders, *, reaches_server=()):
    """Return a name's status and grant. Each probe gets the next of the given results, and then the last one."""
    answers = list(responders)
    verdicts = list(reaches_server)

    async def probe_host(_name, _address, _challenge):
        return ChallengeAnswer(answers.pop(0) if answers[1:] else answers[0], "answered")

    async def probe_responder(_name, _addresses, _targets):
        return ReachabilityResult(verdicts.pop(0) if verdicts[1:] else verdicts[0], "answered")

    force_setattr(host.api.harness.base.context, "probe_name_challenge", probe_host)
    force_setattr(host.api.harness.base.context, "probe_http01", probe_responder)
    token = (await host.post("/sync/challenge"))["token"]
    result = (await host.post("/sync/verification", token=token, names=[name]))["names"][name]
    return result["status"], result["grant"]


async def test_granted_wildcard_is_ordered_changed_and_removed_with_dns_01():
    async with open_host(has_dns_credentials=True) as host:
        assert "without a grant" in await order(host, WILDCARD)
        await update(host, grant_names=[WILDCARD, LATE])
        examined = await examine(host, WILDCARD)
        assert (examined["confirmation_reason"], examined["refusal"], examined["needs_route"]) == ("", "", False)
        assert await order(host, WILDCARD) == ""
        uid = host.uid(WILDCARD)
        assert await order(host, WILDCARD, LATE, changed_uid=uid) == ""
        assert (host.certificates[WILDCARD].dns_challenge, host.list_names()[0]) == (AUTO, [WILDCARD, LATE])

        host.answered_names.add(BLOG)
        await host.verify(BLOG)
        assert "DNS-01 needs a grant for each name" in await order(host, WILDCARD, BLOG, changed_uid=uid)
        await host.submit(removed=[uid])
        assert list_domains(host.api) == [SHOP]


async def test_granted_wildcard_without_dns_credentials_names_the_fix():
    async with open_host() as host:
        await update(host, grant_names=[WILDCARD])
        assert "acme-manager dns create" in (await examine(host, WILDCARD))["refusal"]


async def test_verified_name_keeps_http_01_and_an_ungranted_name_never_gets_dns_01():
    async with open_host(has_dns_credentials=True) as host:
        await update(host, grant_names=[BLOG, WWW])
        host.answered_names |= {BLOG, NEWS}
        await host.verify(BLOG, NEWS)
        assert (await order(host, BLOG), await order(host, NEWS, WWW)) == ("", "")
        assert [host.certificates[name].dns_challenge for name in (BLOG, NEWS)] == ["", ""]


@pytest.mark.parametrize(
    ("name", "responders", "reaches_server", "expected"),
    [
        (BLOG, [Responder.CLOSED], [], ("unreachable", "granted")),
        (INTERNAL, [], [], ("missing", "granted")),
        (BLOG, [Responder.OTHER], [True], ("elsewhere", "granted")),
        (BLOG, [Responder.HOST, Responder.OTHER], [True], ("shared", "granted")),
        (BLOG, [Responder.HOST, Responder.OTHER], [True, True, False, True], ("shared", "only_dns")),
        (BLOG, [Responder.OTHER], [False], ("elsewhere", "only_dns")),
        (BLOG, [Responder.UNKNOWN], [False], ("unreachable", "only_dns")),
        (LATE, [], [], ("missing", "only_dns")),
        (NEWS, [], [], ("unreachable", "only_dns")),
    ],
    ids=["NAT", "split DNS", "standby", "pair", "half a pair", "old provider", "error page", "late", "failed lookup"],
)
async def test_granted_name_waits_for_http_01_only_if_the_ca_would_fail(name, responders, reaches_server, expected):
    async with open_host() as host:
        await update(host, grant_names=[name])
        host.api.services.dns_solvers.lookup.failing.add(NEWS)
        assert await verify(host, name, responders, reaches_server=reaches_server) == expected


@pytest.mark.parametrize(("is_public_ca", "permitted"), [(True, [LATE]), (False, [LATE, BLOG])])
async def test_internal_site_needs_an_exact_grant_or_a_ca_that_publishes_nothing(is_public_ca, permitted):
    async with open_host(is_public_ca=is_public_ca) as host:
        await update(host, grant_names=[LATE], grant_zones=[ZONE])
        examination = await host.examine(propose(LATE, BLOG), is_automatic=True)
        assert sorted(examination["certificates"][LATE]["permitted_internal_names"]) == sorted(permitted)


async def test_granted_name_that_is_missing_from_dns_causes_no_order():
    async with open_host() as host:
        await update(host, grant_names=[LATE])
        assert "neither an A nor an AAAA record" in await order(host, LATE)


async def test_each_host_of_a_pair_gets_and_changes_its_own_certificate_and_key():
    async with open_host() as first:
        second = await enroll(first.api, "web-2", NEWS)
        for host in (first, second):
            await update(host, grant_names=[BLOG, WWW])
            assert (await examine(host, BLOG))["confirmation_reason"] == ""
            assert await order(host, BLOG) == ""
            await host.report()
        for host in (first, second):
            assert await order(host, BLOG, WWW, changed_uid=host.uid(BLOG)) == ""
            assert [BLOG, WWW] in host.list_names()
            assert host.certificates[BLOG].key_token == host.token.id
        assert first.certificates[BLOG].csr != second.certificates[BLOG].csr


async def test_grant_gives_no_existing_key():
    async with open_host() as host:
        await host.api.harness.certificates.request(ALICE, certificate_params(domain=BLOG))
        existing = host.api.harness.state.certificates.get(f"alice/test/{BLOG}")
        await update(host, grant_names=[BLOG])
        assert await order(host, BLOG) == ""
        assert not host.token.read_access.covers(existing)
        assert host.certificates[BLOG].key_token == host.token.id


async def test_zone_covers_no_internal_name_at_a_public_ca_until_it_is_always_allowed():
    async with open_host(has_dns_credentials=True) as host, audited(host.api):
        await update(host, grant_zones=[ZONE])
        host.api.services.dns_solvers.lookup.failing.add(NEWS)
        for name in (INTERNAL, LATE, NEWS, f"*.{INTERNAL}", f"not{ZONE}"):
            assert await order(host, name), name
        assert await verify(host, INTERNAL, []) == ("missing", "needs_public_address")
        assert (await order(host, BLOG), await order(host, WILDCARD)) == ("", "")
        assert list_domains(host.api) == [WILDCARD, BLOG, SHOP]

        proposal = await host.submit(propose(INTERNAL), uses_permission=False)
        await proposal.decide("confirm", keys=[INTERNAL], always_allow=True)
        assert (host.token.sync_permission.names, host.token.sync_permission.zones) == ((INTERNAL,), (ZONE,))
        assert await order(host, INTERNAL) == ""
        details = {entry["action"]: entry["detail"] for entry in await entries(host.api) if entry.get("detail")}
        assert f"granted zones: +{ZONE}" in details["host.update"]
        assert f"granted names: {INTERNAL}" in details["host.confirm"]


@pytest.mark.parametrize("has_public_fallback", [False, True])
async def test_zone_covers_internal_names_only_if_no_ca_can_publish_them(has_public_fallback):
    fallback = MemoryCa()
    if has_public_fallback:
        fallback.said = replace(fallback.said, caa_identities=("ca.test",))
    async with open_host(is_public_ca=False, fallback={"second": fallback}) as host:
        await update(host, grant_zones=[ZONE])
        assert bool(await order(host, INTERNAL)) == has_public_fallback


async def test_zone_covers_no_name_that_another_host_has():
    generator = random.Random(3)
    names = [f"{label}.{domain}" for label in "abc*" for domain in ("x.example.com", "y.example.com", "z.example.com")]
    async with open_host(is_public_ca=False) as host:
        await update(host, grant_zones=[ZONE])
        other = await enroll(host.api, "other", NEWS, owner="bob")
        rules = host.api.services.features.migrations.sync_rules
        for _ in range(30):
            served = generator.sample(names, generator.randint(0, 3))
            sites = [{"web_server": "nginx", "names": [name], "status": "new"} for name in served]
            await other.post("/certificate/report", 204, host=other.name, sites=sites)

            coverages = await rules.name_grants.decide(host.token, [*names, NEWS, SHOP, f"admin@a.{ZONE}"])

            expected = {SHOP}
            for name in names:
                rivals = [rival for rival in served if rival[1:] == name[1:]]
                if not any(rival == name or "*" in (rival[0], name[0]) for rival in rivals):
                    expected.add(name)
            assert {name for name, coverage in coverages.items() if coverage.is_covered} == expected, served
        assert "not recently verified" in await order(host, NEWS)


async def test_grant_alone_allows_no_other_name_and_ends_with_its_last_name():
    async with open_host() as host:
        await update(host, allow_sync=False)
        await update(host, grant_names=[BLOG.upper()])
        host.answered_names.add(NEWS)
        assert await verify(host, NEWS, [Responder.HOST]) == ("not_checked", "none")
        assert "is not granted" in await order(host, NEWS)
        assert await order(host, BLOG) == ""
        await update(host, withdraw_names=[BLOG])
        assert host.token.sync_permission is None


async def test_withdrawal_stops_a_submitted_order():
    async with open_host() as host:
        await update(host, grant_names=[BLOG], grant_zones=["shop.example.com"])
        sync = await host.submit(propose(BLOG), propose(WWW))
        await update(host, withdraw_names=[BLOG])
        assert [result["order"] for result in (await sync.order(BLOG, WWW)).values()] == ["failed", "issued"]


async def test_grants_are_kept_suspended_and_ended_with_the_permission():
    async with open_host() as host:
        await update(host, grant_names=[BLOG])
        await update(host, allow_sync=True)
        _, host.bearer = await host.api.harness.tokens.rotate_secret(host.token.id, origin=host.token.origin)
        assert (await examine(host, BLOG))["confirmation_reason"] == ""
        assert host.token.sync_permission.names == (BLOG,)

        await host.post("/certificate/report", 204, host="clone")
        assert "several hosts share" in (await examine(host, BLOG))["confirmation_reason"]
        assert "not granted" in (await update(host, 409, grant_names=[WWW]))["detail"]
        await update(host, allow_sync=False)
        assert host.token.sync_permission is None


async def test_exact_names_do_not_follow_the_permission_to_a_ca_that_could_publish_them():
    async with open_host(fallback={"second": MemoryCa()}) as host:
        await update(host, grant_names=[INTERNAL])
        assert "could publish" in (await update(host, 409, allow_sync=True, issuer="second"))["detail"]
        assert "one issuer" in (await update(host, 409, grant_names=[BLOG], issuer="second"))["detail"]
        await update(host, allow_sync=True, issuer="second", withdraw_names=[INTERNAL])


async def test_issuer_with_only_dns_01_can_be_granted():
    async with open_host() as host:
        issuers = host.api.services.settings.issuers
        configure_issuers(host.api, {**issuers, "bare": attrs.evolve(issuers["bare"], dns_challenge="rfc2136")})
        await update(host, allow_sync=False)
        await update(host, 400, allow_sync=True, issuer="bare")
        await update(host, grant_names=[BLOG], issuer="bare")
        examined = await examine(host, BLOG)
        assert (examined["confirmation_reason"], examined["needs_route"]) == ("", False)


async def test_private_ca_issues_the_internal_names_of_a_zone_without_a_challenge(monkeypatch):
    async with open_host() as host:
        monkeypatch.setattr(type(host.api.services.issuers), "is_private_ca", lambda _, name: name == "bare")
        await update(host, allow_sync=False)
        await update(host, grant_zones=[ZONE], issuer="bare")
        assert (await host.examine(propose("www.example.org")))["issuer"] == "test"
        assert not (await examine(host, INTERNAL))["needs_route"]
        assert await order(host, INTERNAL) == ""
        assert await order(host, INTERNAL, LATE, changed_uid=host.uid(INTERNAL)) == ""
        certificate = host.certificates[INTERNAL]
        assert (certificate.issuer, certificate.dns_challenge, certificate.http_challenge) == ("bare", "", "")
        assert await order(host, "wiki.example.org")


async def test_invalid_grants_change_nothing():
    async with open_host() as host:
        before = host.token.sync_permission
        for body, message in (
            ({"grant_zones": ["co.uk"]}, "public suffix"),
            ({"grant_zones": ["github.io"]}, "public suffix"),
            ({"grant_names": ["*.co.uk"]}, "public suffix"),
            ({"grant_zones": [WILDCARD]}, "is no zone"),
            ({"grant_zones": [""]}, "grant_zones"),
            ({"grant_names": ["192.0.2.1"]}, "only DNS names"),
            ({"grant_names": [BLOG], "allow_sync": False}, "withdraws all grants"),
            ({"grant_names": [BLOG], "withdraw_names": [BLOG]}, "both"),
            ({"withdraw_zones": [ZONE]}, "no granted zone"),
            ({"grant_names": [BLOG] * (MAX_GRANTS_PER_HOST + 1)}, "at most"),
        ):
            assert message in (await update(host, 400, **body))["detail"]
        assert host.token.sync_permission == before

        await update(host, grant_names=[f"n{number}.{ZONE}" for number in range(MAX_GRANTS_PER_HOST)])
        assert "at most" in (await update(host, 409, grant_zones=[ZONE]))["detail"]


async def test_member_grants_within_the_limits_of_the_team_and_the_grants_end_with_the_team():
    async with open_team() as (site, migrated):
        host = SyncingHost(site.api, "web-7", migrated.bearer)
        ann = site.browsers["ann"]
        protected = PROTECTED_CERTIFICATE["domain"]
        site.api.services.dns_solvers.lookup.records_of[f"{protected} A"] = ["192.0.2.1"]
        form = (await ann.get(f"host?owner={TEAM}&host=web-7")).form("host-grants")
        await ann.submit(form, grant_names=protected, grant_zones=ZONE)
        assert "protected" in await order(host, protected)
        await site.administer("PUT", f"/team/{TEAM}", {"groups": [GROUP], "names": [SHOP]})
        assert "allowed names" in await order(host, BLOG)

        await site.administer("PUT", f"/hosts/{TEAM}/web-7/sync-permission", {"grant_names": [SHOP]})
        await site.administer("DELETE", f"/team/{TEAM}?revoke_tokens=false")
        with pytest.raises(AccessDenied, match="deleted team"):
            get_acting_token(site.api, host.bearer)
        await site.administer("PUT", f"/hosts/{TEAM}/web-7/sync-permission", {"allow_sync": True})
        assert host.token.sync_permission.grants == ()


async def test_always_allow_of_an_install_command_grants_only_the_selected_names():
    async with open_sync_api() as api:
        host = await MigratingHost.create(api.client)
        await host.submit(propose(SHOP, WWW), propose(BLOG))
        confirmed = await host.decide("confirm", keys=[SHOP], drop_names=[WWW], always_allow=True)
        await host.order(SHOP)
        await host.fetch_token()
        permission = get_permission(api, host.bearer)
        assert (permission.names, permission.only_grants, confirmed["allow_sync"]) == ((SHOP,), True, False)


async def test_new_install_command_keeps_the_grants():
    async with open_host() as host:
        await update(host, grant_names=[WWW])
        again = await MigratingHost.create(host.api.client, names=[BLOG], allow_sync=True)
        again.name = host.name
        again.bearer = host.bearer
        await migrate(again, BLOG)
        assert host.token.sync_permission.names == (WWW,)


async def test_web_ui_grants_lists_and_withdraws():
    async with open_host() as host:
        admin = await administrator(host.api)
        proposal = await host.submit(propose(BLOG), uses_permission=False)
        form = (await admin.get(f"host-migration?id={proposal.id}")).form("host-migration")
        await admin.submit(form, always_allow="on")
        page = await admin.get("host?owner=alice&host=web")
        assert BLOG in page.id("grants").text
        await admin.submit(Form.read(page.id("grants").one("form")))
        assert host.token.sync_permission.names == ()

        form = (await admin.get("host?owner=alice&host=web")).form("host-grants")
        refused = await admin.submit(form, grant_names=f"{WILDCARD} {WWW}", grant_zones="co.uk")
        assert "co.uk is a public suffix" in refused.text
        await admin.submit(refused.form("host-grants"), grant_zones=ZONE)
        assert host.token.sync_permission.grants == (WILDCARD, WWW, ZONE)

        card = (await admin.follow(await admin.submit(form, grant_names="bücher.example.com"))).id("sync-permission")
        assert "open" in card.attributes
        assert "the names and zones below. Granted by" in card.text
        assert "bücher.example.com Exact name (xn--bcher-kva.example.com)" in card.text


async def test_cli_grants_shows_and_withdraws():
    async with open_host() as host, serving(host.api.client.app) as server:
        site = small_site.Site(host.api, server.url)
        await site.run(f"host update web --grant-name {WWW},{NEWS} --grant-zone {ZONE}")
        await site.run(f"host update web --withdraw-name {NEWS}")
        await host.submit(propose(BLOG), uses_permission=False)
        await site.run("host confirm web --always-allow --yes --no-wait")
        shown = " ".join((await site.run("host show web")).split())
        assert f"Granted names: {BLOG}, {WWW} Granted zones: {ZONE}" in shown
