"""The mutual TLS tutorial, run as written against embedded storage, the agent, nginx and curl."""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from acme_manager.common.config.load import load_config
from acme_manager.domain.cluster.server_identity import ServerIdentity
from scripts.support.markdown_pages import Block, blocks
from tests.integration.site import eventually
from tests.support.embedded_cluster import open_embedded_cluster
from tests.support.fork_server import completed
from tests.support.manual import run_blocks
from tests.support.node import API_KEY, AS_ADMINISTRATOR, Node
from tests.support.preloaded_script import preloaded_admin_cli
from tests.support.program import free_port, new_folder

PAGE = "docs/certificates/mutual-tls.md"
# `nginx -s reload` returns before the old worker has exited. A reader is slower than nginx, but a test is not.
WAIT_FOR_RELOAD = "until grep -q 'exited with code' error.log; do sleep 0.05; done\n"


def tutorial_blocks() -> list[Block]:
    selected = []
    for block in blocks(PAGE):
        if block.run != "tested" or block.language not in {"bash", "console"}:
            continue
        selected.append(block)
        if "-s reload" in block.text:
            selected.append(block._replace(language="bash", text=WAIT_FOR_RELOAD))
    return selected


async def private_ca_is_ready(node: Node) -> bool:
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        issuers = (await client.get("/api/v1/issuers")).json()
    healthy = {issuer["name"] for issuer in issuers if issuer.get("health", {}).get("ok")}
    return healthy == {"private-client", "private-server"}


def stop_nginx(folder: Path) -> None:
    """Stop the tutorial's nginx if it still runs. As a daemon, nginx outlives the shell that started it."""
    with suppress(FileNotFoundError, ProcessLookupError):
        os.kill(int((folder / "nginx.pid").read_text()), signal.SIGTERM)


async def test_tutorial_ends_with_nginx_refusing_the_revoked_certificate(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path, count=1) as cluster:
        [node] = cluster.nodes
        init = await completed(["init", "--private-ca", "--tls"], folder=node.folder, env={})
        assert init.returncode == 0, init
        await node.start()
        await eventually(lambda: private_ca_is_ready(node))

        config = load_config(node.folder / "config.yml", {})
        variables = {
            "URL": node.url.replace("http:", "https:"),
            "API_KEY": API_KEY,
            "PIN": ServerIdentity(config.tls.secret).pin,
            "PORT": str(free_port()),
        }
        folder = new_folder(tmp_path, "mtls")
        try:
            with preloaded_admin_cli(tmp_path) as admin_cli:
                path = os.pathsep.join([str(admin_cli.parent), str(Path(sys.executable).parent), os.environ["PATH"]])
                await run_blocks(tutorial_blocks(), folder, {**variables, "PATH": path})
        finally:
            stop_nginx(folder)
