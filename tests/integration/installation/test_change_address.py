"""Follows the manual's procedure for a new host name and port, with clients that verify the server's name."""

from __future__ import annotations

import base64
import re
import shlex
import signal
import socket
import ssl
from functools import partial
from pathlib import Path

import httpx
import trio
import yaml

from acme_manager.agent.run.runner import OK
from acme_manager.domain.certificates.chain import describe_chain
from scripts.support.markdown_pages import blocks
from tests.integration.site import case, eventually
from tests.support.admin_cli import run_cli
from tests.support.agent import agent_of
from tests.support.embedded_cluster import open_embedded_cluster
from tests.support.fork_server import completed
from tests.support.mutual_tls import ISSUERS, SERVER_ISSUER
from tests.support.node import API_KEY, Node
from tests.support.program import WAIT_TIMEOUT_SECONDS, free_port, get

OLD_HOST = "127.0.0.1"
NEW_HOST = "localhost"
DOMAIN = "www.example.test"


def read_procedure(old_port: str, new_port: str) -> list[str]:
    """Return the procedure's blocks, with the addresses of the test."""
    values = {"old.example.com": OLD_HOST, "new.example.com": NEW_HOST, "8989": old_port, "9443": new_port}
    pattern = re.compile("|".join(map(re.escape, values)))
    return [
        pattern.sub(lambda match: values[match[0]], block.text).strip()
        for block in blocks("docs/installation/https.md")
        if block.heading == "Change the host name or port"
    ]


async def run_init_and_reload(server: Node, commands: str) -> None:
    init, reload = commands.splitlines()
    arguments = [*shlex.split(init)[1:], f"--config-path={server.folder}/config.yml"]
    result = await completed(arguments, folder=server.folder, env=server.program.env)
    assert (result.returncode, reload) == (0, "systemctl reload acme-manager"), result
    server.program.send(signal.SIGHUP)


async def restart_with_changes(server: Node, settings: str, flags: str) -> None:
    path = server.folder / "config.yml"
    config = yaml.safe_load(path.read_text())
    for section, values in yaml.safe_load(settings).items():
        config[section] = config.get(section, {}) | values
    await server.program.stop()
    path.write_text(yaml.safe_dump(config))
    flag, _, port = flags.removeprefix("FLAGS=").strip('"').partition(":")
    address = f"{OLD_HOST}:{port}"  # only on loopback
    server.program.argv = tuple(flag + address if word.startswith(flag) else word for word in server.program.argv)
    server.url = f"https://{address}"
    await server.start()


async def run_command(root_file: Path, line: str) -> str:
    words = shlex.split(line)[1:]
    if words[0] == "login":
        words += ["--ca-file", str(root_file)]
    result = await run_cli(*words, environ={"ACME_MANAGER_CONFIG_DIR": str(root_file.parent / "cli")}, stdin=API_KEY)
    assert result.exit_code == 0, (line, result)
    return result.stdout


async def try_saving_root(root_file: Path, server: Node) -> bool:
    async with server.anonymous() as client:
        response = await client.get(f"/api/v1/issuers/{SERVER_ISSUER}/root.crt")
    await trio.Path(root_file).write_bytes(response.content)
    return response.is_success


async def has_trusted_certificate(root_file: Path, url: str) -> bool:
    async with httpx.AsyncClient(verify=ssl.create_default_context(cafile=root_file), trust_env=False) as client:
        try:
            return (await client.get(f"{url}/ready", timeout=WAIT_TIMEOUT_SECONDS)).is_success
        except httpx.ConnectError:
            return False


async def test_agent_stays_connected_while_name_and_port_change(tmp_path: Path) -> None:
    tls = {"secret": base64.b64encode(bytes(range(32))).decode(), "names": [OLD_HOST], "issuer": SERVER_ISSUER}
    root_file = tmp_path / "root.pem"

    run = partial(run_command, root_file)
    is_trusted = partial(has_trusted_certificate, root_file)
    async with open_embedded_cluster(tmp_path, count=1, issuers=ISSUERS, sections={"tls": tls}) as cluster:
        [server] = cluster.nodes
        await server.start()
        old_port = server.url.rpartition(":")[2]
        new_port = str(free_port())
        add_name, agent_urls, settings, flags, log_in, remove_name = read_procedure(old_port, new_port)

        await eventually(partial(try_saving_root, root_file, server))
        await eventually(partial(is_trusted, server.url))
        await run(f"acme-manager login {server.url}")
        await run(f"acme-manager certificate request {DOMAIN} --name www --issuer {SERVER_ISSUER} --owner web")
        agent = agent_of(tmp_path, server.url, await server.new_token("web"))
        agent.configure({"install": "www"})
        trust_flag = f"--client.tls-ca-file={root_file}"

        async def is_deployed() -> bool:
            leaf = await run("acme-manager certificate download www --part leaf")
            installed = agent.certificates / "www.crt"
            return installed.exists() and leaf in installed.read_text()

        *switch_context, list_hosts = log_in.splitlines()

        async def is_host_listed() -> bool:
            return socket.gethostname() in await run(list_hosts)

        with case("step 1"):
            await run_init_and_reload(server, add_name)
            await eventually(partial(is_trusted, f"https://{NEW_HOST}:{old_port}"))
        agent.url = agent_urls.removeprefix("ACME_MANAGER_URL=")
        with case("steps 2 to 4, with one agent process"), agent.serving(trust_flag, "--server.listen-address="):
            await eventually(is_deployed)
            await restart_with_changes(server, settings, flags)
            for line in switch_context:
                await run(line)
            await run("acme-manager certificate renew www")
            await eventually(is_deployed)
            # If the restart has interrupted the agent's first report, only this second run has sent a report.
            await eventually(is_host_listed)

        async def has_renewal_new_crl_url() -> bool:
            await run("acme-manager certificate renew www")
            [leaf] = describe_chain(await run("acme-manager certificate download www --part leaf"))
            urls = [url for url in leaf.crl_urls if url.startswith(f"http://{NEW_HOST}:{new_port}/")]
            return bool(urls) and (await get(urls[0])).is_success

        await eventually(has_renewal_new_crl_url)  # the leader configures the CA in the background

        async def is_old_name_removed() -> bool:
            return not await is_trusted(server.url)

        with case("step 5"):
            agent.url = agent.url.partition(",")[2]
            await run_init_and_reload(server, remove_name)
            await eventually(is_old_name_removed)
            assert (await agent.once(trust_flag)).exit_code == OK
