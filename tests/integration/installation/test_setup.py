"""From empty folders to two nodes with `init`, `invite` and `join`, as docs/installation/install.md has it."""

from __future__ import annotations

import fcntl
import io
import re
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.server.cli import main as server
from tests.integration.site import RECORDS, ZONES, eventually
from tests.support.node import Node, dns_environment, dotenv, node_in
from tests.support.program import free_ports, new_folder
from tests.support.servers.bind import bind
from tests.support.servers.openbao import openbao
from tests.support.servers.pebble import pebble

HERE = "127.0.0.1"
Run = Callable[..., Awaitable[str]]


@pytest.fixture(name="run")
def fixture_run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a server command on a folder's files, with given input, and returns its output."""

    async def run(folder: Path, command: str, *words: str, typed: str = "") -> str:
        monkeypatch.setattr("sys.stdin", io.StringIO(typed))
        files = (f"--config-path={folder}/config.yml", f"--env-config-path={folder}/.env")
        code = await trio.to_thread.run_sync(server.main, [command, *words, *files])
        output = capsys.readouterr()
        assert code == 0, output
        return output.out

    return run


def find_output_line(pattern: str, output: str) -> str:
    match = re.search(rf"^ +({pattern})$", output, re.MULTILINE)
    assert match, output
    return match[1]


async def assert_setup_is_audited(node: Node, api_key: str, invited: str) -> None:
    """Check that the audit log has the invitation, the join, the late join attempt, and the API key's owner."""
    async with node.anonymous(**{"X-API-Key": api_key}) as client:

        async def are_noted() -> bool:
            entries = (await client.get("/api/v1/audit")).json()["entries"]
            return {(entry["action"], entry.get("object"), entry.get("status")) for entry in entries} >= {
                ("ring.invite", invited, None),
                ("ring.join", invited, 200),
                ("ring.join", invited, 409),
                ("api_key.replace", "me@example.test", None),
            }

        await eventually(are_noted)
        (made,) = (await client.get("/api/v1/audit?action=token.create")).json()["entries"]
        assert made["purpose"] == "me@example.test"


def test_join_on_existing_server_works_after_the_suggested_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("config.yml", "storage.secret"):
        (tmp_path / name).write_text("of the old server")
    words = ["join", f"https://{HERE}:1", f"--config-path={tmp_path}/config.yml"]
    (tmp_path / "storage").mkdir()
    with (tmp_path / "storage/lock").open("wb") as lock:  # as a running server holds it
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert server.main(words) == 1
        output = capsys.readouterr().err
        assert "join a cluster, stop that server and run:\n" in output
        subprocess.run(["sh", "-ec", find_output_line("mv .*", output)], check=True)
        assert server.main(words) == 1
        assert capsys.readouterr().err.endswith("join a cluster, stop that server\n")
    assert {file.name for file in tmp_path.glob("old-*/*")} == {"config.yml", "storage.secret"}
    assert server.main(words) == 1
    assert "can't be reached" in capsys.readouterr().err


async def test_two_nodes_are_set_up_from_nothing(tmp_path: Path, run: Run) -> None:
    first, second = (new_folder(tmp_path, name) for name in ("first", "second"))
    api, other_api, ring, other_ring = free_ports(4)

    def at(folder: Path, name: str, port: int, ring_port: int) -> Node:
        place = (f"--ring.instance-id={name}", f"--ring.instance-addr={HERE}", f"--ring.instance-port={ring_port}")
        return node_in(folder, f"{HERE}:{port}", place, name=name)

    async with (
        bind(tmp_path, ZONES, records=RECORDS) as dns,
        openbao(tmp_path) as bao,
        pebble(tmp_path, dns=dns.at) as ca,
    ):
        secrets = {**dns_environment(dns), "VAULT_ROLE_ID": bao.role_id, "VAULT_SECRET_ID": bao.secret_id}
        answers = {
            "ca": ca.directory,
            "ca-bundle": ca.ca_pem,
            "issuer": "pebble",
            "contact": "me@example.test",
            "challenge": "rfc2136",
            "domain": "www.example.test",
            "storage": bao.url,
            "variables": "-",
        }
        output = await run(
            first, "init", *(f"--{name}={value}" for name, value in answers.items()), typed=dotenv(secrets)
        )
        assert "all queried servers show the record" in output
        assert find_output_line(r"sha256//\S{44}", output)
        first_node = at(first, "one", api, ring)
        nodes = [first_node]
        assert first_node.url.startswith("https:")
        try:
            await first_node.start()
            async with first_node.anonymous(**{"X-API-Key": find_output_line(r"\S{43}", output)}) as client:
                body = {"username": "me", "scope": ["create", "read", "update"]}
                first_node.token = (await client.post("/api/v1/token", json=body)).json()["token"]
            async with first_node.client() as client:
                request = {"issuer": "pebble", "domain": "www.example.test"}
                issued = await client.post("/api/v1/certificate", json=request)
                assert issued.status_code == 201, issued.text

            init_output, output = (
                output,
                await run(first, "invite", f"{HERE}:{other_ring}", f"--server={first_node.url}"),
            )
            code = find_output_line(r"[a-z2-7]{4}(?:-[a-z2-7]{4}){5}", output)
            assert find_output_line("acme-manager-server join .*", output).endswith(first_node.url)
            join_output = await run(second, "join", first_node.url, "--ring.instance-id=two", typed=f"{code}\n")
            assert find_output_line("acme-manager-server --config-path=.*", join_output).endswith(
                " --ring.instance-id=two"
            )
            async with first_node.anonymous() as stranger:  # a second use of the code is refused and audited
                assert (await stranger.post(f"/api/v1/invitation/{InvitationCode.parse(code).id}")).status_code == 409
            second_node = at(second, "two", other_api, other_ring)
            nodes.append(second_node)
            second_node.token = first_node.token
            assert second_node.url.startswith("https:")
            await second_node.start()
            async with second_node.client() as client:

                async def together() -> bool:
                    members = (await client.get("/ring")).json()["shards"]
                    return {node["id"] for node in members if node["voter"]} == {"one", "two"}

                await eventually(together)
                path = "/api/v1/certificate/pebble/www.example.test"
                assert (await client.get(path)).json()["serial"] == issued.json()["serial"]
                async with first_node.client() as other:
                    for caller in (client, other):  # one of them forwards it to the leader
                        renewed = await caller.post("/api/v1/certificate/renew", json=request)
                        assert renewed.status_code == 200, renewed.text
            assert "The old key stays valid until" in await run(first, "api-key")
            await assert_setup_is_audited(first_node, find_output_line(r"\S{43}", init_output), f"{HERE}:{other_ring}")
        finally:
            for node in nodes:
                node.program.kill()
