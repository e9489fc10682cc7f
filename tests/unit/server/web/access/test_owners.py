"""Owners with lookalike names: an action in the UI on one owner never affects the other."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from urllib.parse import urlencode

import attrs
import pytest
import trio.testing

from acme_manager.domain.access.token import Scope, token_to_storage_record
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.web.bulk_operations import BulkOperationDraft
from acme_manager.server.web.rendering.forms import Form
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, token_params
from tests.unit.server.web.browser import Browser, administrator, owner

EVE, TWIN = "eve", "eve "


@asynccontextmanager
async def with_twins() -> AsyncIterator[tuple[Api, Browser]]:
    """Open a node on which two owners have the same certificates, with an administrator's browser."""
    async with open_api(clock=(clock := MovableClock())) as api:
        for name in (EVE, TWIN):
            for fields in ({"name": "own"}, {}):
                await api.harness.certificates.request(attrs.evolve(ALICE, username=name), certificate_params(**fields))
        clock.at += timedelta(minutes=1)
        yield api, await administrator(api)


def left(api: Api) -> set[str]:
    return {key for key, _ in api.harness.state.certificates.items()}


OWN = {"name": "own"}, {"issuer": "test", "domain": "example.com"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("which", OWN)
async def test_a_certificate_is_deleted_for_exactly_its_owner(which: dict[str, str]) -> None:
    async with with_twins() as (api, admin):
        before = left(api)
        query = urlencode({"owner": TWIN, **which})
        form = (await admin.get(f"certificate-delete?{query}")).form("certificate-delete")
        assert (await admin.submit(form, confirm=which.get("name", "example.com"))).goes_to.startswith(
            "certificates?said=deleted"
        )
        assert before - left(api) == {CertificateId(TWIN, **which).key}


@pytest.mark.exhaustive
@pytest.mark.parametrize("which", OWN)
async def test_a_certificate_is_changed_and_renewed_for_exactly_its_owner(which: dict[str, str]) -> None:
    async with with_twins() as (api, admin):
        query, id = urlencode({"owner": TWIN, **which}), CertificateId(TWIN, **which)
        form = (await admin.get(f"certificate-update?{query}")).form("certificate-update")
        page = await admin.submit(form, labels="a=b")
        assert page.goes_to == f"certificate?{query}&said=changed"
        assert [record.id for _, record in api.harness.state.certificates.items() if record.labels] == [api_id(api, id)]
        form = (await admin.follow(page)).form("certificate-renew")
        assert (await admin.submit(form)).goes_to == f"certificate?{query}&said=renewing"
        await trio.testing.wait_all_tasks_blocked()
        assert [record.id for _, record in api.harness.state.certificates.items() if record.renewal_count] == [
            api_id(api, id)
        ]


def api_id(api: Api, id: CertificateId) -> CertificateId:
    return api.services.certificates.actions.get_metadata(id).id


@pytest.mark.exhaustive
async def test_an_owner_downloads_their_own_key() -> None:
    async with with_twins() as (api, _):
        twin = await owner(api, username=TWIN)
        query = urlencode({"owner": TWIN, "name": "own"})
        form = (await twin.get(f"certificate-pkcs12?{query}")).form("certificate-pkcs12")
        assert (await twin.raw(form.action, form.with_({"password": " x "}))).startswith(b"0")
        assert (await twin.get(f"certificate?{urlencode({'owner': EVE, 'name': 'own'})}")).status == 404


@pytest.mark.exhaustive
async def test_a_certificate_is_requested_for_exactly_the_owner_that_was_chosen() -> None:
    async with with_twins() as (_, admin):
        form = (await admin.get("certificate-request")).form("certificate-request")
        refused = await admin.submit(form, owner=TWIN, domain="", issuer="test")
        form = refused.form("certificate-request")
        assert form.values["owner"] == TWIN
        page = await admin.submit(form, domain="new.example.com")
        assert f"owner={EVE}+&" in page.goes_to
        typed = await admin.submit(form, domain="typed.example.com", owner=f" {EVE}  ")
        assert f"owner={EVE}&" in typed.goes_to
        twin = await admin.submit(form, domain="new.example.com", owner="Eve")
        assert (twin.status, list(twin.wrong())) == (400, ["owner"])
        assert "similar to the existing owner 'eve'" in twin.wrong()["owner"]


@pytest.mark.exhaustive
async def test_token_keeps_its_owner_when_rotated_or_revoked() -> None:
    async with with_twins() as (api, admin):
        api.token(Scope.READ, username=TWIN)
        id = f"t-{TWIN}-read"
        api.harness.storage.seed(
            f"tokens/{TWIN}/{id}", token_to_storage_record(api.services.access.tokens.get_token(id))
        )
        form = (await admin.get(f"token-replace?{urlencode({'id': id})}")).form("token-replace")
        assert (await admin.submit(form, keep_secret="", duration="1d")).status == 200
        assert api.services.access.tokens.get_token(id).username == TWIN
        form = (await admin.get(f"token-revoke?{urlencode({'id': id})}")).form("token-revoke")
        assert (await admin.submit(form, typed=TWIN)).goes_to == "tokens?said=token-revoked"


@pytest.mark.exhaustive
async def test_an_operation_selects_exactly_its_owners() -> None:
    names = (TWIN, EVE, 'a, "b"')
    draft = BulkOperationDraft(params=OperationParams(owners=names))
    assert BulkOperationDraft.from_form(Form({name: (text,) for name, text in draft.fields})) == draft
    async with with_twins() as (_, admin):
        table = await admin.get(f"certificates?{urlencode({'owner': TWIN})}&select_all=yes")
        form = (await admin.submit(table.form("operation-new"))).form("operation-preview")
        preview = await admin.submit(form, kind="renew")
        assert preview.root.one("h1").text == "Renew 2 certificates?"
        assert preview.form("operation-start").values["owners"] == f'"{TWIN}"'


@pytest.mark.exhaustive
async def test_lookalikes_are_marked() -> None:
    async with with_twins() as (api, admin):
        api.token(Scope.READ, username=TWIN)
        assert "eve␣ not eve" in (await admin.get("tokens")).id("token-list").text
        for page in ("certificates", f"certificate?{urlencode({'owner': TWIN, 'name': 'own'})}"):
            assert "eve␣ not eve" in (await admin.get(page)).text
        listed = await api.client.get("/api/v1/token", headers=ADMIN)
        assert [item["lookalikes"] for item in await listed.get_json()] == [[EVE]]
        one = await api.client.get(f"/api/v1/token/t-{TWIN}-read", headers=ADMIN)
        assert (await one.get_json())["lookalikes"] == [EVE]


async def test_a_new_lookalike_is_refused_and_a_wrong_name_can_be_corrected() -> None:
    async with open_api() as api:
        wrong, _ = await api.services.access.tokens.create_token(token_params(username="eve "))
        response = await api.client.post("/api/v1/token", json={"username": "Eve", "scope": ["read"]}, headers=ADMIN)
        assert response.status_code == 400
        assert "similar to the existing owner 'eve '" in (await response.get_json())["detail"]
        with raises_invalid_field("username"):
            await api.services.access.tokens.create_token(token_params(username="ACME-Server"))
        await api.services.access.tokens.create_token(token_params(username="eve "))
        replaced, _ = await api.services.access.tokens.create_token(token_params(username="bob "))
        await api.services.access.tokens.replace_token(token_params(id=replaced.id, username="bob"))
        assert api.services.access.tokens.get_token(wrong.id).username == "eve "
