"""Logins, contexts, TLS and failures of the network, against an in-memory node and scripted servers."""

from __future__ import annotations

import json
import os
import pty
import stat
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trustme
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from structlog.testing import capture_logs

from acme_manager.admin_cli.api import client
from acme_manager.admin_cli.api.connection import compute_public_key_pin
from acme_manager.admin_cli.api.contexts import locate_config_folder, parse_server_urls
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.common.config.model import Flags
from acme_manager.domain.certificates import keys
from tests.integration.site import case
from tests.support.admin_cli import run_cli
from tests.support.program import WAIT_TIMEOUT_SECONDS, free_port
from tests.support.tls import server_files
from tests.unit.server.api.socket_server import open_server

OTHER_PIN = "sha256//" + "A" * 43 + "="


def compute_reference_pin(pem: bytes) -> str:
    return keys.compute_public_key_pin(keys.encode_public_key_info(x509.load_pem_x509_certificate(pem)))


@asynccontextmanager
async def open_tls_server(folder: Path, *, require_client_certificate: bool = False):
    """Yield a node with a certificate from a CA that the system does not trust, its files, and its pin."""
    files = server_files(folder)
    client_ca = str(files.ca) if require_client_certificate else ""
    flags = Flags(tls_cert_file=str(files.chain), tls_key_file=str(files.key), tls_client_ca_file=client_ca)
    with capture_logs():
        async with open_server(flags=flags) as server:
            yield server, files, compute_reference_pin(files.chain.read_bytes())


def build_response(status: int, body: object, **headers: str) -> bytes:
    content = body if isinstance(body, bytes) else json.dumps(body).encode()
    lines = [
        f"{name.replace('_', '-')}: {value}" for name, value in {"Content_Length": len(content), **headers}.items()
    ]
    return "\r\n".join([f"HTTP/1.1 {status} X", "Connection: close", *lines, "", ""]).encode() + content


@asynccontextmanager
async def open_tcp_server(handle):
    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, handle, 0, host="127.0.0.1"))
        yield f"http://127.0.0.1:{listener.socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def open_scripted_server(*responses: bytes):
    """Yield the variables for a server that sends these responses in turn, and the requests that it has received."""
    requests = []

    async def respond(stream):
        requests.append((await stream.receive_some()).decode())
        await stream.send_all(responses[len(requests) - 1])

    async with open_tcp_server(respond) as url:
        yield {"ACME_MANAGER_URL": url, "ACME_MANAGER_API_KEY": "key"}, requests


@pytest.mark.parametrize("key_type", [trustme.KeyType.ECDSA, trustme.KeyType.RSA])
def test_pin_equals_the_pin_that_the_server_prints(key_type):
    pem = trustme.CA(key_type=key_type).cert_pem.bytes()
    der = x509.load_pem_x509_certificate(pem).public_bytes(Encoding.DER)
    assert compute_public_key_pin(der) == compute_reference_pin(pem)


@pytest.mark.parametrize(
    ("text", "urls"),
    [
        ("acme.example.com:8989", ("https://acme.example.com:8989",)),
        ("HTTPS://Acme.Example.com:443/ui/", ("https://acme.example.com",)),
        ("https://a.example/certs/api/v1, http://[::1]:80", ("https://a.example/certs", "http://[::1]")),
    ],
)
def test_server_urls_are_normalized(text, urls):
    assert parse_server_urls(text, "URL") == urls


@pytest.mark.parametrize("text", ["", "ftp://a.example", "https://me:hunter2@a.example", "https://a:x", "https://a b"])
def test_invalid_server_urls_are_refused_without_quoting_them(text):
    with pytest.raises(InvalidInput, match=r"^URL is not a valid server URL$"):
        parse_server_urls(text, "URL")


@pytest.mark.parametrize(("platform", "variable"), [("win32", "APPDATA"), ("darwin", "XDG_CONFIG_HOME")])
def test_config_folder_follows_the_platform(monkeypatch, platform, variable):
    monkeypatch.delenv("ACME_MANAGER_CONFIG_DIR", raising=False)
    monkeypatch.setenv(variable, "/settings")
    monkeypatch.setattr(sys, "platform", platform)
    assert locate_config_folder() == Path("/settings/acme-manager")


