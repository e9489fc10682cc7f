"""The install command for a service that checks client certificates, in the API, the web UI and the CLI."""

from __future__ import annotations

from collections import defaultdict
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, patch

import pytest
import trustme
from structlog.testing import capture_logs

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from tests.support.admin_cli import run_cli
from tests.unit.admin_cli.cli import work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator

TRUST = {"issuer": "test", "target": "openvpn"}


@asynccontextmanager
async def open_private_ca():
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(name="www"))
        with patch.object(type(api.services.issuers), "is_private_ca", lambda _, name: name == "test"):
            yield api


async def create_command(api, body, status=201):
    response = await api.client.post("/api/v1/enrollments?owner=alice", json=body, headers=ADMIN)
    assert response.status_code == status, await response.get_data()
    return await response.get_json()


async def enroll(api, command, headers=None, status=200):
    body = {"code": command["enrollment_token"], "host": "vpn"}
    response = await api.client.post("/api/v1/invitation/host", json=body, headers=headers)
    assert response.status_code == status, await response.get_data()
    return await response.get_json()


async def test_host_reads_no_certificate_until_another_command_grants_one():
    async with open_private_ca() as api:
        command = await create_command(api, TRUST)
        [listed] = await (await api.client.get("/api/v1/enrollments", headers=ADMIN)).get_json()
        assert (listed["owner"], listed["certificate_id"], listed["trusted_issuer"]) == ("alice", "", "test")
        enrollment = await enroll(api, command)
        await enroll(api, command, status=409)
        headers = {"Authorization": f"Bearer {enrollment['token']}"}
        assert (await api.client.get("/api/v1/certificate/www", headers=headers)).status_code in {403, 404}
        for body in ({"name": "www"}, TRUST):
            assert not (await enroll(api, await create_command(api, body), headers))["token"]
            assert (await api.client.get("/api/v1/certificate/www", headers=headers)).status_code == 200


async def test_command_needs_a_private_ca_and_no_certificate():
    async with open_private_ca() as api:
        for change in ({"issuer": ""}, {"issuer": "bare"}, {"name": "www"}, {"domain": "example.com"}):
            await create_command(api, TRUST | change, 400)


async def test_page_says_whom_the_service_admits():
    async with open_private_ca() as api:
        admin = await administrator(api)
        form = (await admin.get("host-add?target=openvpn")).form("host-add")
        text = (await admin.submit(form)).id("install-command").text
        for expected in ("--target=openvpn", "will admit every", "does not end an open session"):
            assert expected in text


async def test_cli_prints_the_command_or_the_correct_usage():
    async with open_private_ca() as api, serving(api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        for arguments, expected in (
            ("--target openvpn --issuer test", "--target=openvpn"),
            ("--target openvpn --issuer test", "--owner"),
            ("--target openvpn", "Add --issuer"),
            ("www --target openvpn", "and no certificate"),
            ("--target java", "needs a certificate"),
        ):
            with capture_logs():
                result = await run_cli("host", "add", *arguments.split(), environ=environ)
            assert expected in result.stdout + result.stderr


def add_issuers(api, **roles):
    """Add private issuers. Each value is ENGINE/ROLE, and each engine has its own root."""
    settings = api.services.settings
    configured = {
        name: ConfiguredIssuer(config, api.services.issuers.get(name)) for name, config in settings.issuers.items()
    }
    roots = defaultdict(lambda: trustme.CA().cert_pem.bytes().decode())
    for name, path in roles.items():
        engine, role = path.split("/")
        issuer = AsyncMock()
        issuer.fetch_trust_bundle.return_value = TrustBundle(roots=roots[engine], revoked="")
        configured[name] = ConfiguredIssuer(IssuerConfig(name=name, type=VAULT_PKI, engine=engine, role=role), issuer)
    api.services.issuers.replace_all(configured)


async def test_command_needs_the_name_of_each_issuer_whose_clients_the_service_admits():
    async with open_api() as api:
        add_issuers(api, vpn="pki/clients", web="pki/servers", apart="other/clients")
        request = TRUST | {"issuer": "vpn"}
        await create_command(api, request)
        for unrelated in ("web", "apart", "test", "missing"):
            await create_command(api, request | {"other_issuers": [unrelated]}, 400)
        await create_command(api, TRUST | {"issuer": "web"}, 400)
        await create_command(api, {"name": "www", "other_issuers": ["vpn"]}, 400)

        add_issuers(api, vpn="pki/clients", staff="pki/clients", mesh="pki/workloads", custom="pki/unknown-purpose")
        for named in ([], ["staff"], ["staff", "mesh"]):
            refusal = await create_command(api, request | {"other_issuers": named}, 400)
            assert "--issuer vpn --issuer custom --issuer mesh --issuer staff" in str(refusal)
        await create_command(api, request | {"other_issuers": ["staff", "mesh", "custom"]})


async def test_issuer_of_another_engine_counts_if_it_has_the_same_root_or_its_roots_are_unknown():
    async with open_api() as api:
        add_issuers(api, vpn="pki/clients", staff="other/clients")
        fetch_roots = api.services.issuers.get("staff").fetch_trust_bundle
        fetch_roots.return_value = await api.services.issuers.get("vpn").fetch_trust_bundle()
        for error in (None, StorageUnavailable("sealed")):
            fetch_roots.side_effect = error
            assert "clients of staff" in str(await create_command(api, TRUST | {"issuer": "vpn"}, 400))


@pytest.mark.exhaustive
async def test_page_and_cli_ask_for_the_other_issuers():
    async with open_api() as api, serving(api.app) as server:
        await api.harness.certificates.request(ALICE, certificate_params(name="www"))
        add_issuers(api, vpn="pki/clients", staff="pki/clients")
        admin = await administrator(api)
        refused = await admin.submit((await admin.get("host-add?target=openvpn&issuer=vpn")).form("host-add"))
        assert "would also admit the clients of staff" in refused.text
        assert refused.root.one("input", name="other_issuers")["value"] == "staff"
        accepted = await admin.submit(refused.form("host-add"), other_issuers="staff")
        assert "--target=openvpn" in accepted.id("install-command").text

        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        for arguments, expected in (
            ("--target openvpn --issuer vpn", "would also admit"),
            ("--target openvpn --issuer vpn --issuer staff", "--target=openvpn"),
            ("www --issuer vpn --issuer staff", "Give one --issuer"),
        ):
            with capture_logs():
                result = await run_cli("host", "add", *arguments.split(), environ=environ)
            assert expected in result.stdout + result.stderr
