"""The install command, its retry, its undo and the relay go on when the node in the command fails."""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from http import HTTPStatus
from http.client import parse_headers
from pathlib import Path
from threading import Thread

import pytest
from cryptography import x509

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.relay.settings import SETTINGS_FILE, read_relay_settings
from acme_manager.agent.server.credentials import add_saved_node_urls
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.agent.setup.challenges import relay_service
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.server_address import plan_server_address_change
from acme_manager.domain.access.token import encode_bearer_token
from acme_manager.domain.certificates.keys import compute_public_key_pin, encode_public_key_info
from tests.support.tls import authority, server_context

CODE = "gwu7-a3ub-vcgi-tric-gj2g-yvjm"
TOKEN = encode_bearer_token("id", "secret")
TIMEOUT_SECONDS = 30
DOCUMENTS = {
    "/api/v1/invitation/host": {"owner": "web", "names": ["a.test"], "certificate": {}, "token": TOKEN},
    "/api/v1/certificate/metadata": [],
}
MIGRATION_STATUS = {"id": "id", "state": "confirmed", "owner": "web", "issuer": "le"}


class Node:
    """An HTTPS server. With the `status` None, the node closes the connection after it has read a request."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self.tls = tls
        self.status: HTTPStatus | None = HTTPStatus.OK
        self.announced = ""
        self.paths: list[str] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"https://127.0.0.1:{self._listener.getsockname()[1]}"
        self._thread = Thread(target=self._serve)
        self._thread.start()

    def stop(self) -> None:
        if self._thread.is_alive():
            self._listener.shutdown(socket.SHUT_RDWR)
            self._thread.join(TIMEOUT_SECONDS)
            self._listener.close()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            connection.settimeout(TIMEOUT_SECONDS)
            with suppress(OSError), self.tls.wrap_socket(connection, server_side=True) as secured:
                self._answer(secured)

    def _answer(self, connection: ssl.SSLSocket) -> None:
        with connection.makefile("rb") as stream:
            request_line = stream.readline().decode()
            stream.read(int(parse_headers(stream).get("Content-Length", "0")))
        if not request_line:
            return
        path = request_line.split()[1]
        self.paths.append(path)
        if self.status:
            body = json.dumps(DOCUMENTS.get(path, MIGRATION_STATUS))
            headers = f"Cluster-Nodes: {self.announced}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n"
            connection.sendall(f"HTTP/1.1 {self.status.value} {self.status.phrase}\r\n{headers}\r\n{body}".encode())


class Cluster:
    """Two nodes with one key, and a host without an agent."""

    def __init__(self, root: Path) -> None:
        leaf = authority().issue_cert("acme.test")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        leaf.configure_cert(tls)
        certificate = x509.load_pem_x509_certificate(leaf.cert_chain_pems[0].bytes())
        self.pin = compute_public_key_pin(encode_public_key_info(certificate))
        self.places = AgentInstallation(root)
        self.first = Node(tls)
        self.second = Node(tls)
        for node in (self.first, self.second):
            node.announced = f"{self.first.url},{self.second.url}"

    def start_command(self, url: str = "") -> HostEnroller:
        return HostEnroller(places=self.places, url=url or self.first.url, tls=AgentFlags(tls_pinned_key=self.pin))

    def start_migration(self) -> HostRequestClient:
        migration = HostRequest(id="id", secret="secret", url=self.first.url, pinned_key=self.pin)
        client = HostRequestClient.create(self.places, migration)
        client.preview(CODE)
        return client

    def enroll(self) -> None:
        host = self.start_command()
        host.save_connection_settings(host.submit_enrollment_token(CODE, consume=True).token)

    def list_agent_urls(self) -> list[str]:
        configured_url = f"{self.places.read_server_address().url}/api/v1"
        urls = add_saved_node_urls(self.places.get_certificate_dir(), [configured_url])
        return [url.removesuffix("/api/v1") for url in urls]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    yield cluster
    cluster.first.stop()
    cluster.second.stop()


@pytest.mark.parametrize("status", [None, HTTPStatus.SERVICE_UNAVAILABLE])
def test_migration_of_a_new_host_continues_at_another_node_and_stays_there(cluster: Cluster, status) -> None:
    client = cluster.start_migration()
    cluster.first.status = status
    assert client.find_status()
    client.fetch_token()
    assert (len(cluster.first.paths), len(cluster.second.paths)) == (2, 2)
    assert not list(cluster.places.path.iterdir()), "a dry run must change nothing"


def test_retry_and_undo_of_a_migration_know_the_nodes_without_an_agent(cluster: Cluster) -> None:
    Journal(cluster.places).save_host_request(cluster.start_migration().request)
    cluster.first.stop()
    migration = Journal(cluster.places).index_host_requests()["id"]
    assert HostRequestClient.create(cluster.places, migration).find_status()


def test_relay_of_a_new_host_gets_all_nodes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_service, "explain_unavailable_relay", lambda *_: "")
    monkeypatch.setattr(relay_service, "plan_sandbox_drop_in", lambda *_: None)
    monkeypatch.setattr(relay_service, "read_unit_properties", lambda *_: {})
    monkeypatch.setattr(relay_service, "run_host_command", lambda _: "")
    relay_service.enable_relay(cluster.start_migration().host, relay_service.RelaySocket.LOOPBACK)
    settings = read_relay_settings(cluster.places.path / SETTINGS_FILE.relative_to("/"))
    assert settings.urls == (cluster.first.url, cluster.second.url)


def test_install_command_enrolls_at_another_node_and_passes_the_nodes_to_agent_and_retry(cluster: Cluster) -> None:
    host = cluster.start_command()
    host.submit_enrollment_token(CODE)
    cluster.first.stop()
    host.save_connection_settings(host.submit_enrollment_token(CODE, consume=True).token)
    assert cluster.list_agent_urls() == [cluster.first.url, cluster.second.url]
    assert cluster.start_command().list_readable_certificates() == []


def test_request_that_may_have_consumed_the_enrollment_token_is_not_repeated(cluster: Cluster) -> None:
    host = cluster.start_command()
    host.submit_enrollment_token(CODE)
    cluster.first.status = None
    with pytest.raises(ServerUnavailable):
        host.submit_enrollment_token(CODE, consume=True)
    assert not cluster.second.paths


def test_node_with_another_key_gets_no_request(cluster: Cluster) -> None:
    client = cluster.start_migration()
    cluster.second.tls = server_context()
    cluster.first.stop()
    with pytest.raises(ServerUnavailable):
        client.find_status()
    assert not cluster.second.paths


def test_command_from_another_node_keeps_the_agents_url_and_nodes(cluster: Cluster) -> None:
    cluster.enroll()
    host = cluster.start_command(cluster.second.url)
    cluster.second.stop()
    host.submit_enrollment_token(CODE)
    assert plan_server_address_change(host) is None


def test_command_with_another_address_of_the_cluster_saves_the_nodes_for_that_address(cluster: Cluster) -> None:
    cluster.enroll()
    alias = cluster.second.url.replace("127.0.0.1", "localhost")
    host = cluster.start_command(alias)
    host.submit_enrollment_token(CODE)
    plan_server_address_change(host).apply(host)
    assert cluster.list_agent_urls() == [alias, cluster.first.url, cluster.second.url]