@pytest.mark.exhaustive
async def test_login_verifies_the_server_and_keeps_credentials_to_their_context(tmp_path):
    home = {"ACME_MANAGER_CONFIG_DIR": str(tmp_path / "home")}
    saved = tmp_path / "home/contexts.json"
    run = partial(run_cli, environ=home)
    async with open_tls_server(tmp_path) as (server, files, pin):
        with case("an untrusted server is not accepted without a terminal"):
            result = await run("login", server.url, stdin="admin")
            assert (result.exit_code, pin in result.stderr, saved.exists()) == (3, True, False)
        with case("a wrong pin or a wrong secret saves nothing"):
            assert (await run("login", server.url, "--pinned-key", OTHER_PIN, stdin="admin")).exit_code == 3
            result = await run("login", server.url, "--pinned-key", pin, stdin="wrong-secret")
            assert (result.exit_code, "wrong-secret" in result.stderr, saved.exists()) == (3, False, False)
        with case("a pin"):
            result = await run("login", server.url, "--pinned-key", pin, "--context", "main", stdin="admin\n")
            assert "as administrator" in result.stdout
            assert stat.S_IMODE(saved.stat().st_mode) == 0o600
            assert stat.S_IMODE(saved.parent.stat().st_mode) == 0o700
        with case("a token joins the API key, and no secret is shown"):
            token = server.api.token()["Authorization"].removeprefix("Bearer ")
            assert "the owner 'alice'" in (await run("login", stdin=token)).stdout
            shown = await run("context", "show", "--json")
            assert [identity["role"] for identity in shown.json()["identities"].values()] == ["administrator", "owner"]
            assert token not in shown.stdout + (await run("context", "list", "--json")).stdout
        with case("a token in a variable replaces both saved credentials"):
            result = await run_cli("team", "list", environ={**home, "ACME_MANAGER_TOKEN": token})
            assert (result.exit_code, "needs an admin API key" in result.stderr) == (3, True)
        with case("an empty variable does not fall back to the saved admin API key"):
            for variable in ("ACME_MANAGER_API_KEY", "ACME_MANAGER_TOKEN"):
                assert "is set, but empty" in (await run_cli("team", "list", environ={**home, variable: ""})).stderr
        with case("saved credentials go to their own URL only"):
            assert (await run_cli("team", "list", environ={**home, "ACME_MANAGER_URL": server.url})).exit_code == 0
            async with open_scripted_server() as (other, requests):
                url = other["ACME_MANAGER_URL"]
                result = await run_cli("team", "list", environ={**home, "ACME_MANAGER_URL": url})
                assert (result.exit_code, "not logged in" in result.stderr) == (3, True)
                assert (await run("team", "list", "--context", "main", environ={**home, **other})).exit_code == 0
                assert "for another server" in (await run("login", url, "--context", "main", stdin="x")).stderr
                assert requests == []
        with case("a changed key stops commands"):
            result = await run_cli("team", "list", environ={**home, "ACME_MANAGER_PINNED_KEY": OTHER_PIN})
            assert (result.exit_code, f"is {pin}, which is not the pinned key" in result.stderr) == (3, True)
        with case("a CA file, and a node that is down"):
            urls = f"https://127.0.0.1:{free_port()},{server.url}"
            result = await run("login", urls, "--context", "all", "--ca-file", str(files.ca), stdin="admin")
            assert (result.exit_code, "Warning: can't connect" in result.stderr) == (0, True)
            assert (await run("team", "list")).exit_code == 0
        with case("logout keeps the pin; deletion leaves no current context"):
            await run("context", "use", "main")
            await run("logout")
            assert json.loads(saved.read_text())["contexts"]["main"] == {"urls": [server.url], "pinned_keys": [pin]}
            await run("context", "delete", "main", "--yes")
            assert "context use NAME' with one of: all" in (await run("status")).stderr


async def test_damaged_context_file_is_reported(tmp_path):
    (tmp_path / "contexts.json").write_text("{")
    assert "is damaged" in (await run_cli("status", environ={"ACME_MANAGER_CONFIG_DIR": str(tmp_path)})).stderr


@pytest.mark.exhaustive
async def test_client_certificate_and_proxy(tmp_path):
    async with open_tls_server(tmp_path, require_client_certificate=True) as (server, files, pin):
        tunnels = []

        async def copy(source, target):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    await target.send_all(data)
                await target.send_eof()

        async def tunnel(stream):
            request = b""
            while not request.endswith(b"\r\n\r\n"):
                request += await stream.receive_some()
            tunnels.append(request.decode())
            upstream = await server.connect()
            await stream.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(copy, stream, upstream)
                nursery.start_soon(copy, upstream, stream)

        async with open_tcp_server(tunnel) as proxy:
            environ = {
                "ACME_MANAGER_URL": "https://acme.test:8989/api/v1",
                "ACME_MANAGER_API_KEY": "admin",
                "ACME_MANAGER_PINNED_KEY": pin,
                "https_proxy": proxy.replace("//", "//ann:s%40fe@"),
            }
            refused = await run_cli("team", "list", environ=environ)
            assert (refused.exit_code, "client certificate" in refused.stderr) == (3, True)
            environ["ACME_MANAGER_CLIENT_CERT_FILE"] = str(files.chain)
            environ["ACME_MANAGER_CLIENT_KEY_FILE"] = str(files.key)
            assert (await run_cli("team", "list", "--json", environ=environ)).json() == []
        assert tunnels[-1].startswith("CONNECT acme.test:8989 ")
        assert "Proxy-Authorization: Basic YW5uOnNAZmU=" in tunnels[-1]


