"""A host on which certbot and nginx manage a certificate."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import trio

from tests.integration.agent.web_host import WebHost
from tests.support.loopback_address import ADDRESS
from tests.support.servers.pebble import Pebble

CERTBOT = Path(sys.executable).with_name("certbot")
NAME = "www.example.test"
SERVER = f"""\
server {{ listen {ADDRESS}:80; server_name {NAME}; root /nowhere; %s }}
server {{ listen {ADDRESS}:443 ssl; server_name {NAME}; ssl_certificate %s; ssl_certificate_key %s; }}
"""


async def certbot(folder: Path, ca: Pebble, *words: str, config: Path | None = None) -> Path:
    """Obtain a certificate with certbot, and return the folder that replaces /etc/letsencrypt."""
    config = config or folder / "config"
    account = ["--agree-tos", "--register-unsafely-without-email", "--server", ca.directory]
    await run_certbot(folder, ca, config, "certonly", *account, *words)
    return config


async def run_certbot(folder: Path, ca: Pebble, config: Path, *words: str) -> None:
    folders = {"config": config, "work": folder / "work", "logs": folder / "logs"}
    command = [str(CERTBOT), *words, "--non-interactive", *(f"--{kind}-dir={path}" for kind, path in folders.items())]
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "REQUESTS_CA_BUNDLE": str(ca.ca_pem)}
    with trio.fail_after(60):
        result = await trio.run_process(command, env=env, capture_stdout=True, capture_stderr=True, check=False)
    assert result.returncode == 0, result


async def reload_nginx(host: WebHost, servers: str) -> None:
    """Reload nginx with other directives, and return when no worker uses the old directives."""
    host.site.write_text(servers)
    await trio.run_process([f"{host.folder}/bin/nginx", "-s", "reload"], capture_stderr=True)
