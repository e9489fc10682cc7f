"""What health and previews predict about renewals, compared with real orders."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager
from types import SimpleNamespace

import attrs
import pytest
import trio.testing

from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.common.errors import AccountRefused, AcmeManagerError, DnsFailed
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.alerts.runbook import build_runbook_link
from acme_manager.domain.certificates.certificate import CertificateId
from tests.fakes.dns import MemoryLookup
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.issuers.issuer_settings import CA, DNS, FIELDS, SECRET, WRONG_SECRET, send, use_memory_dns
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.issuer_settings.forms import SECRET_INPUT, fill_in

pytestmark = pytest.mark.exhaustive

ZONES = ["example.com", "example.org", "example.net"]
DELEGATION = "_acme-challenge.delegated.test CNAME"


@asynccontextmanager
async def open_api_with_dns():
    """Open a node with the real selection of DNS credentials, the issuer `ca`, and credentials for all zones."""
    lookup = MemoryLookup({DELEGATION: ["delegated.example.net"]}, ZONES)
    async with open_api(lookup=lookup) as api:
        deps = api.harness.base
        use_memory_dns(deps)
        await send(api, "PUT /dns/credentials/zone", 201, DNS | {"zones": ZONES})
        await send(api, "PUT /issuers/ca", 201, CA)
        async with run_in_background(deps.renewability.run_forever):
            yield api


async def request_wildcard(api, domain="example.com"):
    await api.harness.certificates.request(ALICE, certificate_params(issuer="ca", domain=f"*.{domain}", name="web"))


async def list_reported_keys(api):
    catalogue = api.services.monitoring.catalogue.certificates
    await send(api, "GET /alerts", 200)
    await trio.testing.wait_all_tasks_blocked()  # for the lookups of CNAME records
    entries = [await catalogue.get_entry(certificate.id) for certificate in api.harness.state.certificates.records()]
    codes = {"unrenewable", "no_issuer"}
    return {entry.key for entry in entries if any(reason.code in codes for reason in entry.health.reasons)}


async def list_keys_that_fail_to_renew(api):
    failed = set()
    for certificate in api.harness.state.certificates.records():
        try:
            await api.harness.certificates.renew(certificate.id, "test", quiet=True)
        except AcmeManagerError:
            failed.add(certificate.key)
    return failed


def choose_change(rng):
    """Return the method, path and body of a change, and the request for its preview."""
    name = rng.choice(["zone", "second"])
    scope = {"zones": rng.sample(ZONES, rng.randint(1, 3)), "owners": rng.choice([[], [], ["alice"], ["b*"]])}
    challenge = rng.choice([{}, {"http_challenge": "builtin"}, {"dns_challenge": "auto"}, {"dns_challenge": name}])
    changes = [
        ("PUT", f"dns/credentials/{name}", DNS | scope, {"dns_credentials_updates": [scope | {"id": name}]}),
        ("PUT", "issuers/ca", CA | challenge, {"issuer_updates": [CA | challenge | {"id": "ca"}]}),
        ("DELETE", f"dns/credentials/{name}?force=true", None, {"dns_credentials": [name]}),
        ("DELETE", "issuers/ca?force=true", None, {"issuers": ["ca"]}),
    ]
    return rng.choices(changes, weights=[8, 6, 2, 1])[0]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
async def test_health_and_previews_agree_with_real_renewals(seed):
    rng = random.Random(seed)
    async with open_api_with_dns() as api:
        for number, challenge in enumerate(["", "", "", "", "auto", "zone", "rfc2136"]):
            names = rng.sample(["*.example.com", "a.example.com", "example.org", "*.delegated.test"], rng.randint(1, 2))
            params = certificate_params(
                issuer="ca", name=f"web{number}", domain=names[0], san="".join(names[1:]), dns_challenge=challenge
            )
            await api.harness.certificates.request(attrs.evolve(ALICE, username=rng.choice(["alice", "bob"])), params)
        failing = set()
        for _ in range(20):
            method, path, body, objects = choose_change(rng)
            preview = {"action": "update" if body else "delete", **objects}
            (impact,) = (await send(api, "POST /impact", 200, preview))["impacts"]
            response = await api.client.open(f"/api/v1/{path}", method=method, headers=ADMIN, json=body)
            assert response.status_code < 500
            reported = await list_reported_keys(api)
            previously_failing = failing
            failing = await list_keys_that_fail_to_renew(api)
            assert reported == failing, preview
            if response.status_code < 400 and "issuers" not in objects:
                assert ("will fail" in str(impact["warnings"])) == bool(failing - previously_failing), preview


@pytest.mark.parametrize(
    ("path", "change", "runbook_key", "cause", "button"),
    [
        ("dns/credentials/zone", {"owners": ["bob"]}, "unrenewable credentials", "reserved", "Edit DNS credentials"),
        ("issuers/ca", {"http_challenge": "builtin"}, "unrenewable challenge", "requires dns-01", "Edit certificate"),
        (
            "issuers/ca",
            {"ca_dir_url": KNOWN_CAS["letsencrypt"].ca_dir_url, "max_days": 30},  # the fake CA answers for every URL
            "unrenewable at issuer",
            "set a lifetime",
            "View issuers",
        ),
    ],
)
async def test_alert_names_the_cause_and_ends_when_the_change_is_undone(path, change, runbook_key, cause, button):
    original = CA if path == "issuers/ca" else DNS | {"owners": []}
    async with open_api_with_dns() as api:
        await request_wildcard(api)
        assert cause in str((await send(api, f"PUT /{path}", 200, original | change))["impact"]["warnings"])
        entry = await api.services.monitoring.catalogue.certificates.get_entry(CertificateId.from_key("alice/web"))
        assert (entry.health.level, entry.condition.runbook_key) == ("at_risk", runbook_key)
        admin = await administrator(api)
        assert button in (await admin.get("./")).text
        assert cause in (await admin.get("certificate?owner=alice&name=web")).text
        assert cause in str(await send(api, "GET /alerts", 200))
        await send(api, f"PUT /{path}", 200, original)
        assert cause not in str(await send(api, "GET /alerts", 200))


async def test_delegation_is_reported_only_once_dns_shows_that_it_is_gone(autojump_clock):
    async with open_api_with_dns() as api:
        lookup = api.harness.base.solvers.lookup
        await request_wildcard(api, "delegated.test")
        lookup.failing.add("_acme-challenge.delegated.test")
        target = lookup.records_of.pop(DELEGATION)
        assert not await list_reported_keys(api)
        lookup.failing.clear()
        await trio.sleep(601)
        assert "can't be renewed" in str(await send(api, "GET /alerts", 200))
        lookup.records_of[DELEGATION] = target
        assert not await list_keys_that_fail_to_renew(api)
        assert not await list_reported_keys(api)


@pytest.mark.parametrize("is_prevalidated", [True, False])
async def test_domains_that_the_ca_has_validated_in_advance_need_no_credentials(is_prevalidated):
    async def list_no_challenges(*_arguments):
        return []

    async with open_api_with_dns() as api:
        await send(api, "PUT /issuers/ca", 200, CA | {"kid": "1", "hmac": SECRET})
        if is_prevalidated:
            api.harness.ca.get_pending_challenges = list_no_challenges
        await request_wildcard(api)
        await send(api, "DELETE /dns/credentials/zone?force=true", 204)
        assert bool(await list_reported_keys(api)) is not is_prevalidated


async def test_wildcard_without_usable_credentials_is_the_callers_error():
    async with open_api_with_dns() as api:
        await send(api, "PUT /dns/credentials/zone", 200, DNS | {"owners": ["bob"]})
        for challenge in ("", "zone"):
            body = {"issuer": "ca", "domain": "*.example.com", "dns_challenge": challenge}
            problem = await send(api, "POST /certificate?owner=alice", 400, body)
            assert "reserved" in problem
            assert "CNAME" not in problem
            assert "bob" not in problem


async def test_earlier_versions_need_their_issuer():
    async with open_api_with_dns() as api:
        await api.harness.certificates.request(ALICE, certificate_params(issuer="ca", name="web"))
        await api.harness.certificates.update(ALICE, certificate_params(issuer="test", name="web"))
        (impact,) = (await send(api, "POST /impact", 200, {"action": "delete", "issuers": ["ca"]}))["impacts"]
        assert "alice/web" in impact["warnings"][0]
        await send(api, "DELETE /issuers/ca", 204)
        revoke = "POST /certificate/revoke-earlier?owner=alice"
        assert "still valid" in await send(api, revoke, 409, {"name": "web"})
        await send(api, "PUT /issuers/ca", 201, CA)
        await send(api, revoke, 204, {"name": "web"})
        assert len(api.harness.ca.revoked) == 1


async def test_issuer_form_saves_a_harmful_change_only_after_its_impact_was_shown():
    async with open_api_with_dns() as api:
        await request_wildcard(api)
        admin = await administrator(api)
        refused = await fill_in(admin, "issuer-edit?edited=ca", challenge="http:builtin")
        assert "alice/web" in refused.id("impact").text
        assert not await list_reported_keys(api)
        assert "renewals are at risk" in (await admin.submit(refused.form("issuer-edit"))).said


async def test_wrong_dns_secret_replaces_a_working_secret_only_on_request():
    async with open_api_with_dns() as api:
        await request_wildcard(api)
        rotated = DNS | {"fields": FIELDS | {"RFC2136_TSIG_SECRET": SECRET * 2}}
        assert (await send(api, "PUT /dns/credentials/zone?keep_working=true", 200, rotated))["test"]["ok"]
        admin = await administrator(api)
        refused = await fill_in(admin, "dns-credentials-edit?edited=zone", **{SECRET_INPUT: WRONG_SECRET})
        assert "the secret is wrong" in refused.said
        assert not await list_keys_that_fail_to_renew(api)
        await admin.submit(refused.form("dns-credentials-edit"), save_anyway="on", **{SECRET_INPUT: WRONG_SECRET})
        assert await list_keys_that_fail_to_renew(api)


async def test_wrong_eab_credentials_do_not_replace_working_credentials():
    async def refuse_account(_deadline):
        raise AccountRefused("unknown key ID")

    async with open_api_with_dns() as api:
        await send(api, "PUT /issuers/ca", 200, CA | {"kid": "1", "hmac": SECRET})
        api.harness.ca.check_account = refuse_account
        wrong = CA | {"kid": "2", "hmac": WRONG_SECRET}
        assert "unknown key ID" in await send(api, "PUT /issuers/ca?keep_working=true", 409, wrong)
        assert api.services.settings.issuers["ca"].hmac == SECRET
        await send(api, "PUT /issuers/ca", 200, wrong)


async def test_restricted_token_learns_why_it_cannot_manage_silences():
    async with open_api() as api:
        token = {"username": "alice", "scope": ["read", "update"], "domains": ["*.example.com"]}
        headers = {"Authorization": f"Bearer {(await send(api, 'POST /token', 201, token))['token']}"}
        response = await api.client.delete("/api/v1/silences/any", headers=headers)
        assert "use an unrestricted token" in await response.get_data(as_text=True)


@pytest.mark.parametrize("source", ["test", "order"])
async def test_failed_dns_credentials_put_the_certificates_of_their_zone_at_risk(source, monkeypatch):
    monkeypatch.setattr("acme_manager.domain.alerts.forecast.FORECAST_HORIZON_SECONDS", 400 * 86400)

    async def list_blocked_names():
        page = await send(api, "GET /certificates?reason=renewal_blocked", 200)
        return [certificate["name"] for certificate in page]

    async with open_api_with_dns() as api:
        await request_wildcard(api)
        await api.harness.certificates.request(ALICE, certificate_params(issuer="ca", domain="*.example.org"))
        statuses = api.services.issuer_settings.dns_status
        credentials = api.services.settings.config.dns_credentials
        record = SimpleNamespace(credentials="zone", domain="www.example.com")
        statuses.record_order(credentials, record, DnsFailed("timeout", cause="propagation"))
        assert await list_blocked_names() == []
        if source == "test":
            statuses.record_test(credentials["zone"], "example.com", "bad key")
        else:
            statuses.record_order(credentials, record, DnsFailed("bad key", cause="credentials"))
        statuses.record_order(credentials, record, DnsFailed("timeout", cause="unavailable"))
        assert await list_blocked_names() == ["web"]
        assert build_runbook_link("failed DNS credentials") in str(await send(api, "GET /alerts", 200))
        statuses.record_test(credentials["zone"], "example.com", "")
        assert await list_blocked_names() == []


async def test_preview_names_the_certificates_that_a_new_directory_will_renew():
    async with open_api_with_dns() as api:
        update = {"action": "update", "issuer_updates": [CA | {"id": "ca", "ca_dir_url": "https://other.test/dir"}]}
        assert "must trust" not in str(await send(api, "POST /impact", 200, update))
        await request_wildcard(api)
        assert "trust that CA: alice/web" in str(await send(api, "POST /impact", 200, update))


async def test_new_issuer_names_the_certificates_that_it_takes_over():
    async with open_api_with_dns() as api:
        await request_wildcard(api)
        await send(api, "DELETE /issuers/ca?force=true", 204)
        plan = await send(api, "POST /declarations/check", 200, {"issuers": [CA | {"name": "ca"}, CA | {"name": "b"}]})
        assert ["alice/web" in str(result) for result in plan["issuers"]] == [True, False]
        assert not (await send(api, "PUT /issuers/other", 201, CA)).get("warning")
        assert "alice/web" in (await send(api, "PUT /issuers/ca", 201, CA))["warning"]