async def test_empty_page_does_not_end_a_list():
    pages = [build_response(200, [], Link='</x?after=a>; rel="next"'), build_response(200, [{"owner": "b"}])]
    async with open_scripted_server(*pages) as (environ, _):
        assert (await run_cli("team", "list", "--json", environ=environ)).json() == [{"owner": "b"}]


async def test_pages_are_followed_on_the_same_server_only():
    link = '<https://elsewhere.test/x?offset=0>; rel="first", <https://elsewhere.test/x?offset=1>; rel="next"'
    pages = [build_response(200, [{"owner": "a"}], Link=link), build_response(200, [{"owner": "b"}])]
    async with open_scripted_server(*pages) as (environ, requests):
        assert (await run_cli("team", "list", "--json", environ=environ)).json() == [{"owner": "a"}, {"owner": "b"}]
    assert requests[1].startswith("GET /api/v1/team?offset=1 ")


@pytest.mark.parametrize(("problem_type", "request_count"), [("not-leader", 2), ("outcome-unknown", 1)])
async def test_only_unprocessed_requests_are_repeated(monkeypatch, problem_type, request_count):
    monkeypatch.setattr(client, "_MAX_RETRY_DELAY_SECONDS", 0)
    failure = build_response(503, {"type": f"/problems/{problem_type}", "detail": "no leader"}, Retry_After="1")
    async with open_scripted_server(failure, build_response(202, {"certificates": 1})) as (environ, requests):
        result = await run_cli("alert", "retry", "1", environ=environ)
    assert (len(requests), result.exit_code) == (request_count, 0 if request_count == 2 else 1)


@pytest.mark.parametrize(
    ("first_problem", "request_count", "is_claimed"),
    [
        ({"type": "/problems/storage-unavailable", "nothing_changed": True}, 4, True),
        ({"type": "/problems/storage-unavailable"}, 1, False),
        ({"type": "/problems/not-leader"}, 4, False),
    ],
)
async def test_no_effect_is_claimed_only_if_no_attempt_had_any(monkeypatch, first_problem, request_count, is_claimed):
    delays = []
    monkeypatch.setattr(client, "time", SimpleNamespace(sleep=delays.append, monotonic=lambda: sum(delays)))
    problems = [first_problem, *[{"type": "/problems/no-quorum", "nothing_changed": True}] * 5]
    responses = [build_response(503, problem, Retry_After="5") for problem in problems]
    async with open_scripted_server(*responses) as (environ, requests):
        result = await run_cli("alert", "retry", "1", environ=environ)
    assert (result.exit_code, len(requests), "changed nothing" in result.stderr) == (1, request_count, is_claimed)


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (build_response(302, b"", Location="https://login.test/"), "redirects to https://login.test/"),
        (build_response(502, b"<html>"), "HTTP status 502, but not as ACME Manager does"),
        (build_response(200, b"<html>"), "is not JSON"),
        (build_response(200, b"[]", Content_Length="9"), "closed in the middle"),
        (b"SSH-2.0-OpenSSH\r\n", "is not HTTP"),
    ],
)
async def test_responses_of_other_programs_are_explained(response, message):
    async with open_scripted_server(response) as (environ, requests):
        result = await run_cli("team", "list", environ=environ)
    assert (result.exit_code, message in result.stderr, len(requests)) == (3, True, 1)


async def test_incomplete_export_keeps_the_old_file(tmp_path):
    file = tmp_path / "audit.jsonl"
    file.write_text("old")
    cut_off = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{}\n\r\n"
    async with open_scripted_server(cut_off) as (environ, _):
        result = await run_cli("audit", "export", "-o", str(file), environ=environ)
    assert (result.exit_code, file.read_text(), len([*tmp_path.iterdir()])) == (3, "old", 1)


