"""A host on which certbot and nginx manage a certificate."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import httpx
import trio

from tests.integration.agent.web_host import ADDRESS, WebHost
from tests.integration.site import eventually
from tests.parts.pebble import Pebble

CERTBOT = Path(sys.executable).with_name("certbot")
NAME = "www.example.test"
SERVER = f"""\
server {{ listen {ADDRESS}:80; server_name {NAME}; root /nowhere; %s }}
server {{ listen {ADDRESS}:443 ssl; server_name {NAME}; ssl_certificate %s; ssl_certificate_key %s; }}
"""


async def certbot(folder: Path, ca: Pebble, *words: str) -> Path:
    """Obtain a certificate with certbot, and return the folder that replaces /etc/letsencrypt."""
    folders = {kind: folder / kind for kind in ("config", "work", "logs")}
    command = [str(CERTBOT), "certonly", "--non-interactive", "--agree-tos", "--register-unsafely-without-email"]
    command += ["--server", ca.directory, *(f"--{kind}-dir={path}" for kind, path in folders.items()), *words]
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "REQUESTS_CA_BUNDLE": str(ca.ca_pem)}
    with trio.fail_after(60):
        await trio.run_process(command, env=env, capture_stdout=True, capture_stderr=True)
    return folders["config"]


async def reload_nginx(host: WebHost, servers: str) -> None:
    """Reload nginx with other directives. nginx briefly keeps using the old configuration after a reload."""
    version = str(len(servers))
    host.site.write_text(f"{servers}\nserver {{ listen {ADDRESS}:80; server_name version; return 200 {version}; }}")
    await trio.run_process([f"{host.folder}/bin/nginx", "-s", "reload"], capture_stderr=True)
    async with httpx.AsyncClient(headers={"Host": "version"}, trust_env=False) as client:

        async def answers() -> bool:
            return (await client.get(f"http://{ADDRESS}/")).text == version

        await eventually(answers)
