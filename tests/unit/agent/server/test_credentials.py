"""The agent's connection settings: token, server URLs and TLS."""

from __future__ import annotations

import ssl
import traceback
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
import trustme
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.admin_cli.api.contexts import parse_server_urls
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.credentials import TOKEN_CREDENTIAL_NAME, build_connection_settings
from acme_manager.agent.server.errors import describe_connection_error
from acme_manager.common.config.model import Flags, TlsConfig
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.net.errors import CLIENT_CERTIFICATE_REQUIRED_MESSAGE
from acme_manager.common.net.transport import ProxyAwareHttpTransport
from acme_manager.domain.access.token import encode_bearer_token
from acme_manager.domain.cluster.server_identity import ServerIdentity
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.support.program import LOOPBACK
from tests.support.tls import authority, client_context, server_files
from tests.unit.domain.text.samples import DAMAGE, SECRET
from tests.unit.server.api.socket_server import Recorder, serving

TOKEN = encode_bearer_token("id", "secret")


def read(environ: dict[str, str] | None = None, **flags: Any) -> ServerConnectionSettings:
    return build_connection_settings(AgentFlags(**flags), environ or {})


def test_first_available_token_source_wins(tmp_path: Path) -> None:
    variable, systemd, file, flag = (
        encode_bearer_token("id", source) for source in ("variable", "systemd", "file", "flag")
    )
    (tmp_path / TOKEN_CREDENTIAL_NAME).write_text(f"{systemd}\n")
    (tmp_path / "file").write_text(f"{file}\n")
    environ = {"ACME_MANAGER_TOKEN": variable}
    assert read(environ).token == variable
    environ["CREDENTIALS_DIRECTORY"] = str(tmp_path)
    assert read(environ).token == systemd
    named = str(tmp_path / "file")
    assert read(environ, token_file=named).token == file
    assert read(environ, token_file=named, manager_token=flag).token == flag
    assert flag not in repr(read(manager_token=flag))


def from_everywhere(folder: Path, content: bytes) -> list[tuple[dict[str, str], dict[str, str]]]:
    """Return variables and flags that supply one token through a file, a systemd credential, a variable and a flag."""
    (folder / TOKEN_CREDENTIAL_NAME).write_bytes(content)
    ways: list[tuple[dict[str, str], dict[str, str]]] = [
        ({}, {"token_file": str(folder / TOKEN_CREDENTIAL_NAME)}),
        ({"CREDENTIALS_DIRECTORY": str(folder)}, {}),
    ]
    if not content.startswith((b"\xff\xfe", b"\0")):
        text = content.decode(errors="surrogateescape")
        ways += [({"ACME_MANAGER_TOKEN": text}, {}), ({}, {"manager_token": text})]
    return ways


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "content",
    [*(text.encode() for text in DAMAGE.values()), f"{SECRET}\r\n".encode("utf-16")],
    ids=[*DAMAGE, "UTF-16"],
)
def test_a_damaged_token_works_like_a_clean_one(tmp_path: Path, content: bytes) -> None:
    for environ, flags in from_everywhere(tmp_path, content):
        assert read(environ, **flags).token == SECRET


@pytest.mark.parametrize(
    ("content", "expected_message"),
    [
        (f"{SECRET}\n{SECRET}\n".encode(), "more than one token"),
        (f"{SECRET[:50]}…".encode(), r"the character U\+2026"),
        (b"-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----\n", r"the character U\+002D"),
        (f"ACME_MANAGER_URL=https://x/api/v1\nACME_MANAGER_TOKEN={SECRET}\n".encode(), r"the character U\+003A"),
        (b"secret\xe4", r"not a text file|the character U\+DCE4"),
        (b"\x01secret", r"the character U\+0001"),
    ],
)
def test_invalid_token_is_described_but_never_quoted(tmp_path: Path, content: bytes, expected_message: str) -> None:
    for environ, flags in from_everywhere(tmp_path, content):
        with pytest.raises(ConfigInvalid, match=expected_message) as caught:
            read(environ, **flags)
        trace = "".join(traceback.format_exception(caught.value))
        assert "secret" not in trace
        assert SECRET[:8] not in trace


def test_other_token_formats_are_left_to_the_server_to_validate() -> None:
    assert read({"ACME_MANAGER_TOKEN": " the-token "}).token == "the-token"


def test_invalid_proxy_is_reported_if_all_servers_need_it() -> None:
    environ = {"ALL_PROXY": "socks5://127.0.0.1:1080"}
    behind, here = "https://acme.test/api/v1", "http://localhost:8989/api/v1"
    for url in (here, f"{behind},{here}"):
        assert here in read(environ, manager_token=TOKEN, manager_url=url).urls
    with pytest.raises(ConfigInvalid, match="ALL_PROXY") as caught:
        read(environ, manager_token=TOKEN, manager_url=behind)
    assert [error.where for error in caught.value.validation_errors] == ["ALL_PROXY"]


