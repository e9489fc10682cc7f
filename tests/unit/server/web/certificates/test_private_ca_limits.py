"""Forms and checks state the lifetimes that the built-in private CA grants."""

from __future__ import annotations

from unittest import mock

import attrs
import pytest

from acme_manager.common.config.model import EmbeddedConfig
from acme_manager.server.services.issuers.private_ca_roles import write_roles
from tests.fakes.pki_engine import RootOnlyEngine, add_private_ca
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.web.browser import administrator


def add_builtin_issuer(api, **lifetimes):
    add_private_ca(api.harness.base, "private", RootOnlyEngine(), built_in=True)
    settings = api.services.settings
    issuer = attrs.evolve(settings.issuers["private"], **lifetimes)
    issuers = {**settings.issuers, "private": issuer}
    settings.apply_config(attrs.evolve(settings.config, embedded=EmbeddedConfig(), issuers=issuers))
    return issuer


@pytest.mark.exhaustive
@pytest.mark.parametrize(("lifetimes", "limit"), [({}, 90), ({"default_days": 200}, 200), ({"max_days": 825}, 365)])
async def test_pages_and_preflight_show_the_limit_of_the_role(lifetimes, limit):
    async with open_api() as api:
        engine = mock.AsyncMock()
        await write_roles(engine, [add_builtin_issuer(api, **lifetimes)])
        roles = {call.args[1]: call.args[2] for call in engine.send_request.call_args_list}
        assert roles["roles/clients"]["max_ttl"] == f"{24 * limit}h"

        admin = await administrator(api)
        assert f"Maximum lifetime {limit} days" in (await admin.get("issuer?name=private")).text
        page = await admin.get("certificate-request?issuer=private")
        assert f"At most {limit} days from private" in page.text
        fields = page.form("certificate-request").with_({"domain": "worker", "days": "400"})
        assert f"maximum of {limit} days" in (await admin.post("certificate-check", fields)).text


async def test_issuer_refuses_a_new_lifetime_that_the_ca_never_grants():
    async with open_api() as api:
        add_builtin_issuer(api)

        async def save(**fields):
            body = {"type": "vault-pki", "role": "servers", **fields}
            return (await api.client.put("/api/v1/issuers/long", json=body, headers=ADMIN)).status_code

        assert [await save(max_days=366), await save(default_days=366), await save(max_days=365)] == [400, 400, 201]
        with mock.patch("acme_manager.server.services.issuer_settings.validation.MAX_LEAF_DAYS", 825):
            await save(max_days=825)  # as an earlier release has stored it
        assert await save(max_days=825, description="edited") == 200
