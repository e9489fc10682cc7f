"""A host's permission to get certificates for the names that it answers for."""

from __future__ import annotations

import re
from unittest import mock

import attrs
import pytest

from acme_manager.admin_cli.prompts import sync_permission
from acme_manager.common.errors import AccessDenied, NameNotAllowed
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind
from tests.unit.admin_cli import small_site
from tests.unit.server.access.credential_model import GROUP, ISSUER, PROTECTED_CERTIFICATE, TEAM
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.hosts.enrollment import HOST
from tests.unit.server.api.hosts.migrating_host import (
    BLOG,
    SHOP,
    MigratingHost,
    configure_issuers,
    install,
    make_lookup,
)
from tests.unit.server.api.hosts.permitted_host import get_acting_token, get_permission, migrate, open_team, report
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

HOST_PAGE = "host?owner=alice&host=web-7"


def authorize(api, bearer, name, issuer="test"):
    caller = get_acting_token(api, bearer)
    certificate = Certificate(owner=caller.username, issuer=issuer, domain=name)
    api.services.certificates.authorization.authorize_certificate(caller, certificate)


def find_code(text):
    return re.search(r"/install/([\w-]+)", text)[1]


async def enroll_with_permission(api):
    host = await migrate(await MigratingHost.create(api.client, names=[SHOP], allow_sync=True))
    await report(api, host.bearer)
    return host


async def run_certificate_command(api, code, name="web-7", bearer=""):
    headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
    response = await api.client.post(HOST, json={"code": code, "host": name}, headers=headers)
    return (await response.get_json())["token"] or bearer


async def create_certificate_command(api, **fields):
    body = {"issuer": "test", "domain": SHOP, **fields}
    response = await api.client.post("/api/v1/enrollments?owner=alice", json=body, headers=ADMIN)
    return (await response.get_json())["enrollment_token"]


async def change_permission(api, status=204, owner="alice", **body):
    response = await api.client.put(f"/api/v1/hosts/{owner}/web-7/sync-permission", json=body, headers=ADMIN)
    assert response.status_code == status, await response.get_data()
    return await response.get_data(as_text=True)


async def test_permission_covers_one_issuer_and_leaves_the_token_unchanged():
    async with open_api(lookup=make_lookup()) as api, audited(api):
        host = await enroll_with_permission(api)
        acting = get_acting_token(api, host.bearer)
        assert (acting.username, acting.actor_label) == ("alice", "host web-7")
        assert set(acting.scope) == {Scope.CREATE, Scope.UPDATE, Scope.DELETE}
        assert not acting.write_access.own
        authorize(api, host.bearer, BLOG)
        with pytest.raises(NameNotAllowed):
            authorize(api, host.bearer, BLOG, "bare")
        body = {"issuer": "test", "domain": BLOG}
        assert (await api.client.post("/api/v1/certificate", json=body, headers=host.headers)).status_code == 403
        details = {entry["action"]: entry.get("detail") for entry in await entries(api)}
        assert all("sync issuer: test" in details[action] for action in ("host.invite", "host.join", "token.create"))


async def test_api_grants_nothing_by_default_and_the_refusal_names_the_command():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP, server_keys=True)
        await run_certificate_command(api, await create_certificate_command(api), bearer=host.bearer)
        with pytest.raises(AccessDenied, match="acme-manager host update web-7 --allow-sync"):
            get_acting_token(api, host.bearer)


async def test_second_install_command_grants_the_permission_and_a_clone_gets_none():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP, server_keys=True)
        await report(api, host.bearer)
        await run_certificate_command(api, await create_certificate_command(api, allow_sync=True), bearer=host.bearer)
        assert get_permission(api, host.bearer).issuer == "test"

        await report(api, host.bearer, "clone")
        with pytest.raises(AccessDenied, match="several hosts share the token"):
            get_acting_token(api, host.bearer)
        assert "several hosts share" in await change_permission(api, 409, allow_sync=True)
        clone = await run_certificate_command(api, await create_certificate_command(api), "clone", host.bearer)
        await report(api, clone, "clone")
        assert get_permission(api, clone) is None
        authorize(api, host.bearer, BLOG)


async def test_host_cannot_undo_a_withdrawal_by_repeating_its_request():
    async with open_api(lookup=make_lookup()) as api:
        host = await enroll_with_permission(api)
        await change_permission(api, allow_sync=False)
        await host.fetch_token()
        assert get_permission(api, host.bearer) is None


async def test_host_that_has_migrated_nothing_is_removed_and_its_retry_gets_the_permission():
    async with open_api(lookup=make_lookup()) as api:
        host = await enroll_with_permission(api)
        await host.report("not_migrated", SHOP)
        assert not api.services.access.tokens.list_tokens()
        host.bearer = ""
        await host.order(SHOP)
        await host.fetch_token()
        assert get_permission(api, host.bearer).issuer == "test"


