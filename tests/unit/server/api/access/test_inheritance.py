"""What a team, an issuer or DNS credentials get from a deleted object with the same name."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest

from acme_manager.common.config.stored_issuer import IssuerParams, build_issuer_config
from acme_manager.domain.access.token import Scope
from acme_manager.domain.imports.requests import CsrParams
from acme_manager.domain.refs import ObjectKind
from tests.unit.admin_cli.cli import open_cli
from tests.unit.server.api.audit.helpers import open_audited
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.issuers.issuer_settings import CA, DNS, send
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, FixedClock, certificate_params
from tests.unit.server.web.browser import administrator

SAME_CA = CA | {"restricted": True}
OTHER_CA = SAME_CA | {"ca_dir_url": "https://other.test/dir"}
TOKEN = {"username": "shop", "token_name": "ci", "scope": ["create", "update"], "issuers": ["ca"]}


async def request_with_new_key(api, token, method, domain):
    body = {"issuer": "ca", "domain": domain, "csr": csr_for(domain)}
    headers = {"Authorization": f"Bearer {token['token']}"}
    return (await api.client.open("/api/v1/certificate", method=method, json=body, headers=headers)).status_code


def set_issuer_in_file(api, params):
    settings = api.services.settings
    issuers = {name: issuer for name, issuer in settings.issuers.items() if name != "ca"}
    if params:
        issuers["ca"] = attrs.evolve(build_issuer_config("ca", IssuerParams(**params)), is_stored=False)
    settings.apply_config(attrs.evolve(settings.config, issuers=issuers))


@pytest.mark.exhaustive
@pytest.mark.parametrize(("successor", "new_key_status"), [(SAME_CA, 200), (OTHER_CA, 403)])
async def test_recreated_issuer_names_the_grants_and_inherits_them_on_request(successor, new_key_status):
    async with open_api() as api:
        await send(api, "PUT /issuers/ca", 201, SAME_CA)
        token = await send(api, "POST /token", 201, TOKEN)
        assert await request_with_new_key(api, token, "POST", "old.example.com") == 201
        await send(api, "DELETE /issuers/ca?force=true", 204)
        plan = await send(api, "POST /declarations/check", 200, {"issuers": [successor | {"name": "ca"}]})
        assert "tokens: shop/ci" in " ".join(plan["issuers"][0]["warnings"])
        assert "tokens: shop/ci" in (await send(api, "PUT /issuers/ca", 201, successor))["warning"]
        assert await request_with_new_key(api, token, "POST", "new.example.com") == 403
        assert await request_with_new_key(api, token, "PUT", "old.example.com") == new_key_status

        admin = await administrator(api)
        page = await admin.get("issuer?name=ca")
        assert "tokens: shop/ci" in page.text
        await admin.submit(page.form("issuer-inherit"))
        assert await request_with_new_key(api, token, "POST", "new.example.com") == 201
        assert not (await send(api, "GET /issuers/ca", 200))["warning"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("successor", [SAME_CA, OTHER_CA])
@pytest.mark.parametrize(("source", "target"), [("file", "file"), ("file", "storage"), ("storage", "file")])
async def test_issuer_that_involves_the_file_keeps_its_grants_only_with_the_same_ca(source, target, successor):
    async with open_api() as api:
        identities = api.services.access.identities

        async def add_issuer(place, params):
            if place == "file":
                set_issuer_in_file(api, params)
            else:
                await send(api, "PUT /issuers/ca", 201, params)

        await add_issuer(source, SAME_CA)
        await identities.record_config()
        token = api.services.access.tokens.get_token((await send(api, "POST /token", 201, TOKEN))["id"])
        if source == "file":
            set_issuer_in_file(api, None)
        else:
            await send(api, "DELETE /issuers/ca", 204)
        await identities.record_config()
        await add_issuer(target, successor)
        ref = identities.get_ref(ObjectKind.ISSUER, "ca")
        for _ in ("before the leader has recorded the change", "afterwards"):
            assert api.services.certificates.authorization.may_use_issuer(token, "ca") == (successor is SAME_CA)
            assert identities.get_ref(ObjectKind.ISSUER, "ca") == ref
            await identities.record_config()


async def test_other_spelling_of_an_issuer_inherits_no_grant():
    async with open_api() as api:
        await send(api, "PUT /issuers/CA", 201, SAME_CA)
        token = await send(api, "POST /token", 201, TOKEN | {"issuers": ["CA"]})
        await send(api, "DELETE /issuers/CA", 204)
        await send(api, "PUT /issuers/ca", 201, SAME_CA)
        assert await request_with_new_key(api, token, "POST", "new.example.com") == 403


@pytest.mark.exhaustive
async def test_keys_of_a_deleted_team_go_to_other_groups_only_after_a_confirmation():
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        for _ in ("the first team", "a successor with the same groups"):
            await send(api, "PUT /team/alice", 204, {"groups": ["old"]})
            await send(api, "DELETE /team/alice", 204)
        assert "certificates (1)" in await send(api, "PUT /team/alice", 409, {"groups": ["new"]})
        plan = await send(api, "POST /declarations/check", 200, {"teams": [{"owner": "alice", "groups": ["new"]}]})
        assert "certificates (1)" in plan["teams"][0]["errors"][0]["detail"]

        admin = await administrator(api)
        refusal = await admin.submit((await admin.get("team")).form("team"), owner="alice", groups="new")
        assert "certificates (1)" in refusal.text
        await admin.submit(refusal.form("team"), inherit="on")
        assert (await send(api, "GET /team/alice", 200))["groups"] == ["new"]


async def test_silence_ends_when_its_dns_credentials_get_a_successor():
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/zone", 201, DNS)
        credentials = api.services.settings.config.dns_credentials["zone"]
        api.services.issuer_settings.dns_status.record_test(credentials, "example.com", "refused")
        [alert] = [alert for alert in await send(api, "GET /alerts", 200) if "zone" in alert["title"]]
        await send(api, f"POST /alerts/{alert['id']}/silence", 201, {"duration": "1d", "reason": "known"})
        await send(api, "PUT /dns/credentials/zone", 200, DNS | {"owners": ["shop"]})
        assert await send(api, "GET /silences", 200)
        await send(api, "DELETE /dns/credentials/zone?force=true", 204)
        await send(api, "PUT /dns/credentials/zone", 201, DNS)
        assert not await send(api, "GET /silences", 200)


async def delete_team_of_alice(api, groups=()):
    await send(api, "PUT /team/alice", 204, {"groups": groups})
    await send(api, "DELETE /team/alice?revoke_tokens=true", 204)


async def test_reserved_dns_credentials_and_pending_csrs_need_a_confirmation():
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/zone", 201, DNS | {"owners": ["alice"]})
        await api.services.features.imports.csrs.get_or_create(ALICE, CsrParams(name="bought", domain="example.com"))
        await delete_team_of_alice(api)
        refusal = await send(api, "PUT /team/alice", 409, {"groups": ["new"]})
        assert "pending CSRs (1), reserved DNS credentials (1)" in refusal


@pytest.mark.exhaustive
@pytest.mark.parametrize(("revoke", "status"), [("true", 204), ("false", 409)])
async def test_deleted_certificate_needs_a_confirmation_only_if_it_is_restorable(revoke, status):
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(name="www"))
        await send(api, f"DELETE /certificate/www?owner=alice&revoke={revoke}", 204)
        await delete_team_of_alice(api)
        await send(api, "PUT /team/alice", status, {"groups": ["new"]})


@pytest.mark.exhaustive
@pytest.mark.parametrize("old_groups", [[], ["old"]])
async def test_successor_without_groups_needs_the_confirmation_for_its_first_new_group(old_groups):
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        await delete_team_of_alice(api, old_groups)
        for groups in ([], old_groups, []):
            await send(api, "PUT /team/alice", 204, {"groups": groups})
        await send(api, "PUT /team/alice", 409, {"groups": ["new"]})
        plan = await send(api, "POST /declarations/check", 200, {"teams": [{"owner": "alice", "groups": ["new"]}]})
        assert "needs confirmation" in plan["teams"][0]["errors"][0]["detail"]

        admin = await administrator(api)
        await admin.submit((await admin.get("team?owner=alice")).form("team"), inherit="on")
        await send(api, "PUT /team/alice", 204, {"groups": ["new"]})


async def test_own_certificates_of_a_successor_need_no_confirmation():
    async with open_api() as api:
        await delete_team_of_alice(api)
        await send(api, "PUT /team/alice", 204, {})
        await api.harness.certificates.request(ALICE, certificate_params())
        await send(api, "PUT /team/alice", 204, {"groups": ["new"]})


@pytest.mark.exhaustive
async def test_existing_team_inherits_on_the_command_line():
    async with open_cli() as cli:
        for command in ("create games", "delete games --yes", "create games", "update games --inherit"):
            await cli.run(f"team {command}")
        assert cli.scene.services.access.identities.get(ObjectKind.TEAM, "games").inherits


@pytest.mark.exhaustive
async def test_successor_learns_who_revoked_a_certificate_only_after_a_confirmation(monkeypatch):
    async with open_audited() as api:
        await api.harness.certificates.request(ALICE, certificate_params(name="www"))
        await send(api, "DELETE /certificate/www?owner=alice&revoke=true", 204)
        await delete_team_of_alice(api)
        later = FixedClock().now() + timedelta(seconds=1)
        monkeypatch.setattr(FixedClock, "now", lambda _clock: later)
        for inherit in ("false", "true"):
            await send(api, f"PUT /team/alice?inherit={inherit}", 204, {})
            response = await api.client.get("/api/v1/certificates/deleted", headers=api.token(Scope.READ))
            [for_team] = await response.get_json()
            [for_administrator] = await send(api, "GET /certificates/deleted?owner=alice", 200)
            assert for_administrator["deleted_by"]
            assert bool(for_team["deleted_by"]) == (inherit == "true")
