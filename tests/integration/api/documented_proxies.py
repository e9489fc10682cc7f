"""Runs reverse proxies with the configurations in the manual."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from acme_manager.common.config.model import Flags
from scripts.support.markdown_pages import blocks
from tests.support.program import LOOPBACK, free_port
from tests.support.servers.nginx import nginx
from tests.support.servers.reverse_proxies import apache, caddy_proxy, haproxy
from tests.support.tls import server_files
from tests.unit.server.api.socket_server import Server, open_server

DEBIAN = {"nginx": "gzip on;\n", "apache": "AddOutputFilterByType DEFLATE text/html\n"}  # by default


@asynccontextmanager
async def running(proxy: str, folder: Path, lines: str, at: str) -> AsyncIterator[str]:
    """A proxy with these lines. Yields where it listens: nginx chooses that itself if there is no `server` in them."""
    if proxy == "nginx" and "upstream " in lines:
        async with nginx(folder, {}, lines):
            yield at
    elif proxy == "nginx":
        async with nginx(folder, {LOOPBACK: lines}) as port:
            yield f"{LOOPBACK}:{port}"
    else:
        start = {"apache": apache, "haproxy": haproxy, "caddyfile": caddy_proxy}[proxy]
        async with start(folder, lines, int(at.rpartition(":")[2])):
            yield at


def read_proxy_config_from_manual(page: str, proxy: str, replacements: dict[str, str]) -> str:
    """Return a manual page's configuration for a proxy, with the test's values filled in."""
    text = next(block.text for block in blocks(page) if (block.language, block.run) == (proxy, "tested"))
    for placeholder, value in replacements.items():
        text = text.replace(placeholder, value)
    return text


@asynccontextmanager
async def open_documented_proxy(
    proxy: str, tmp_path: Path, changes: dict[str, str], *, has_node_tls: bool = True
) -> AsyncIterator[tuple[Server, str]]:
    """Yield a node and the URL of a proxy that has the manual's configuration, with these texts replaced."""
    files, at = server_files(tmp_path), f"{LOOPBACK}:{free_port()}"
    pem = tmp_path / "all.pem"
    pem.write_bytes(files.chain.read_bytes() + files.key.read_bytes())
    flags = Flags(tls_cert_file=str(files.chain), tls_key_file=str(files.key))
    async with open_server(flags=flags if has_node_tls else None) as server:
        replacements = {
            "10.0.0.1:8989": server.address,
            "10.0.0.2:8989": f"{LOOPBACK}:{free_port()}",
            "10.0.0.3:8989": f"{LOOPBACK}:{free_port()}",
            "listen 443 ssl;\n    listen [::]:443 ssl;": f"listen {at} ssl;",
            "/etc/ssl/acme.example.com.pem": str(pem),
            "/etc/ssl/acme.example.com.key": str(pem),
            "bind :443,:::443 v6only": f"bind {at}",
            "/etc/haproxy/acme.example.com.pem": str(pem),
            "acme.example.com {": f"https://{at} {{\n tls {pem} {pem}",
        }
        lines = read_proxy_config_from_manual("docs/installation/https.md", proxy, replacements | changes)
        if not has_node_tls:
            lines = re.sub(r"(proxy_pass|ProxyPass /|reverse_proxy) https:", r"\1 http:", lines)
            lines = lines.replace(" ssl verify none", "").replace("tls_insecure_skip_verify", "")
        if proxy == "apache":
            lines = f"SSLEngine on\nSSLCertificateFile {pem}\n{lines}"
        lines = f"{DEBIAN.get(proxy, '')}{lines}"
        async with nginx(tmp_path, {}, lines) if proxy == "nginx" else running(proxy, tmp_path, lines, at):
            yield server, f"https://{at}"
