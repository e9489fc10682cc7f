"""`--health`, against the real server and against listeners that respond differently."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import pytest
import trio
import trustme
from structlog.testing import capture_logs

from acme_manager.common.config.model import Flags, TlsConfig
from acme_manager.server.cli.health import check_server_health
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.support.program import free_port
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.socket_server import open_server, serving


async def probe(flags: Flags, port: int | str, host: str = "127.0.0.1") -> int:
    return await trio.to_thread.run_sync(check_server_health, attrs.evolve(flags, listen_address=f"{host}:{port}"))


@asynccontextmanager
async def answering(text: bytes) -> AsyncIterator[int]:
    """Run a listener that responds with a fixed text."""

    async def answer(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(text)

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
        yield listener.socket.getsockname()[1]
        nursery.cancel_scope.cancel()


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["plain", "tls", "client-ca", "other-client-ca"])
async def test_a_server_that_answers_is_healthy(kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The name in the server's certificate is irrelevant, and the certificate need not be valid for client
    authentication.
    """
    authority = trustme.CA()
    (authority if kind != "other-client-ca" else trustme.CA()).cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    authority.issue_cert("acme-manager.example.com").private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "tls"))
    files: dict[str, Any] = {"tls_cert_file": str(tmp_path / "tls"), "tls_key_file": str(tmp_path / "tls")}
    if "client" in kind:
        files["tls_client_ca_file"] = str(tmp_path / "ca.pem")
    flags = Flags(**({} if kind == "plain" else files))
    async with open_server(flags=flags) as server:
        assert await probe(flags, server.url.rpartition(":")[2]) == 0
    assert capsys.readouterr().out.splitlines()[-1].startswith("healthy: 127.0.0.1:")


@pytest.mark.exhaustive
@pytest.mark.parametrize("strict", [False, True])
async def test_server_with_tls_from_its_config_file_is_healthy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], *, strict: bool
) -> None:
    """The command doesn't read that file."""
    trustme.CA().cert_pem.write_to_path(str(tmp_path / "clients.pem"))
    settings = TlsConfig(secret=bytes(32), client_ca_file=tmp_path / "clients.pem" if strict else None)
    async with open_api() as api, serving(api.app, tls=ServerTlsManager(Flags(), settings)) as server:
        assert await probe(Flags(), server.url.rpartition(":")[2]) == 0
    output = capsys.readouterr().out.splitlines()[-1]
    assert output.startswith("healthy: 127.0.0.1:")
    assert ("requires a client certificate" in output) is strict


@pytest.mark.parametrize("settings", [TlsConfig(), TlsConfig(secret=bytes(32))], ids=["plain", "tls"])
async def test_rollout_probe_sends_no_request_that_the_server_refuses(settings: TlsConfig) -> None:
    with capture_logs() as events:
        async with open_api() as api, serving(api.app, tls=ServerTlsManager(Flags(), settings)) as server:
            assert await probe(Flags(health_rollout=True), server.url.rpartition(":")[2]) == 0
    assert [event["status_code"] for event in events if event["event"] == "request served"] == [200]


@pytest.mark.parametrize(
    ("answer", "expected_message"),
    [
        (b"HTTP/1.1 502 Bad Gateway\r\n\r\n", "answers HTTP/1.1 502 Bad Gateway"),
        (b"", "answers nothing"),
    ],
)
async def test_unexpected_or_missing_response_is_unhealthy(
    answer: bytes, expected_message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async with answering(answer) as port:
        assert await probe(Flags(), port) == 1
    printed = capsys.readouterr().out
    assert printed.startswith("unhealthy: ")
    assert expected_message in printed


async def test_server_that_never_responds_is_unhealthy(monkeypatch, capsys):
    monkeypatch.setattr("acme_manager.server.cli.health._HEALTH_CHECK_TIMEOUT_SECONDS", 0.5)
    # Closing the listener resets the connection, so that the abandoned probe ends without trying TLS.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert await probe(Flags(), listener.getsockname()[1]) == 1
    assert capsys.readouterr().out.startswith("unhealthy: no answer at 127.0.0.1:")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("address", "expected_message"),
    [("127.0.0.1:{free_port}", "refused"), ("127.0.0.1", "is not an address"), (":0", "must include the port")],
)
def test_failure_is_reported_without_importing_the_server(address: str, expected_message: str) -> None:
    address = address.format(free_port=free_port())
    run = (
        "import sys; from acme_manager.common.cli import start; code = start.server();"
        "sys.exit(code if not {'trio', 'httpx', 'yaml', 'structlog'} & set(sys.modules) else 9)"
    )
    done = subprocess.run(
        [sys.executable, "-c", run, f"--server.listen-address={address}", "--log.level=debug", "--health"],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (1, "")
    assert done.stdout.startswith("unhealthy: ")
    assert expected_message in done.stdout
