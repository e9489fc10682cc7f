"""The API behind common reverse proxies."""

from __future__ import annotations

import re
from contextlib import aclosing
from pathlib import Path

import attrs
import httpx
import pytest
import trio

from acme_manager.agent.relay.publishing import write_relay_settings
from acme_manager.agent.relay.settings import RelaySettings
from acme_manager.agent.relay.upstream import ChallengeFetcher
from acme_manager.common.config.model import Flags, TlsConfig
from tests.integration.api.documented_proxies import open_documented_proxy, read_proxy_config_from_manual, running
from tests.support.program import LOOPBACK, free_port
from tests.support.servers.reverse_proxies import haproxy
from tests.support.tls import authority, client_context, server_files
from tests.unit.server.api.socket_server import SOON, Recorder, open_server, serving
from tests.unit.server.services.harness import ALICE, certificate_params

pytestmark = pytest.mark.exhaustive

CHALLENGE = "/.well-known/acme-challenge/"
UPGRADE = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n"
PATH_TRAVERSALS = (
    "/metrics",
    "//metrics",
    "/%6Detrics",
    f"{CHALLENGE}../../metrics",
    f"{CHALLENGE}..%2f..%2fmetrics",
    f"{CHALLENGE}%2e%2e/%2e%2e/metrics",
    f"{CHALLENGE}x/../../../metrics",
    f"{CHALLENGE}/../..//metrics",
    f"{CHALLENGE}..\\..\\metrics",
    f"http://{CHALLENGE}/metrics",
    f"http://x{CHALLENGE}../../metrics",
    "http://x/metrics",
    "metrics",
)
# A common nginx setting for websockets. It forwards any protocol upgrade.
WEBSOCKETS = "proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;"
# Other common settings on port 80: deny dot files, and redirect to https.
USUAL = {
    "nginx": r"location ~ /\. { deny all; } location / { return 301 https://$host$request_uri; }",
    "apache": "RewriteEngine on\nRewriteRule ^ https://%{HTTP_HOST}%{REQUEST_URI} [R=301,L]",
}
CERTBOT_REDIRECT = "if ($host = 127.0.0.1) { return 301 https://$host$request_uri; } return 404;"
COMPRESSING = {
    "nginx": "gzip on; gzip_proxied any; gzip_types application/json; location / {{ proxy_pass http://{upstream}; }}",
    "haproxy": "listen all\n bind {at}\n compression algo gzip\n server a {upstream}",
    "caddyfile": "http://{at} {{\n encode gzip\n reverse_proxy {upstream}\n}}",
}


def for_challenges(proxy: str, upstream: str, at: str) -> str:
    """Return the configuration of a proxy that forwards only challenges. The first and the last node are down."""
    replacements = {
        "10.0.0.1:8989": f"{LOOPBACK}:{free_port()}",
        "10.0.0.2:8989": upstream,
        "10.0.0.3:8989": f"{LOOPBACK}:{free_port()}",
        "bind :::80 v4v6": f"bind {at}",
        "listen 80; listen [::]:80;": f"listen {at}; {WEBSOCKETS} {USUAL['nginx']}",
        "location ^~": f"{CERTBOT_REDIRECT} location ^~",
        "use_backend": "http-request redirect scheme https\n use_backend",
    }
    text = read_proxy_config_from_manual("docs/certificates/http-01.md", proxy, replacements)
    text = text.replace("http:// {", f"http://:{at.rpartition(':')[2]} {{\n    bind {LOOPBACK}")
    return f"{USUAL['apache']}\n{text}" if proxy == "apache" else text


async def ask(at: str, *requests: str) -> str:
    """Send these heads one after the other on one connection, each once there is an answer to the one before."""
    received = b""
    async with await trio.open_tcp_stream(LOOPBACK, int(at.rpartition(":")[2])) as stream:
        for request in requests:
            try:
                await stream.send_all(request.encode())
                with trio.fail_after(SOON):
                    received += await stream.receive_some(65536)
            except trio.BrokenResourceError:
                break
    return received.decode("latin-1")


