"""Tokens for chosen certificates, and the warning about tokens that a new name cuts off."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import ALICE, certificate_params, token_params
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


async def test_token_for_a_chosen_certificate_survives_a_new_name() -> None:
    async with open_api() as api:
        chosen = (await api.harness.certificates.request(ALICE, certificate_params(name="www"))).certificate
        admin = await administrator(api)
        page = await admin.get("token-create?username=alice&scope=read&certificates=www")
        assert '<option value="www">' in page.body
        for mistake in ({"certificates": "www, ww"}, {"username": "bob"}, {"scope": "create"}):
            assert list((await admin.submit(page.form("token-create"), **mistake)).wrong()) == ["certificates"]
        await admin.submit(page.form("token-create"))
        (token,) = [token for token in api.harness.state.tokens.records() if chosen.key in token.certificates]
        assert token.read_access.covers(replace(chosen, san="new.example.com"))
        assert not token.read_access.covers(replace(chosen, name="other"))

        await api.services.access.tokens.create_token(
            token_params(username="alice", scope=("read",), domains=(chosen.domain,), token_name="pipeline")
        )
        edit = {"name": "www", "issuer": chosen.issuer, "domain": chosen.domain, "san": "new.example.com"}
        check = await api.client.post("/api/v1/certificate/check?owner=alice", json=edit, headers=ADMIN)
        assert 'of its new names: pipeline"' in await check.get_data(as_text=True)


async def test_token_with_names_installs_the_chosen_certificate() -> None:
    async with open_api() as api:
        for name in ("www", "shop"):
            await api.harness.certificates.request(ALICE, certificate_params(name=name))
        admin = await administrator(api)
        page = await admin.get("token-create?username=alice&scope=read&certificates=www")
        await admin.submit(page.form("token-create"), domains="web1.example.org")
        (token,) = [token for token in api.harness.state.tokens.records() if token.installs == ("www",)]
        page = await admin.get(f"token-replace?id={token.id}")
        await admin.submit(page.form("token-replace"), installs="shop")
        assert api.harness.state.tokens.get(token.id).installs == ("shop",)
