"""Runbooks of docs/operations/alert-runbooks.md that need real servers.

Each test causes a fault, checks the alert in every interface, and follows the advice until the alert clears.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from subprocess import STDOUT
from typing import Any

import attrs
import httpx
import trio
import yaml

from acme_manager.domain.alerts.runbook import DefiningFiles, RunbookEntry, get_runbook_entry
from scripts.support import website
from tests.integration.site import Site, case, eventually, open_site
from tests.support import closing_check
from tests.support.agent import agent_of
from tests.support.cluster import open_cluster
from tests.support.faults import Answer
from tests.support.fork_server import completed
from tests.support.node import AS_ADMINISTRATOR
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS
from tests.support.servers.openbao import CERTIFICATES, ENGINE, POLICY, product

ROLE = "auth/approle/role/acme-manager"
ALERTS_IN_READINESS_PROBE = {"rights", "token uses", "secret id"}


@attrs.frozen(kw_only=True)
class Operator:
    """An operator at a node's terminal, who follows a runbook's advice literally."""

    site: Site
    client: httpx.AsyncClient

    @asynccontextmanager
    async def expect_alert(self, alert_key: str, *names: str) -> AsyncIterator[RunbookEntry]:
        """Wait until every interface shows an alert and its advice; after the block, wait until none does.

        The caller has caused the fault, so a periodic check of the node may already have raised the alert.
        """
        files = DefiningFiles(issuer=str(self.site.node.folder / "config.yml"))
        runbook = get_runbook_entry(alert_key).with_case("external").with_files(files)

        async def alert_by_interface() -> Mapping[str, bool]:
            home = (await self.client.get("/ui/", headers={"Accept": "application/json"})).json()
            visible = {"home": any(alert["title"] == runbook.format_title(*names) for alert in home["troubles"])}
            if visible["home"]:
                assert any(runbook.alert_advice in alert["detail"] for alert in home["troubles"])
            if alert_key in ALERTS_IN_READINESS_PROBE:
                readiness = (await self.client.get("/ready")).json()["parts"].get(alert_key, "ok")
                visible["ready"] = runbook.alert_advice in readiness
                metrics = (await self.client.get("/metrics", headers=AS_ADMINISTRATOR)).text
                visible["metric"] = f'acme_manager_dependency_error{{part="{alert_key}"}} 1.0' in metrics
            return visible

        async def everywhere() -> bool:
            return all((await alert_by_interface()).values())

        async def nowhere() -> bool:
            return not any((await alert_by_interface()).values())

        self.reload()
        await eventually(everywhere)
        assert alert_key not in ALERTS_IN_READINESS_PROBE or runbook.advice in self.site.node.program.log()
        yield runbook
        self.reload()
        await eventually(nowhere)

    def reload(self) -> None:
        """Reload like `systemctl reload acme-manager`, after which the node repeats all checks."""
        self.site.node.program.send(signal.SIGHUP)

    def edit(self, change: Callable[[dict[str, Any]], object]) -> None:
        """Change config.yml."""
        file = self.site.node.folder / "config.yml"
        config = yaml.safe_load(file.read_text())
        change(config)
        file.write_text(yaml.safe_dump(config))

    async def run(self, advice: str) -> tuple[int, str]:
        """Run the command in an advice, with the storage product in use. Return its exit code and output."""
        match = re.search(r"`((?:vault|acme-manager-server) [^`]+)`", advice)
        assert match, advice
        program, *words = match[1].split()
        if program == "acme-manager-server":
            done = await completed(words, folder=self.site.node.folder, env=os.environ)
            return done.returncode, (done.stdout + done.stderr).decode()
        bao = self.site.bao
        argv = [product().binary, *words, *([bao.unseal_key] if words[-1] == "unseal" else [])]
        prefix = "VAULT" if Path(product().binary).name == "vault" else "BAO"
        env = {f"{prefix}_ADDR": bao.url, f"{prefix}_TOKEN": bao.root_token}
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            done = await trio.run_process(
                argv, cwd=POLICY.parent, env=os.environ | env, check=False, capture_stdout=True, stderr=STDOUT
            )
        return done.returncode, done.stdout.decode()

    async def request(self, host: str) -> httpx.Response:
        async with self.site.node.client() as client:
            return await client.post("/api/v1/certificate", json={"issuer": "pebble", "domain": f"{host}.example.test"})


async def test_runbook_advice_resolves_vault_ca_and_configuration_alerts(tmp_path: Path) -> None:
    quick = {"http_client_retry_max": 1, "http_client_retry_wait_max": 1}
    async with open_site(tmp_path, common=quick) as site, site.node.anonymous(**AS_ADMINISTRATOR) as client:
        operator = Operator(site=site, client=client)
        await check_runbook_url(client)
        await check_logged_warnings_appear_in_every_interface_until_resolved(operator, tmp_path)
        with case("tokens with few uses"):
            await site.bao.api("POST", ROLE, {"token_num_uses": 100})
            await end_logins(site)
            async with operator.expect_alert("token uses") as runbook:
                assert (await operator.run(runbook.advice))[0] == 0
                await end_logins(site)  # or wait until these requests are used up

        with case("a secret ID that ends"):
            await replace_expiring_secret_id(operator)

        await refuse_login_and_follow_the_advice(operator)

        with case("a right is missing"):
            policy = POLICY.read_text().replace('["create", "read", "update", "delete"]', '["read"]')
            await site.bao.api("POST", "sys/policies/acl/acme-manager", {"policy": policy})
            refused = await operator.request("denied")
            assert (refused.status_code, refused.json()["type"]) == (503, "/problems/storage-denied")
            async with operator.expect_alert("rights") as runbook:
                assert runbook.combined_advice in (await client.get("/problems/storage-denied")).text
                assert (await operator.run(runbook.advice))[0] == 0
            assert (await operator.request("denied")).status_code == 201

        with case("a CA that has closed"):
            site.to_ca.plan(Answer(410), times=float("inf"))
            async with operator.expect_alert("ca_unavailable", "pebble"):
                operator.edit(lambda config: config["issuer"]["pebble"].update(ca_dir_url=site.ca.directory))
            assert (await operator.request("moved")).status_code == 201

        with case("a wrong config.yml"):
            operator.edit(lambda config: config["common"].update(cert_timeout="soon"))
            async with operator.expect_alert("config.yml") as runbook:
                code, output = await operator.run(runbook.advice)
                assert (code, "cert_timeout" in output) == (1, True)
                operator.edit(lambda config: config["common"].pop("cert_timeout"))
                assert (await operator.run(runbook.advice))[0] == 0

        with case("Vault is sealed"):
            await site.bao.seal()
            async with operator.expect_alert("storage") as runbook:
                assert get_runbook_entry("storage").advice in (await client.get("/problems/storage-unavailable")).text
                assert (await operator.run(runbook.advice))[0] == 0

        with case("a setting that needs a restart"):
            operator.edit(
                lambda config: config["storage"]["vault"].update(url=site.bao.url.replace(LOOPBACK, "localhost"))
            )
            async with operator.expect_alert("restart"):
                await site.node.program.stop()
                await site.node.start()


async def replace_expiring_secret_id(operator: Operator) -> None:
    few = {"secret_id": "few", "num_uses": 10}
    await operator.site.bao.api("POST", f"{ROLE}/custom-secret-id", few)
    operator.edit(lambda config: config["storage"]["vault"].update(secret_id="few"))
    async with operator.expect_alert("secret id") as runbook:
        made = re.search(r"^secret_id +(\S+)", (await operator.run(runbook.advice))[1], re.MULTILINE)
        assert made
        operator.edit(lambda config: config["storage"]["vault"].update(secret_id=made[1]))


async def refuse_login_and_follow_the_advice(operator):
    site, client = operator.site, operator.client
    valid = yaml.safe_load((site.node.folder / "config.yml").read_text())["storage"]["vault"]["secret_id"]
    await site.bao.api("POST", f"{ROLE}/secret-id/destroy", {"secret_id": valid})
    await end_logins(site)
    runbook = get_runbook_entry("login refused").with_case("external")

    async def storage_alert() -> str:
        home = (await client.get("/ui/", headers={"Accept": "application/json"})).json()
        return "".join(alert["detail"] for alert in home["troubles"] if alert["key"] == "storage")

    async def storage_works() -> bool:
        return not await storage_alert()

    await eventually(storage_alert)
    assert (await storage_alert()).endswith(runbook.alert_advice)
    made = re.search(r"^secret_id +(\S+)", (await operator.run(runbook.advice))[1], re.MULTILINE)
    operator.edit(lambda config: config["storage"]["vault"].update(secret_id=made[1]))
    operator.reload()
    await eventually(storage_works)


async def check_runbook_url(client):
    """Follow the link that the Prometheus alert rules build from a node's metrics."""
    metrics = (await client.get("/metrics", headers=AS_ADMINISTRATOR)).text
    url = re.search(r'^acme_manager_manual_info\{url="(.+)"\}', metrics, re.MULTILINE)
    await trio.to_thread.run_sync(website.build)
    page = await client.get(f"{url[1]}/operations/alert-runbooks.html")
    assert f'id="{get_runbook_entry("storage").anchor}"' in page.text


