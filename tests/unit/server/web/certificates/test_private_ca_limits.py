"""Forms and checks state the lifetimes that the built-in private CA grants."""

from __future__ import annotations

from unittest import mock

import attrs
import pytest

from acme_manager.common.config.model import EmbeddedConfig
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.token import Scope
from acme_manager.server.services.issuers.private_ca_roles import write_roles
from tests.fakes.pki_engine import RootOnlyEngine, add_private_ca
from tests.support.admin_cli import run_cli
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.certificates.helpers import csr_for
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


@pytest.mark.exhaustive
async def test_request_form_states_a_clients_lifetime_and_offers_the_maximum():
    async with open_api() as api:
        add_builtin_issuer(api)
        admin = await administrator(api)
        form = (await admin.get("certificate-request?issuer=private")).form("certificate-request")
        fields = form.with_({"domain": "anna"})
        offer = (await admin.post("certificate-check", fields)).id("lifetime-offer")
        assert "will last 32 days" in offer.text
        assert "Maximum lifetime" in (await admin.get(offer.one("a")["href"])).text

        button = offer.one("button")
        page = await admin.post(button["formaction"], [*dict(fields).items(), (button["name"], button["value"])])
        assert page.form("certificate-request").values["days"] == "90"
        assert "will last 90 days" in page.id("lifetime-offer").text
        assert not page.id("lifetime-offer").all("button")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("settings", "requested_days", "days", "longer_days"),
    [
        ({}, 0, 32, 90),
        ({}, 400, 90, 0),
        ({"max_days": 365}, 0, 365, 0),
        ({"default_days": 7, "max_days": 30}, 0, 7, 30),
    ],
)
async def test_server_certificate_gets_a_lifetime_offer_only_with_a_csr(settings, requested_days, days, longer_days):
    async with open_api() as api:
        add_builtin_issuer(api, role="servers", **settings)

        async def prepare(**fields):
            body = {"issuer": "private", "domain": "printer.example", "days": requested_days, **fields}
            response = await api.client.post("/api/v1/certificate/prepare?owner=alice", json=body, headers=ADMIN)
            return (await response.get_json()).get("lifetime")

        assert await prepare() is None
        offer = await prepare(csr=csr_for("printer.example"))
        assert f"will last {days} days" in offer["message"]
        assert offer["longer_days"] == longer_days


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("is_terminal", "options", "ordered_days"), [(True, [], 90), (True, ["--days", "7"], 7), (False, [], 0)]
)
async def test_cli_offers_the_maximum_lifetime(monkeypatch, is_terminal, options, ordered_days):
    monkeypatch.setattr("acme_manager.admin_cli.commands.certificates.request.can_prompt", lambda: is_terminal)
    monkeypatch.setattr("click.confirm", mock.Mock(return_value=True))
    async with open_api() as api, serving(api.app) as server:
        add_builtin_issuer(api, restricted=False)
        order = mock.AsyncMock(side_effect=InvalidRequest("the test's CA signs nothing"))
        monkeypatch.setattr(type(api.services.certificates.actions), "request", order)
        bearer = api.token(Scope.READ, Scope.CREATE)["Authorization"].split()[1]
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_TOKEN": bearer}
        result = await run_cli("certificate", "request", "anna", "--issuer", "private", *options, environ=environ)
        assert f"{server.url}/ui/issuer?name=private" in result.stderr
        assert ("--days 90" in result.stderr) == (ordered_days != 90)
        assert order.call_args.args[1].days == ordered_days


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