async def test_token_that_claims_the_name_of_a_host_gets_no_permission():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP)
        await report(api, host.bearer)
        body = {"username": "alice", "scope": ["read"], "duration": "1d"}
        other = await (await api.client.post("/api/v1/token", json=body, headers=ADMIN)).get_json()
        await report(api, other["token"])
        assert "several tokens have reported as" in await change_permission(api, 409, allow_sync=True)


async def test_permission_survives_edits_and_rotation_but_no_change_of_owner():
    async with open_api(lookup=make_lookup()) as api:
        tokens = api.services.access.tokens
        token_id = tokens.authenticate((await enroll_with_permission(api)).bearer).id
        for changes, is_kept in (
            ({"purpose": "web", "keep_secret": True}, True),
            ({}, True),
            ({"username": "bob"}, False),
        ):
            if is_kept:
                await tokens.rotate_secret(token_id)
            response = await api.client.put("/api/v1/token", json={"id": token_id, **changes}, headers=ADMIN)
            assert response.status_code == 200, await response.get_data()
            assert (tokens.get_token(token_id).sync_permission is not None) == is_kept


async def test_permission_passes_to_no_successor_of_a_deleted_issuer():
    async with open_api(lookup=make_lookup()) as api:
        host = await enroll_with_permission(api)
        issuers = dict(api.services.settings.issuers)
        identities = api.services.access.identities
        await identities.record_config()
        configure_issuers(api, {"bare": issuers["bare"]})
        await identities.record_config()
        for remaining in ({}, {"test": attrs.evolve(issuers["test"], ca_dir_url="https://other.test/dir")}):
            configure_issuers(api, {"bare": issuers["bare"], **remaining})
            with pytest.raises(AccessDenied, match="the issuer 'test' was deleted"):
                get_acting_token(api, host.bearer)
        assert "Suspended" in (await (await administrator(api)).get(HOST_PAGE)).id("sync-permission").text
        await change_permission(api, allow_sync=True)
        assert get_permission(api, host.bearer).issuer_uid == identities.get(ObjectKind.ISSUER, "test").uid != ""
        authorize(api, host.bearer, BLOG)


async def test_issuer_without_the_responder_and_a_missing_choice_are_refused():
    async with open_api(lookup=make_lookup()) as api:
        await report(api, (await install(api, SHOP)).bearer)
        assert "choose one of test" in await change_permission(api, 400, allow_sync=True, issuer="bare")
        await change_permission(api, 400)
        body = {"owner": "alice", "issuer": "bare", "allow_sync": True}
        assert (await api.client.post("/api/v1/migrations", json=body, headers=ADMIN)).status_code == 400


async def test_limits_of_the_team_apply_also_if_an_administrator_has_granted_the_permission():
    async with open_team() as (site, host):
        await change_permission(site.api, owner=TEAM, allow_sync=True)
        authorize(site.api, host.bearer, BLOG)
        with pytest.raises(NameNotAllowed, match="protected"):
            authorize(site.api, host.bearer, PROTECTED_CERTIFICATE["domain"])
        for limits, reason in (({"names": [SHOP]}, "allowed names"), ({"names": [], "max_certificates": 1}, "quota")):
            await site.administer("PUT", f"/team/{TEAM}", {"groups": [GROUP], **limits})
            with pytest.raises(NameNotAllowed, match=reason):
                authorize(site.api, host.bearer, BLOG)


async def test_member_grants_no_restricted_issuer():
    async with open_team() as (site, host):
        issuers = dict(site.api.services.settings.issuers)
        configure_issuers(site.api, {**issuers, ISSUER: attrs.evolve(issuers[ISSUER], restricted=True)})
        with pytest.raises(NameNotAllowed, match="restricted"):
            authorize(site.api, host.bearer, BLOG)
        await change_permission(site.api, owner=TEAM, allow_sync=True)
        authorize(site.api, host.bearer, BLOG)


@pytest.mark.parametrize("decision", ["end", "hand_over"])
async def test_offboarding_of_the_granting_person_covers_the_token(decision):
    async with open_team() as (site, host):
        (reviewed,) = (await site.administer("GET", "/access-review?user=ann"))["tokens"]
        assert reviewed["sync_issuer"] == ISSUER
        await site.administer("POST", "/users/offboard", {"user": "ann", "in_use": decision})
        if decision == "end":
            assert site.api.services.state.tokens.get(reviewed["id"]) is None
        else:
            assert "API key" in get_permission(site.api, host.bearer).granted_by.creator
            authorize(site.api, host.bearer, BLOG)


