"""Cleanup of real storage, under the shipped policy and under an insufficient one, with two real CAs."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio

from acme_manager.domain.certificates.keys import parse_leaf_certificate
from tests.fakes.secrets import DAY, secret
from tests.integration.site import eventually
from tests.support.fork_server import completed
from tests.support.node import AS_ADMINISTRATOR, COMMAND, Node, node
from tests.support.servers.openbao import POLICY, OpenBao, openbao
from tests.support.servers.pebble import Pebble, pebble

NOW = datetime.now(UTC)  # noqa: TID251 the program under test has no other clock either
WEB, GO, DELETED = "certificates/alice/long/www.example.com", "certificates/alice/go", "certificates/alice/gone"
NOTES, BACKUP = "certificates/alice/notes", "certificates/alice/long/backup.example.com"


async def history(bao: OpenBao, key: str) -> list[str]:
    """Return the state of each version of a secret."""
    versions = (await bao.api("GET", f"secret/metadata/{key}"))["data"]["versions"]
    states = sorted(
        (int(number), metadata["destroyed"], bool(metadata["deletion_time"])) for number, metadata in versions.items()
    )
    return ["destroyed" if destroyed else "deleted" if deleted else "there" for _, destroyed, deleted in states]


async def fill(bao: OpenBao) -> None:
    """Fill storage with old certificates, and with data that other programs wrote."""
    for days in (-30, -3, 60):
        await bao.write(WEB, secret(days, now=NOW, issuer="long"))
        renewal = f"{NOW + 30 * DAY:%Y-%m-%d %H:%M:%S} +0100 CET"
        named = {"issuer": "long", "domain": "go.example.com", "renewal_date": renewal}
        await bao.write(GO, secret(days, now=NOW, name="go", **named))
        await bao.write(DELETED, secret(days, now=NOW, name="gone"))
    await bao.api("DELETE", f"secret/data/{DELETED}")
    for text in ("mine", "still mine"):
        await bao.write(NOTES, {"text": text})
    await bao.write(BACKUP, secret(-30, now=NOW, issuer="long", domain="backup.example.com"))
    await bao.write(BACKUP, {"cert": "C", "key": "K", "ca_issuer": "I"})


async def all_of(bao: OpenBao) -> dict[str, list[str]]:
    return {key: await history(bao, key) for key in (WEB, GO, DELETED, NOTES, BACKUP)}


async def dry_run(running: Node) -> str:
    done = await completed(
        [*running.program.argv[len(COMMAND) :], "--cleanup.dry-run"], folder=running.folder, env=running.program.env
    )
    assert done.returncode == 0, done
    return (done.stdout + done.stderr).decode()


async def metric(running: Node, action: str) -> float:
    async with running.anonymous() as client:
        text = (await client.get("/metrics")).text
    match = re.search(rf'^acme_manager_cleanup_actions_total{{action="{action}"}} (\S+)$', text, re.MULTILINE)
    return float(match.group(1)) if match else 0


async def issue_and_replace(running: Node) -> int:
    """Issue a short-lived certificate, replace it with one from the other CA, and return the old serial number."""
    async with running.client() as client:
        request: dict[str, Any] = {"name": "brief", "domain": "brief.example.com", "issuer": "brief"}
        first = await client.post("/api/v1/certificate", json=request)
        assert first.status_code == 201, first.text
        second = await client.put("/api/v1/certificate", json={**request, "issuer": "long"})
        assert second.status_code == 200, second.text
    return int(parse_leaf_certificate(first.json()["cert"]).serial, 16)


async def test_cleanup_removes_expired_versions_and_keeps_foreign_data(tmp_path: Path) -> None:
    async with (
        openbao(tmp_path) as bao,
        pebble(tmp_path, validity=20, always_valid=True, chain_length=1) as brief,
        pebble(tmp_path, always_valid=True) as long,
    ):
        await fill(bao)
        before = await all_of(bao)
        cas: dict[str, Pebble] = {"brief": brief, "long": long}
        issuers = {
            name: {"ca_dir_url": ca.directory, "ca_bundle": str(ca.ca_pem), "http_challenge": "kvring"}
            for name, ca in cas.items()
        }
        async with node(tmp_path, bao=bao, issuers=issuers, a_day_later=True) as running:
            await running.new_token("leaver")
            (token,) = await bao.keys("tokens/leaver")
            await bao.api("DELETE", f"secret/data/tokens/leaver/{token}")

            # The command's dry run and the API list the same actions, and change nothing.
            output = await dry_run(running)
            assert f"destroy {WEB} version 1: expired on " in output
            assert (
                f"skip    {NOTES}: contains data that ACME Manager did not write: "
                f"version 1 has fields that ACME Manager does not write: text\n" in output
            )
            assert "6 to destroy, 1 to purge, 2 to skip. Nothing has been changed.\n" in output
            async with running.anonymous(**AS_ADMINISTRATOR) as client:
                preview = (await client.get("/api/v1/operations/cleanup")).json()
            assert not preview["enabled"]
            for action in preview["actions"]:
                version = f" version {action['version']}" if action["version"] else ""
                assert f"{action['action']:8}{action['secret']}{version}: {action['reason']}\n" in output
            assert await all_of(bao) == before

            # Under an insufficient policy, the log names the missing permission.
            lesser = re.sub(r'path "secret/destroy/[^}]*}', "", POLICY.read_text())
            await bao.api("POST", "sys/policies/acl/acme-manager", {"policy": lesser})
            await running.program.stop()
            running.program.argv += ("--cleanup", "--cleanup.interval=1s")
            await running.start()
            denied = r"Vault denies update on secret/destroy/certificates/alice/\S+\. Add all rules"

            async def denial_is_logged() -> bool:
                await trio.lowlevel.checkpoint()
                return re.search(denied, running.program.log()) is not None

            await eventually(denial_is_logged)
            assert await metric(running, "failed") > 0
            assert await all_of(bao) == before

            # With the full policy, expired versions are destroyed. Current, deleted and foreign data stay.
            await bao.api("POST", "sys/policies/acl/acme-manager", {"policy": POLICY.read_text()})
            after = {
                WEB: ["destroyed", "destroyed", "there"],
                GO: ["destroyed", "destroyed", "there"],
                DELETED: ["destroyed", "destroyed", "deleted"],
                NOTES: ["there", "there"],
                BACKUP: ["there", "there"],
            }

            async def done() -> bool:
                return await all_of(bao) == after

            await eventually(done)

            async def no_token() -> bool:
                return await bao.keys("tokens/leaver") == []

            await eventually(no_token)

            # A replaced version is revoked at its own CA in one cycle, and destroyed in the next.
            serial = await issue_and_replace(running)

            async def is_revoked() -> bool:
                return await brief.status(serial) == "Revoked"

            async def is_destroyed() -> bool:
                return await history(bao, "certificates/alice/brief") == ["destroyed", "there"]

            await eventually(is_revoked)
            await eventually(is_destroyed)
            reason = r'action=destroy .*key=certificates/alice/brief .*reason="revoked in an earlier run"'
            assert any(re.search(reason, line) for line in running.program.log().splitlines())
            async with running.client() as client:
                assert (await client.get("/api/v1/certificate/brief")).status_code == 200
            assert await metric(running, "revoke") == 1
            assert await all_of(bao) == after