def test_the_variable_counts_only_while_the_flag_has_its_default() -> None:
    environ = {"ACME_MANAGER_URL": "https://b/api/v1"}
    assert read(environ, manager_token=TOKEN).urls == ("https://b/api/v1",)
    given = read(environ, manager_token=TOKEN, manager_url="https://c/api/v1, http://d:1/api/v1/")
    assert given.urls == ("https://c/api/v1", "http://d:1/api/v1")


def test_tls_verification_is_skipped_only_on_request() -> None:
    for skip, mode in ((False, ssl.CERT_REQUIRED), (True, ssl.CERT_NONE)):
        tls = read(manager_token=TOKEN, tls_skip_verify=skip, client_cert_file="/nowhere" if skip else "").tls
        assert tls is not None
        assert tls.verify_mode == mode


def test_tls_context_is_cached_until_a_file_changes(tmp_path: Path) -> None:
    files = server_files(tmp_path)
    given = {"tls_ca_file": files.ca, "client_cert_file": files.chain, "client_key_file": files.key}
    flags = {"manager_token": TOKEN, **{name: str(file) for name, file in given.items()}}
    seen = [read(**flags).tls, read(**flags).tls]
    for file in given.values():
        new = tmp_path / "new"
        new.write_bytes(file.read_bytes())
        new.replace(file)
        seen.append(read(**flags).tls)
    assert seen[0] is seen[1]
    assert len({id(context) for context in seen}) == 4


@pytest.mark.parametrize(
    ("flags", "where"),
    [
        ({"manager_token": ""}, "--client.token-file"),
        ({"token_file": "/nowhere"}, "--client.token-file"),
        ({"manager_url": "ftp://x/api/v1"}, "--client.manager-url"),
        ({"manager_url": ","}, "--client.manager-url"),
        ({"manager_url": "https://me:hush@x"}, "--client.manager-url"),
        ({"manager_url": "https://x/api/v1?token=hush"}, "--client.manager-url"),
        ({"tls_ca_file": "/nowhere"}, "--client.tls-ca-file"),
        ({"client_cert_file": "/nowhere"}, "--client.tls-cert-file"),
        ({"client_cert_file": "/nowhere", "client_key_file": "/nowhere"}, "--client.tls-cert-file"),
    ],
)
def test_invalid_setting_error_names_the_flag(flags: dict[str, Any], where: str) -> None:
    given = flags if "token_file" in flags else {"manager_token": TOKEN, **flags}
    with pytest.raises(ConfigInvalid) as caught:
        read(**given)
    assert [error.where for error in caught.value.validation_errors] == [where]
    assert "hush" not in str(caught.value)


def test_invalid_setting_error_names_the_variable() -> None:
    with pytest.raises(ConfigInvalid, match="ACME_MANAGER_URL: must be a URL like"):
        read({"ACME_MANAGER_URL": "ftp://x"}, manager_token=TOKEN)
    with pytest.raises(ConfigInvalid, match="ACME_MANAGER_PINNED_KEY: must be sha256//"):
        resolve_flags({"ACME_MANAGER_PINNED_KEY": "sha256//short"})


@pytest.mark.parametrize("text", ["https://a:8989", "a:8989/api/v1", "https://a/acme/ui/, [::1]:8989", "http://a/"])
def test_agent_accepts_the_urls_of_the_cli(text: str) -> None:
    expected = tuple(f"{url}/api/v1" for url in parse_server_urls(text, "URL"))
    assert read({"ACME_MANAGER_URL": text}, manager_token=TOKEN).urls == expected


def resolve_flags(environ: dict[str, str], **flags: Any) -> AgentFlags:
    environ = {"ACME_MANAGER_URL": "https://a", **environ}
    return AgentRunner.from_flags(AgentFlags(**flags), environ, CollectorRegistry()).flags


def test_tls_variables_of_the_cli_apply_unless_a_flag_replaces_them() -> None:
    pin = ServerIdentity(bytes(32)).pin
    pinned = {"ACME_MANAGER_PINNED_KEY": pin}
    assert resolve_flags(pinned) == AgentFlags(tls_pinned_key=pin)
    assert resolve_flags(pinned, tls_ca_file="ca") == AgentFlags(tls_ca_file="ca")
    assert resolve_flags({"ACME_MANAGER_CA_FILE": "ca"}) == AgentFlags(tls_ca_file="ca")
    combined = resolve_flags({"ACME_MANAGER_CLIENT_CERT_FILE": "both"})
    assert combined == AgentFlags(client_cert_file="both", client_key_file="both")
    with capture_logs() as logs:
        assert resolve_flags({**pinned, "ACME_MANAGER_URL": "http://a"}) == AgentFlags()
    assert "has no effect" in logs[0]["event"]


async def ask(url: str, pins: str) -> int:
    """Return the response status that an agent with a pinned server key gets."""
    settings = read(manager_token=TOKEN, manager_url=f"{url}/api/v1", tls_pinned_key=pins)
    assert settings.tls is not None
    wire = ProxyAwareHttpTransport(settings.tls, {}, max_connections=1, idle_timeout=1)
    async with httpx.AsyncClient(transport=wire) as client:
        return (await client.get(f"{url}/health")).status_code