async def test_permission_from_a_member_ends_with_the_team_even_if_the_token_stays():
    async with open_team() as (site, host):
        await site.administer("DELETE", f"/team/{TEAM}?revoke_tokens=false")
        with pytest.raises(AccessDenied, match="deleted team"):
            get_acting_token(site.api, host.bearer)
        await site.administer("PUT", f"/team/{TEAM}", {"groups": [GROUP]})
        with pytest.raises(AccessDenied, match="deleted team"):
            get_acting_token(site.api, host.bearer)


@pytest.mark.parametrize("is_checked", [True, False])
@pytest.mark.parametrize("address", ["host-add", f"certificate?owner=alice&issuer=test&domain={SHOP}&tab=installation"])
async def test_forms_for_a_certificate_offer_the_permission(address, is_checked):
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(domain=SHOP))
        admin = await administrator(api)
        form = (await admin.get(address)).form("host-add")
        page = await admin.submit(form, certificate=f"alice/test/{SHOP}", **({} if is_checked else {"allow_sync": ()}))
        assert ("may then get certificates" in page.text) == is_checked
        bearer = await run_certificate_command(api, find_code(page.text))
        assert (get_permission(api, bearer) is not None) == is_checked


async def test_add_a_host_starts_with_the_whole_host_and_preselects_no_certificate():
    async with open_api(lookup=make_lookup()) as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        page = await admin.get("host-add")
        assert page.body.index('action="host-migrate"') < page.body.index('action="host-add"')
        assert "hoose the certificate to install" in (await admin.submit(page.form("host-add"))).text
        without_responder = await admin.submit(page.form("host-migrate"), owner="alice", issuer="bare")
        assert "may then get certificates" not in without_responder.id("migration").text

        created = await admin.submit(page.form("host-migrate"), owner="alice", issuer="test", names=SHOP)
        host = await migrate(MigratingHost(api.client, find_code(created.text)))
        await report(api, host.bearer)
        host_page = await admin.get(HOST_PAGE)
        assert "may get certificates from test" in host_page.id("sync-permission").text
        await admin.submit(host_page.form("host-sync-permission"))
        assert get_permission(api, host.bearer) is None


@pytest.mark.parametrize("selection", ["--issuer test --no-wait", SHOP, "named"])
async def test_cli_asks_only_on_a_terminal_and_defaults_to_yes(selection):
    async with open_api(lookup=make_lookup()) as api, serving(api.client.app) as server:
        await api.harness.certificates.request(ALICE, certificate_params(domain=SHOP))
        await api.harness.certificates.request(ALICE, certificate_params(domain=BLOG, name="named"))
        site = small_site.Site(api, server.url)
        ask = mock.Mock(side_effect=lambda _question, default: default)

        async def is_granted(options=""):
            code = find_code(await site.run(f"host add {selection} {options}"))
            if selection.startswith("--"):
                return (await MigratingHost(api.client, code).review())["allow_sync"]
            return get_permission(api, await run_certificate_command(api, code)) is not None

        assert (await is_granted(), await is_granted("--allow-sync")) == (False, True)
        with mock.patch.multiple(
            sync_permission, can_prompt=lambda: True, is_terminal=lambda _: True, ask_yes_or_no=ask
        ):
            assert not await is_granted("--no-allow-sync")
            assert not await is_granted("--unattended")
            await site.run("host add --issuer bare --no-wait")
            ask.assert_not_called()
            assert await is_granted()


async def test_cli_changes_and_shows_the_permission():
    async with open_api(lookup=make_lookup()) as api, serving(api.client.app) as server, audited(api):
        site = small_site.Site(api, server.url)
        host = await install(api, SHOP)
        token_id = api.services.access.tokens.authenticate(host.bearer).id
        await site.run(f"token update {token_id} --sync-issuer test")  # before the host's first report
        assert "allowed, with the issuer test, by" in await site.run(f"token show {token_id}")
        await report(api, host.bearer)
        await site.run("host update web-7", expect=2)
        await site.run("host update web-7 --no-allow-sync --dry-run")
        assert "allowed, with the issuer test" in await site.run("host show web-7")
        assert "needs a confirmation" in await site.run("host update web-7 --no-allow-sync")
        assert "allowed" in await site.run("host update web-7 --allow-sync")
        await site.run(f"token update {token_id} --clear sync-issuer")
        assert get_permission(api, host.bearer) is None
        changes = [entry for entry in await entries(api) if entry["action"] in {"host.update", "token.allow_sync"}]
        assert ["sync issuer" in entry["detail"] for entry in changes] == [True] * 4
