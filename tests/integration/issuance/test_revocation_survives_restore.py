"""A revoked client stays refused by nginx after storage is restored: real server, real agent, real storage."""

from __future__ import annotations

import os
import re
import shutil
import sys
from functools import partial
from pathlib import Path

import pytest
import trio

from acme_manager.agent.server.key_refusal import is_key_rejection_problem
from scripts.support.markdown_pages import blocks
from tests.integration.issuance.recovery import back_up, lose_everything_and_restore, run_agent
from tests.integration.site import case, csr_for, eventually
from tests.integration.storage.roles import set_policy
from tests.support.mutual_tls import CLIENT_ISSUER, ClientCertificate, MutualTls, mutual_tls
from tests.support.node import AS_ADMINISTRATOR
from tests.support.preloaded_script import preloaded_admin_cli
from tests.support.program import WAIT_TIMEOUT_SECONDS

PAGES = [*blocks("docs/certificates/revocation.md"), *blocks("docs/reference/backup-rules.md")]
[ADD_TO_CRL] = (block.text for block in blocks("docs/certificates/own-ca.md") if block.language == "hcl")
REVOKE_BY_PEM, FIND_IN_CRL, SEND_CRLS = (block.text for block in PAGES if "acme-manager issuer" in block.text)
[ROTATE_ROOT] = (block.text for block in blocks("docs/certificates/private-ca.md") if "add-root" in block.text)


async def serves_trust_bundle(site: MutualTls) -> bool:
    return (await site.api.get(f"/api/v1/issuers/{CLIENT_ISSUER}/trust")).is_success


async def before_the_backup(site: MutualTls) -> list[ClientCertificate]:
    clients = [await site.issue(name) for name in ("good", "revoked-before", "revoked-after")]
    await site.revoke(clients[1])
    return clients


async def after_the_backup(site: MutualTls, clients: list[ClientCertificate]) -> ClientCertificate:
    """Revoke what the backup has as valid, and what it lacks. Returns another certificate that it lacks."""
    clients.append(await site.issue("contractor"))
    for client in clients[2:]:
        await site.revoke(client)
    await run_agent(site)
    assert await site.accepts_each(*clients) == [True, False, False, False]
    return await site.issue("forgotten")


async def after_the_restore(site: MutualTls, clients: list[ClientCertificate], forgotten: ClientCertificate) -> None:
    await eventually(lambda: serves_trust_bundle(site))
    with case("the host that has the earlier CRL"):
        await run_agent(site)
        assert await site.accepts_each(*clients, forgotten) == [True, False, False, False, True]
    with case("the restored record of a revoked certificate waits for a new key"):

        async def needs_new_key() -> bool:
            page = await site.api.get(
                f"/ui/certificate?owner=alice&issuer={CLIENT_ISSUER}&domain=revoked-after",
                headers={"Accept": "application/json", **AS_ADMINISTRATOR},
            )
            return "the private CA has revoked the certificate" in page.text

        await eventually(needs_new_key)
    with case("its key stays blocked, and its name is on hold until the restore is reviewed"):
        name = {"issuer": CLIENT_ISSUER, "domain": "revoked-after"}
        stolen_csr = (await site.api.get(f"/api/v1/certificate/{CLIENT_ISSUER}/revoked-after?revoke=false")).json()[
            "csr"
        ]
        with_new_key = {**name, "name": "copy", "csr": csr_for("revoked-after")}
        assert "is on hold" in (await site.api.post("/api/v1/certificate", json=with_new_key)).text
        assert (await site.api.post("/api/v1/certificate/renew", json={**name, "domain": "good"})).is_success
        newer_than_backup = {"issuer": CLIENT_ISSUER, "domain": "contractor", "csr": csr_for("contractor")}
        assert "is on hold" in (await site.api.post("/api/v1/certificate", json=newer_than_backup)).text
        async with site.node.anonymous(**AS_ADMINISTRATOR) as admin:
            held = [f"alice/{CLIENT_ISSUER}/revoked-after"]
            review = (await admin.get("/api/v1/restore-review")).json()
            assert review["tokens"][0]["held_certificates"] == held
            assert review["unknown_serials"] == [f"{clients[3].leaf.serial_number:x}"]
            new_host = {**newer_than_backup, "domain": "new-host", "csr": csr_for("new-host")}
            (await admin.post("/api/v1/certificate?owner=alice", json=new_host)).raise_for_status()
            assert held[0] in (await admin.get("/api/v1/alerts?q=review")).text
            (await admin.post("/api/v1/restore-review/complete")).raise_for_status()
        assert is_key_rejection_problem((await site.api.post("/api/v1/certificate/renew", json=name)).json())
        with_stolen_key = {**with_new_key, "csr": stolen_csr}
        assert "keyCompromise" in (await site.api.post("/api/v1/certificate", json=with_stolen_key)).text
        (await site.api.post("/api/v1/certificate", json=with_new_key)).raise_for_status()
    with case("the revoked certificate can't be brought back by undoing its deletion"):
        (await site.api.delete(f"/api/v1/certificate/{CLIENT_ISSUER}/revoked-after?revoke=false")).raise_for_status()
        assert (await site.api.post("/api/v1/certificate/restore", json=name)).is_client_error
    with case("a certificate that nobody has a record of, and a host without an earlier CRL"):
        request = {"serial": f"{forgotten.leaf.serial_number:x}", "force": True}
        async with site.node.anonymous(**AS_ADMINISTRATOR) as admin:
            answer = await admin.post(f"/api/v1/issuers/{CLIENT_ISSUER}/revocations", json=request)
            assert answer.is_success, answer.text
            logged = (await admin.get("/api/v1/audit?action=issuer.restore_revocations")).json()["entries"]
        assert [entry["detail"] for entry in logged] == ["serial numbers revoked again: 2"]
        site.crl_file.unlink()
        await run_agent(site)
        assert await site.accepts_each(*clients, forgotten) == [True, False, False, False, False]