async def end_logins(site: Site) -> None:
    """Force the node to log in again."""
    for accessor in (await site.bao.api("LIST", "auth/token/accessors"))["data"]["keys"]:
        token = await site.bao.api("POST", "auth/token/lookup-accessor", {"accessor": accessor})
        if token["data"]["path"] == "auth/approle/login":
            await site.bao.api("POST", "auth/token/revoke-accessor", {"accessor": accessor})


async def check_logged_warnings_appear_in_every_interface_until_resolved(operator: Operator, folder: Path) -> None:
    site, client = operator.site, operator.client
    async with site.node.client() as api:
        agent = agent_of(folder, site.node.url, site.node.token)
        assert (await operator.request("www")).status_code == 201

        async def read_only_alert(title: str) -> str:
            """Check that this is the only alert, and return its details, the node's warnings and the metrics."""
            home = (await client.get("/ui/", headers={"Accept": "application/json"})).json()
            assert ([alert["title"] for alert in home["troubles"]], home["in_order"]) == (
                [title] * bool(title),
                not title,
            )
            warned = (await client.get("/ui/cluster", headers={"Accept": "application/json"})).json()["warned"]
            metrics = (await client.get("/metrics", headers=AS_ADMINISTRATOR)).text
            return "\n".join(
                (*(item["detail"] for item in home["troubles"]), *(item["text"] for item in warned["node"]), metrics)
            )

        with case("a record that somebody has edited by hand"):
            record = f"{ENGINE}/data/{CERTIFICATES}/.acme-manager/unrevoked/alice/pebble/www.example.test/1"
            await site.bao.api("POST", record, {"data": {"owner": "alice"}})
            versions = {"issuer": "pebble", "domain": "www.example.test", "versions": "true"}
            (await api.get("/api/v1/certificate/metadata", params=versions)).raise_for_status()
            unread = (
                "skipping a record in storage that can't be read; it was edited manually or written by another "
                "version. Restore the record from a backup, or delete it"
            )
            details = await read_only_alert(get_runbook_entry("log").format_title("node", unread))
            assert f"key: {record.removeprefix(f'{ENGINE}/data/')}" in details
            assert f"\n{unread}\n" in details
            assert 'acme_manager_log_warnings_total{caller="services.collections.stored",level="error"} 1.0' in details
            await site.bao.api("DELETE", record)
            operator.reload()
            await eventually(partial(holds, read_only_alert, ""))

        with case("a hook of an agent that would never run"):
            entry = {"issuer": "pebble", "domain": "host.example.test"}
            agent.configure(entry, post_cmd_run="true")
            assert (await agent.run("--client.once")).returncode == 4
            (host,) = (await client.get("/ui/hosts", headers={"Accept": "application/json"})).json()
            assert "common.post_cmd_run: would never run" in await read_only_alert(
                get_runbook_entry("undone").format_title(host["name"])
            )
            status = await agent.run("status")
            assert status.returncode == 4, "as the run"
            assert b"would never run" in status.stdout + status.stderr
            agent.configure(entry, cmd_enabled=True)
            assert (await agent.run("--client.once")).returncode == 0
            await read_only_alert("")
            assert (await agent.run("status")).returncode == 0
    await closing_check.run_now()


