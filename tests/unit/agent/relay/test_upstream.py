"""The relay reaches the server's responder with the settings that the agent publishes."""

from __future__ import annotations

import json
import socket
from contextlib import aclosing, asynccontextmanager
from unittest.mock import ANY

import pytest
import trio
from cryptography import x509

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.relay import upstream
from acme_manager.agent.relay.publishing import update_relay_settings
from acme_manager.agent.relay.settings import read_relay_settings
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, explain_unavailable_relay
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.common.config.model import Flags
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PROBE_TOKEN
from acme_manager.domain.certificates.keys import PIN_PREFIX, compute_public_key_pin, encode_public_key_info
from tests.support.program import free_port
from tests.support.tls import server_files
from tests.unit.server.api.socket_server import open_server

TOKEN = "t" * 43
AUTHORIZATION = f"{TOKEN}.thumbprint"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "settings.json"


def publish(file, *urls, **flags):
    update_relay_settings(file, AgentFlags(**flags), [f"{url}/api/v1" for url in urls], {})


@asynccontextmanager
async def open_responder(file, **flags):
    """Yield a node that has a challenge, and a relay's fetcher."""
    async with (
        open_server(flags=Flags(**flags)) as server,
        server.api.harness.challenges.present([{"token": TOKEN, "answer": AUTHORIZATION}]),
        aclosing(upstream.ChallengeFetcher(file, {})) as fetcher,
    ):
        yield server, fetcher


@pytest.mark.exhaustive
async def test_one_node_with_the_challenge_is_enough_and_its_404_is_unchanged(file, monkeypatch):
    async with open_responder(file) as (server, fetcher), open_server() as isolated, server.client() as client:
        with socket.create_server(("127.0.0.1", 0)) as frozen:
            dead_urls = [f"http://127.0.0.1:{port}" for port in (frozen.getsockname()[1], free_port())]
            monkeypatch.setattr(upstream, "_TIMEOUT_SECONDS", 60)
            monkeypatch.setattr(upstream, "_TIMEOUT_AFTER_NOT_FOUND_SECONDS", 60)
            publish(file, *dead_urls, isolated.url, server.url)
            assert await fetcher.fetch(TOKEN) == (200, AUTHORIZATION.encode(), "text/plain", "")
            with trio.fail_after(upstream._TIMEOUT_SECONDS - 1):
                assert (await fetcher.fetch(PROBE_TOKEN)).status == 404
            monkeypatch.setattr(upstream, "_TIMEOUT_AFTER_NOT_FOUND_SECONDS", 0)
            direct = await client.get(f"{ACME_CHALLENGE_PATH}unknown")
            status, body, content_type, _ = await fetcher.fetch("unknown")
            assert (status, content_type) == (404, direct.headers["Content-Type"])
            assert json.loads(body) == direct.json() | {"request_id": ANY}
            monkeypatch.setattr(upstream, "_TIMEOUT_SECONDS", 0.05)
            publish(file, *dead_urls)
            assert (await fetcher.fetch(TOKEN)).status == 502


async def test_pages_other_than_the_responders_are_not_passed_on(file):
    async with open_responder(file) as (server, fetcher):
        publish(file, f"{server.url}/elsewhere", f"{server.url}/health#")
        assert (await fetcher.fetch(TOKEN)).status == 502


@pytest.mark.exhaustive
async def test_running_relay_follows_the_agents_pin_and_ca(file, tmp_path):
    files = server_files(tmp_path)
    pin = compute_public_key_pin(encode_public_key_info(x509.load_pem_x509_certificate(files.chain.read_bytes())))
    old_pin = f"{PIN_PREFIX}{'A' * 43}="
    async with open_responder(file, tls_cert_file=str(files.chain), tls_key_file=str(files.key)) as (server, fetcher):
        file.write_text("damaged")
        assert (await fetcher.fetch(TOKEN)).status == 502
        for flags, status in [
            ({"tls_pinned_key": old_pin}, 502),
            ({"tls_pinned_key": f"{old_pin},{pin}"}, 200),
            ({}, 502),
            ({"tls_ca_file": str(files.ca)}, 200),
        ]:
            publish(file, server.url, **flags)
            assert (await fetcher.fetch(TOKEN)).status == status, flags


async def test_relay_never_falls_back_to_plain_http_for_lack_of_a_client_certificate(file, tmp_path):
    files = server_files(tmp_path)
    tls = {"tls_cert_file": str(files.chain), "tls_key_file": str(files.key), "tls_client_ca_file": str(files.ca)}
    async with open_responder(file, **tls) as (server, fetcher):
        publish(file, server.url, tls_ca_file=str(files.ca), client_cert_file="agent.pem")
        assert (await fetcher.fetch(TOKEN)).status == 502
    flags = AgentFlags(client_cert_file="agent.pem")
    assert "client certificate" in explain_unavailable_relay(AgentInstallation(tmp_path), RelaySocket.LOOPBACK, flags)


def test_relay_settings_are_public_and_have_no_secret(file, tmp_path):
    files = server_files(tmp_path)
    files.ca.write_text(files.ca.read_text() + files.key.read_text())
    environ = {"https_proxy": "http://a:s3cret@proxy", "http_proxy": "http://proxy", "ACME_MANAGER_TOKEN": "s3cret"}
    update_relay_settings(file, AgentFlags(manager_token="s3cret", tls_ca_file=str(files.ca)), ["https://a"], environ)
    assert file.stat().st_mode & 0o777 == 0o644
    assert "s3cret" not in file.read_text()
    assert "PRIVATE" not in file.read_text()
    assert read_relay_settings(file).proxy_variables == {"http_proxy": "http://proxy"}


def test_second_agent_leaves_the_settings_alone(file):
    publish(file, "https://first")
    publish(file, "https://second", config_path="second.yml")
    assert read_relay_settings(file).urls == ("https://first",)