async def test_revocations_survive_a_snapshot_of_the_operators_own_storage(tmp_path):
    async with mutual_tls(tmp_path) as site:
        bao = site.bao
        data = bao.program.folder / "data"
        policy = (await bao.api("GET", "sys/policies/acl/acme-manager"))["data"]["policy"]
        await set_policy(bao, "acme-manager", policy + ADD_TO_CRL)
        clients = await before_the_backup(site)
        await bao.stop()
        shutil.copytree(data, tmp_path / "snapshot")
        await bao.start()
        await site.node.program.stop()
        await site.node.start()
        forgotten = await after_the_backup(site, clients)
        await site.node.program.stop()
        await bao.stop()
        shutil.rmtree(data)
        shutil.copytree(tmp_path / "snapshot", data)
        await bao.start()
        await site.node.start()
        await after_the_restore(site, clients, forgotten)


@pytest.fixture
def admin_cli(tmp_path):
    with preloaded_admin_cli(tmp_path) as program:
        yield program


async def test_revocations_survive_a_backup_of_embedded_storage_and_the_manual_works(tmp_path, admin_cli):
    async with mutual_tls(tmp_path, embedded=True) as site:
        run = partial(run_commands, site=site, admin_cli=admin_cli)
        clients = await before_the_backup(site)
        await back_up(site)
        forgotten = await after_the_backup(site, clients)
        await lose_everything_and_restore(site)
        await after_the_restore(site, clients, forgotten)
        with case("the manual: revoke by PEM"):
            client = await site.issue("by-pem")
            shutil.copy(client.chain, tmp_path / "client.crt")
            await run(REVOKE_BY_PEM)
            assert "Revocation Date" in await run(FIND_IN_CRL)
        with case("the manual: send a host's CRLs"):
            shutil.copy(site.crl_file, tmp_path / "CA.crl")
            assert await run(SEND_CRLS) == "Restored 0 revocations.\n"
        with case("the manual: a leaked root"):
            await run(ROTATE_ROOT.replace('"$old"', '"$old" --force'))
            renewed = await site.issue("renewed")
            await run_agent(site)
            assert await site.accepts_each(clients[0], renewed) == [False, True]
        with case("a restore brings the leaked root back to the server, but not to the host"):
            await lose_everything_and_restore(site)
            await eventually(lambda: serves_trust_bundle(site))
            result = await site.agent.once()
            assert await site.accepts_each(clients[0], renewed) == [False, True]
        with case("the agent's advice resolves the difference"):
            commands = dict.fromkeys(re.findall(r"acme-manager issuer retire-root \S+ \w+ --\w+", str(result)))
            script = [f"acme-manager issuer add-root {CLIENT_ISSUER}", *commands]
            await run("\n".join(f"{command} --yes" for command in script))
            await run_agent(site)
        with case("restore review"):
            await run("acme-manager cluster review-restore --complete --yes")
            newest = await site.issue("newest")
            assert await site.accepts_each(clients[0], renewed, newest) == [False, False, True]


async def test_holds_apply_to_certificates_that_were_renewed_or_deleted_and_prevent_a_transfer(tmp_path):
    async with mutual_tls(tmp_path, embedded=True) as site, site.node.anonymous(**AS_ADMINISTRATOR) as admin:
        names = ("deleted", "renewed")
        for name in names:
            await site.issue(name)
        await site.issue("superseded")
        superseded, renewed = ({"issuer": CLIENT_ISSUER, "domain": name} for name in ("superseded", "renewed"))
        (await site.api.post("/api/v1/certificate/renew", json=superseded)).raise_for_status()
        (await site.api.delete(f"/api/v1/certificate/{CLIENT_ISSUER}/deleted?revoke=false")).raise_for_status()
        (await admin.put("/api/v1/team/other", json={})).raise_for_status()
        await back_up(site)
        for name in names:
            (await site.api.delete(f"/api/v1/certificate/{CLIENT_ISSUER}/{name}?revoke=true")).raise_for_status()
        (await site.api.post("/api/v1/certificate/revoke-earlier", json=superseded)).raise_for_status()
        await run_agent(site)
        await lose_everything_and_restore(site)
        await eventually(lambda: serves_trust_bundle(site))
        (await site.api.post("/api/v1/certificate/renew", json=renewed)).raise_for_status()  # nothing is on hold yet
        await run_agent(site)

        review = (await admin.get("/api/v1/restore-review")).json()
        assert review["held_certificates"] == [f"alice/{CLIENT_ISSUER}/{name}" for name in names]
        assert review["unknown_serials"] == []
        transfer = await admin.post("/api/v1/operations/transfer", json={"names": ["renewed"], "to": "other"})
        assert "is on hold" in transfer.text
        (await admin.post("/api/v1/restore-review/complete")).raise_for_status()
        assert is_key_rejection_problem((await site.api.post("/api/v1/certificate/renew", json=renewed)).json())
        (await site.api.post("/api/v1/certificate/renew", json=superseded)).raise_for_status()


async def run_commands(commands: str, site: MutualTls, admin_cli: Path) -> str:
    environ = {
        "PATH": os.pathsep.join([str(admin_cli.parent), str(Path(sys.executable).parent), os.environ["PATH"]]),
        "ACME_MANAGER_URL": site.node.url,
        "ACME_MANAGER_API_KEY": AS_ADMINISTRATOR["X-API-Key"],
    }
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        done = await trio.run_process(
            ["bash", "-euo", "pipefail", "-c", commands], capture_stdout=True, env=environ, cwd=site.folder
        )
    return done.stdout.decode()