async def holds(check: Callable[..., Awaitable[object]], *arguments: object) -> bool:
    """Return True if a check passes."""
    try:
        await check(*arguments)
    except AssertionError:
        return False
    return True


async def test_stopped_nodes_raise_alerts_with_the_start_command(tmp_path: Path) -> None:
    async with open_cluster(tmp_path) as cluster:
        leader = await cluster.wait_until_formed()
        survivor, other = cluster.others(leader)
        async with survivor.anonymous(**AS_ADMINISTRATOR) as client:

            async def has_alerts(*titles: str) -> bool:
                home = (await client.get("/ui/", headers={"Accept": "application/json"})).json()["troubles"]
                return {alert["title"] for alert in home} == set(titles)

            await eventually(has_alerts)
            other.program.kill()
            away = get_runbook_entry("node")
            await eventually(partial(has_alerts, away.format_title(other.name)))
            leader.program.kill()
            minority = get_runbook_entry("quorum")
            await eventually(partial(has_alerts, minority.title))  # the stopped nodes are listed inside this alert
            refused = await client.post("/api/v1/token", json={"username": "x", "scope": ["read"]})
            assert refused.json()["type"] == "/problems/no-quorum"
            for runbook in (away, minority):
                assert "`systemctl start acme-manager`" in runbook.advice
            await cluster.start(leader, other)
            await eventually(has_alerts)
            assert (await client.post("/api/v1/token", json={"username": "x", "scope": ["read"]})).status_code == 201