async def run_on_terminal(arguments: list[str], environ: dict[str, str], answers: dict[str, str]) -> tuple[int, str]:
    """Run the installed program on a narrow terminal, answer its questions in turn, and return all of its output."""
    controller, terminal = pty.openpty()
    process = await trio.lowlevel.open_process(
        [Path(sys.executable).with_name("acme-manager"), *arguments],
        env={**environ, "TERM": "xterm", "COLUMNS": "60"},
        **dict.fromkeys(["stdin", "stdout"], terminal),
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    os.close(terminal)
    stream = trio.lowlevel.FdStream(controller)
    output = b""
    pending = list(answers.items())
    try:
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            with suppress(trio.BrokenResourceError):  # the program has closed the terminal
                async for data in stream:
                    output += data
                    if pending and pending[0][0].encode() in output:
                        await stream.send_all(f"{pending.pop(0)[1]}\n".encode())
            return await process.wait(), output.decode()
    finally:
        stream.close()
        process.kill()


@pytest.mark.exhaustive
async def test_on_a_terminal_login_asks_and_orders_show_progress(tmp_path):
    home = {"ACME_MANAGER_CONFIG_DIR": str(tmp_path)}
    async with open_tls_server(tmp_path) as (server, _, pin):
        token = server.api.token()["Authorization"].removeprefix("Bearer ")
        answers = {"Trust this key?": "y", "API token:": token}
        exit_code, output = await run_on_terminal(["login", server.url], home, answers)
        assert (exit_code, pin in output, token in output) == (0, True, False), output
        request = ["certificate", "request", "www.example.com", "--issuer", "test"]
        exit_code, output = await run_on_terminal(request, home, {})
        assert (exit_code, "Ordering www.example.com" in output) == (0, True), output
        exit_code, output = await run_on_terminal(["certificate", "delete", "www.example.com"], home, {"[y/N]": "n"})
        assert (exit_code, "Nothing was changed" in output) == (1, True), output


@pytest.mark.exhaustive
async def test_secrets_go_to_a_remote_http_url_only_if_allowed_for_that_server(tmp_path, monkeypatch):
    monkeypatch.setattr("acme_manager.admin_cli.api.connection.is_local_host", lambda _host: False)
    home = {"ACME_MANAGER_CONFIG_DIR": str(tmp_path)}
    permission = {"ACME_MANAGER_ALLOW_PLAIN_HTTP": "true"}
    async with open_server() as server:
        variables = home | {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
        result = await run_cli("whoami", environ=variables)
        assert (result.exit_code, "ACME_MANAGER_ALLOW_PLAIN_HTTP=true" in result.stderr) == (3, True)
        assert (await run_cli("whoami", environ=variables | permission)).exit_code == 0
        assert (await run_cli("login", server.url, environ=home, stdin="admin")).exit_code == 3

        saved = {"current": "old", "contexts": {"old": {"urls": [server.url], "api_key": "admin"}}}
        (tmp_path / "contexts.json").write_text(json.dumps(saved))
        result = await run_cli("whoami", environ=home | permission)
        assert result.exit_code == 3
        printed_arguments = result.stderr.partition("run: acme-manager ")[2].split()
        assert (await run_cli(*printed_arguments, environ=home, stdin="admin")).exit_code == 0
        assert (await run_cli("whoami", environ=home)).exit_code == 0
        other_server = variables | {"ACME_MANAGER_URL": server.url.replace("127.0.0.1", "localhost")}
        assert "has no TLS" in (await run_cli("whoami", environ=other_server)).stderr


async def test_login_explains_a_url_without_the_api():
    not_found = build_response(404, {"detail": "There is nothing at this address"})
    async with open_scripted_server(b"", not_found) as (environ, _):  # the first connection only checks the trust
        result = await run_cli("login", environ["ACME_MANAGER_URL"], stdin="key")
    assert "has no ACME Manager API" in result.stderr


@pytest.mark.exhaustive
async def test_text_from_the_server_never_controls_the_terminal():
    hostile = "[link=https://x.test][red]\x1b]0;title\x07\x9b2J\r\u202e"
    team = {"owner": hostile, "groups": ["g" * 60], "names": [], "certificates": 0, "max_certificates": 0}
    listing = build_response(200, [team])
    async with open_scripted_server(listing, listing, build_response(400, {"detail": hostile}), listing) as (
        environ,
        _,
    ):
        results = [await run_cli("team", "list", *options, environ=environ) for options in ([], ["--json"], [])]
        exit_code, wrapped = await run_on_terminal(["team", "list"], environ, {})
    for result in results:
        text = result.stdout + result.stderr
        assert "[red]" in text
        assert text.replace("\n", "").isprintable()
    assert exit_code == 0
    assert "[link=" in wrapped
    assert not any(sequence in wrapped for sequence in ("\x1b]", "\x07", "\x9b", "\u202e"))