@pytest.mark.exhaustive
async def test_pinned_key_identifies_the_server_regardless_of_its_certificate() -> None:
    settings = TlsConfig(secret=bytes(32))
    pin, other = ServerIdentity(bytes(32)).pin, ServerIdentity(bytes(31)).pin
    recorder = Recorder()
    async with serving(recorder.app, tls=ServerTlsManager(Flags(), settings, ["elsewhere"])) as server:
        for right in (pin, f'"{pin}"', pin.removeprefix("sha256//"), f"{other};{pin}", f"{pin}, {other}"):
            assert await ask(server.url, right) == 200
        request_count = len(recorder.scopes)
        with pytest.raises(httpx.ConnectError) as caught:
            await ask(server.url, other)
        assert f"the server's key is {pin}, which is not the pinned key" in str(caught.value)
        assert "--client.tls-pinned-key" in describe_connection_error(server.url, caught.value)
        assert len(recorder.scopes) == request_count


@pytest.mark.parametrize(
    ("ca", "names", "valid", "expected_message"),
    [
        (
            authority(),
            LOOPBACK,
            (2001, 2002),
            "(certificate has expired); the certificate must be replaced, unless this host's clock is wrong",
        ),
        (
            authority(),
            LOOPBACK,
            (2101, 2102),
            "the certificate must be replaced, unless this host's clock is wrong",
        ),
        (authority(), "elsewhere.test", (2001, 2101), "set --client.manager-url to a host name"),
        (trustme.CA(), LOOPBACK, (2001, 2101), "otherwise set --client.tls-ca-file to a file with"),
    ],
)
async def test_untrusted_certificate_error_gives_advice(
    ca: trustme.CA, names: str, valid: tuple[int, int], expected_message: str
) -> None:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    begin, end = (datetime(year, 1, 1, tzinfo=UTC) for year in valid)
    ca.issue_cert(names, not_before=begin, not_after=end).configure_cert(context)

    async def greet(client: trio.SSLStream[trio.SocketStream]) -> None:
        with suppress(trio.BrokenResourceError):
            await client.do_handshake()

    async with trio.open_nursery() as nursery:
        serve = partial(trio.serve_ssl_over_tcp, ssl_context=context, host=LOOPBACK)
        listeners = await nursery.start(serve, greet, 0)
        port = listeners[0].transport_listener.socket.getsockname()[1]
        wire = ProxyAwareHttpTransport(client_context(), {}, max_connections=1, idle_timeout=1)
        async with httpx.AsyncClient(transport=wire) as client:
            with pytest.raises(httpx.ConnectError) as caught:
                await client.get(f"https://{LOOPBACK}:{port}")
        assert expected_message in describe_connection_error("the server", caught.value)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("flags", "expected_message"),
    [
        ({"tls_pinned_key": "sha256//abc"}, "must be sha256// followed by a SHA-256 hash"),
        (
            {"tls_pinned_key": ServerIdentity(bytes(32)).pin, "manager_url": "http://x/api/v1"},
            "needs a server URL",
        ),
    ],
)
def test_a_pinned_key_that_would_not_protect_is_refused(flags: dict[str, str], expected_message: str) -> None:
    with pytest.raises(ConfigInvalid, match=expected_message) as caught:
        read(**{"manager_token": TOKEN, "manager_url": "https://x/api/v1", **flags})
    assert [error.where for error in caught.value.validation_errors] == ["--client.tls-pinned-key"]


def test_advice_for_a_refused_token_file_covers_enrolled_hosts(tmp_path: Path) -> None:
    (tmp_path / "token").write_text(TOKEN)
    assert "acme-manager host add" in read(token_file=str(tmp_path / "token")).token_advice


def test_unit_token_file_is_reread_with_the_credential_copy_as_fallback(tmp_path: Path) -> None:
    copied, file = encode_bearer_token("id", "copied"), tmp_path / "token"
    (tmp_path / TOKEN_CREDENTIAL_NAME).write_text(copied)
    environ = {"CREDENTIALS_DIRECTORY": str(tmp_path)}
    assert read(environ, token_file=str(file)).token == copied
    file.touch()
    assert read(environ, token_file=str(file)).token == copied
    for secret in ("one", "two"):
        file.write_text(encode_bearer_token("id", secret))
        assert read(environ, token_file=str(file)).token == encode_bearer_token("id", secret)
    with pytest.raises(ConfigInvalid, match="can't be read"):
        read(token_file="/nowhere")


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"for_setup": True}, "set --client.tls-cert-file and --client.tls-key-file for `setup`, and run it again"),
        (
            {"client_certificate_file": "/host.crt"},
            "client certificate /host.crt. Append the intermediate certificates",
        ),
    ],
)
def test_advice_about_a_client_certificate_depends_on_what_is_set(settings, advice):
    way = ServerConnectionSettings(urls=("https://acme.test/api/v1",), token="token", **settings)
    assert advice in describe_connection_error("the server", httpx.ReadError(CLIENT_CERTIFICATE_REQUIRED_MESSAGE), way)