@pytest.mark.parametrize("proxy", ["nginx", "apache", "haproxy", "caddyfile"])
async def test_challenge_proxy_exposes_no_other_path(proxy: str, tmp_path: Path) -> None:
    at, host = f"{LOOPBACK}:{free_port()}", "Host: 127.0.0.1\r\n"
    async with (
        open_server() as server,
        running(proxy, tmp_path, for_challenges(proxy, server.address, at), at) as at,
    ):
        challenge, metrics = f"GET {CHALLENGE}x HTTP/1.1\r\n{host}", f"GET /metrics HTTP/1.1\r\n{host}\r\n"
        assert "challenge id 'x' not found" in await ask(at, f"{challenge}\r\n")
        for upgrade in (UPGRADE, UPGRADE.replace("h2c", "H2C"), UPGRADE.replace("h2c", "websocket")):
            answer = await ask(at, f"{challenge}{upgrade}\r\n", metrics)
            assert "HTTP/1.1 101" not in answer
            assert "acme_manager_" not in answer
        for target in PATH_TRAVERSALS:
            answer = await ask(at, f"GET {target} HTTP/1.1\r\n{host}\r\n")
            assert answer.startswith("HTTP/1.")
            assert "acme_manager_" not in answer, target
            assert " 200 " not in answer.partition("\r\n")[0], target


HOP = {"X-Acme-Manager-Hop": "other"}
TERMINATING = {
    "nginx": """
        listen {at} ssl; ssl_certificate {pem}; ssl_certificate_key {pem};
        location / {{ proxy_http_version 1.1; proxy_set_header Host $http_host; proxy_pass http://{upstream}; }}
    """,
    "haproxy": "listen all\n bind {at} ssl crt {pem}\n server a {upstream}",
    "caddyfile": "https://{at} {{\n tls {pem} {pem}\n reverse_proxy {upstream}\n}}",
}


@pytest.mark.parametrize("proxy", list(TERMINATING))
async def test_tls_terminating_proxy_causes_no_redirect_loop(proxy: str, tmp_path: Path) -> None:
    files = server_files(tmp_path)
    pem = tmp_path / "all.pem"
    pem.write_bytes(files.chain.read_bytes() + files.key.read_bytes())
    at = f"{LOOPBACK}:{free_port()}"
    flags = Flags(tls_cert_file=str(files.chain), tls_key_file=str(files.key))
    async with open_server(flags=flags) as server:
        lines = TERMINATING[proxy].format(upstream=server.address, at=at, pem=pem)
        async with (
            running(proxy, tmp_path, lines, at),
            httpx.AsyncClient(verify=client_context(), trust_env=False, timeout=SOON) as browser,
        ):
            answer = await browser.get(f"https://{at}/ui/", headers={"Accept": "text/html"})
            assert (answer.status_code, answer.json()["type"]) == (400, "/problems/needs-tls")


@pytest.mark.parametrize("proxy", ["nginx", "apache", "haproxy", "caddyfile"])
async def test_nodes_without_tls_send_keys_through_a_proxy_that_terminates_tls(proxy: str, tmp_path: Path) -> None:
    async with (
        open_documented_proxy(proxy, tmp_path, {}, has_node_tls=False) as (server, url),
        httpx.AsyncClient(base_url=url, verify=client_context(), trust_env=False, timeout=SOON) as client,
    ):
        # A local proxy that names only local clients needs no X-Forwarded-Proto.
        client.headers.update(server.api.token() | {"X-Forwarded-For": "192.0.2.7"})
        body = {"issuer": "test", "domain": "a.example"}
        for response in (
            await client.post("/api/v1/certificate", json=body),
            await client.put("/api/v1/certificate", json=body | {"labels": "a=b"}),
            await client.get("/api/v1/certificate/test/a.example"),
        ):
            assert "PRIVATE KEY" in response.raise_for_status().json()["private_key"]


@pytest.mark.parametrize("proxy", ["nginx", "apache", "haproxy", "caddyfile"])
async def test_ui_and_api_reach_the_running_node_through_a_proxy(proxy: str, tmp_path: Path) -> None:
    async with (
        open_documented_proxy(proxy, tmp_path, {}) as (server, url),
        httpx.AsyncClient(base_url=url, verify=client_context(), trust_env=False, timeout=SOON) as browser,
    ):
        settings = RelaySettings(agent_config="", urls=(url,), ca_certificates=authority().cert_pem.bytes().decode())
        write_relay_settings(tmp_path / "relay.json", settings)
        async with aclosing(ChallengeFetcher(tmp_path / "relay.json", {})) as relay:
            assert (await relay.fetch("unknown")).status == 404
        login = await browser.get("/ui/login")
        assert "Content-Encoding" not in login.headers
        form = re.findall(r'<input type="hidden" name="(.*?)" value="(.*?)"', login.text)
        entered = await browser.post("/ui/login", data={**dict(form), "secret": "admin"})
        assert re.search("(?m)acme_manager_session=.*; Secure", entered.headers["Set-Cookie"])
        server.api.harness.cluster.leading = False
        for _ in range(2):  # what one caller is refused is no reason to refuse others
            refused = await browser.put("/api/v1/certificate", headers=server.api.token() | HOP)
            assert refused.status_code in {503, 502}  # nginx then tries the nodes that are down
        for _ in range(6):  # whichever node's turn it is
            answer = await browser.get("/ui/certificates")
            assert answer.status_code == 200, answer.text
        assert (await browser.get("/api/v1/issuers", headers={"X-API-Key": "admin"})).status_code == 200


@pytest.mark.parametrize("proxy", list(COMPRESSING))
async def test_etag_from_compressing_proxy_is_accepted(proxy: str, tmp_path: Path) -> None:
    at = f"{LOOPBACK}:{free_port()}"
    async with open_server() as server:
        await server.api.harness.certificates.request(ALICE, certificate_params())
        settings = server.api.services.settings  # the response has the private key
        settings.apply_config(attrs.evolve(settings.config, tls=TlsConfig(allow_plain_http=True)))
        lines = COMPRESSING[proxy].format(upstream=server.address, at=at)
        async with (
            running(proxy, tmp_path, lines, at) as at,
            httpx.AsyncClient(base_url=f"http://{at}/api/v1/", trust_env=False, timeout=SOON) as client,
        ):
            caller = server.api.token()
            read = await client.get("certificate/test/example.com", headers=caller)
            assert read.headers["Content-Encoding"] == "gzip"
            changed = {"domain": "example.com", "issuer": "test", "labels": "team=a"}
            versions = {"If-Match": read.headers["ETag"]}
            answer = await client.put("certificate", json=changed, headers=caller | versions)
            assert answer.status_code == 200, answer.text


async def test_proxy_protocol_is_accepted_only_from_trusted_addresses(tmp_path: Path) -> None:
    files, ports = server_files(tmp_path), (free_port(), free_port())
    recorder, flags = Recorder(), Flags(tls_cert_file=str(files.chain), tls_key_file=str(files.key))

    async def seen(port: int, method: str = "GET") -> str:
        wire = httpx.AsyncHTTPTransport(verify=client_context(), local_address="127.0.0.9")
        async with httpx.AsyncClient(transport=wire, timeout=SOON) as client:
            assert (await client.request(method, f"https://{LOOPBACK}:{port}/")).status_code == 200
        return str(recorder.scopes[-1]["client"][0])

    trusting = attrs.evolve(flags, proxy_protocol_from="192.0.2.7, 127.0.0.0/29")
    async with serving(recorder.app, trusting) as server, serving(recorder.app, flags) as wary:
        rules = [
            f"listen v{version}\n mode tcp\n bind {LOOPBACK}:{port}\n server a {server.address} check {option}"
            for version, (port, option) in enumerate(zip(ports, ("send-proxy", "send-proxy-v2"), strict=True))
        ]
        wary_port = free_port()
        rules.append(f"listen wary\n mode tcp\n bind {LOOPBACK}:{wary_port}\n server a {wary.address} send-proxy")
        async with haproxy(tmp_path, "\n".join(rules), ports[0]):
            assert [await seen(port) for port in ports] == ["127.0.0.9"] * 2
            assert await seen(int(server.address.rpartition(":")[2]), "POST") == "127.0.0.9"  # without a proxy
            with pytest.raises(httpx.TransportError):
                await seen(wary_port)
