"""Configuration reloads on a running node: changes apply without a restart, and completely or not at all."""

from __future__ import annotations

import hashlib
import re
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import attrs
import httpx
import trio
import yaml

from tests.integration.site import Site, case, eventually, leaf, open_site
from tests.support.node import API_KEY, AS_ADMINISTRATOR, node
from tests.support.servers.openbao import OpenBao, openbao

ROLE = "auth/approle/role/acme-manager"
NEW_KEY = "another key of the administrator's"


@attrs.frozen
class AdminConsole:
    """Edits a node's files, signals the node, and reads its metrics, as an administrator does."""

    site: Site
    client: httpx.AsyncClient

    async def change(self, edit: Callable[[dict[str, Any]], object], becomes: str = "reload") -> None:
        """Edit `config.yml`, reload, and wait until the metric `config_{becomes}` changes."""
        config = yaml.safe_load(self.file.read_text())
        edit(config)
        await self.write(self.file, yaml.safe_dump(config), becomes)

    async def write(self, file: Path, text: str, becomes: str = "reload") -> None:
        before = await self.metric_value(f"config_{becomes}")
        await trio.Path(file).write_text(text)
        self.site.node.program.send(signal.SIGHUP)

        async def metric_has_changed() -> bool:
            return await self.metric_value(f"config_{becomes}") != before

        await eventually(metric_has_changed)

    async def metric_value(self, name: str) -> float | None:
        """The value of one metric."""
        text = (await self.client.get("/metrics")).text
        match = re.search(rf"^acme_manager_{re.escape(name)} (\S+)$", text, re.MULTILINE)
        return float(match[1]) if match else None

    async def request(self, host: str, issuer: str = "pebble") -> httpx.Response:
        body = {"issuer": issuer, "domain": f"{host}.example.test"}
        return await self.client.post("/api/v1/certificate", json=body)

    @property
    def file(self) -> Path:
        return self.site.node.folder / "config.yml"

    @property
    def variables(self) -> Path:
        return self.site.node.folder / ".env"


@asynccontextmanager
async def open_admin_console(folder: Path) -> AsyncIterator[AdminConsole]:
    flags = ("--check-config-interval=1h", "--check-issuer-interval=1h")  # only SIGHUP triggers a reload
    quick = {"http_client_retry_max": 1, "http_client_retry_wait_max": 1}
    async with open_site(folder, flags=flags, common=quick) as site, site.node.client() as client:
        yield AdminConsole(site, client)


async def revoke_logins(bao: OpenBao) -> None:
    """Revoke every token that came from an AppRole login."""
    for accessor in (await bao.api("LIST", "auth/token/accessors"))["data"]["keys"]:
        token = await bao.api("POST", "auth/token/lookup-accessor", {"accessor": accessor})
        if token["data"]["path"] == "auth/approle/login":
            await bao.api("POST", "auth/token/revoke-accessor", {"accessor": accessor})


async def test_refused_secret_id_is_not_retried_after_restart_until_reload(tmp_path: Path) -> None:
    issuers, early = {"ca": {"ca_dir_url": "https://127.0.0.1:1/dir", "http_challenge": "kvring"}}, "not yet in Vault"
    async with (
        openbao(tmp_path) as bao,
        node(tmp_path, bao=bao, issuers=issuers, vault={"secret_id": early}, ready=False) as running,
        running.anonymous() as client,
    ):

        async def refused() -> bool:
            return "invalid role or secret ID" in (await client.get("/ready")).text

        await eventually(refused)
        await running.program.stop()
        await running.start(ready=False)
        await eventually(refused)
        await bao.api("POST", f"{ROLE}/custom-secret-id", {"secret_id": early})
        running.program.send(signal.SIGHUP)
        await running.answering()
        assert "acme_manager_vault_login_failed_total 0.0" in (await client.get("/metrics")).text


async def test_reloads_apply_completely_or_not_at_all(tmp_path: Path) -> None:
    async with open_admin_console(tmp_path) as console:
        for check in (
            check_invalid_configuration_changes_nothing_until_fixed,
            check_issuers_come_and_go_without_a_restart,
            check_secrets_rotate_without_restart_even_after_login_is_lost,
        ):
            with case(check.__name__):
                await check(console)


async def check_invalid_configuration_changes_nothing_until_fixed(console: AdminConsole) -> None:
    good, hash_ = console.file.read_text(), await console.metric_value("config_hash")
    await console.write(console.file, good.replace("issuer:", "issuer: ["), "error")
    assert await console.metric_value("config_error") == 1
    assert (await console.request("a")).status_code == 201
    await console.write(console.file, good, "error")
    assert await console.metric_value("config_error") == 0

    def half_wrong(config: dict[str, Any]) -> None:
        """Combine a valid new API key with an invalid storage login."""
        config["common"]["api_key_hash"] = hashlib.sha256(NEW_KEY.encode()).hexdigest()
        config["storage"]["vault"]["secret_id"] = "no such secret"

    await console.change(half_wrong, "error")
    tokens = await console.client.get("/api/v1/token", headers={"X-API-Key": NEW_KEY})
    assert tokens.status_code == 401
    await console.write(console.file, good, "error")

    def moved(config: dict[str, Any]) -> None:
        half_wrong(config)
        config["storage"]["vault"]["certificate_prefix"] = "elsewhere"

    await console.change(moved, "restart_required")
    assert await console.metric_value("config_restart_required") == 1
    assert (await console.request("b")).status_code == 201
    assert (await console.metric_value("config_hash"), await console.metric_value("config_reload")) == (hash_, 0)
    log = console.site.node.program.log()
    assert "storage.vault.certificate_prefix: certificates -> elsewhere" in log
    assert "Check role_id, secret_id" in log
    assert "no such secret" not in log
    await console.write(console.file, good, "restart_required")


async def check_issuers_come_and_go_without_a_restart(console: AdminConsole) -> None:
    assert (await console.request("early", "second")).status_code == 400
    pebble = yaml.safe_load(console.file.read_text())["issuer"]["pebble"]
    await console.change(lambda config: config["issuer"].update(second=pebble))
    created = await console.request("new", "second")
    assert created.status_code == 201, created.text
    health = 'issuer_config_error{issuer="second"}'

    async def healthy() -> bool:
        return await console.metric_value(health) == 0

    await eventually(healthy)
    away = {**pebble, "ca_dir_url": "https://127.0.0.1:1/dir"}
    await console.change(lambda config: config["issuer"].update(second=away))

    async def unhealthy() -> bool:
        return await console.metric_value(health) == 1

    await eventually(unhealthy)
    ready = (await console.client.get("/ready")).text
    assert "127.0.0.1:1" in ready
    await console.change(lambda config: config["issuer"].pop("second"))
    assert await console.metric_value(health) is None
    refused = await console.request("late", "second")
    assert (refused.status_code, "must be one of [pebble web]" in refused.text) == (400, True)
    stored = await console.client.get("/api/v1/certificate/second/new.example.test")
    assert leaf(stored.json()).serial_number == leaf(created.json()).serial_number
    assert (await console.request("still")).status_code == 201
    assert console.site.node.program.alive


async def check_secrets_rotate_without_restart_even_after_login_is_lost(console: AdminConsole) -> None:
    earlier_log = console.site.node.program.log()
    bao = console.site.bao
    secret_id = (await bao.api("POST", f"{ROLE}/secret-id"))["data"]["secret_id"]
    await bao.api("POST", f"{ROLE}/secret-id/destroy", {"secret_id": bao.secret_id})
    await revoke_logins(bao)

    def rotate(config: dict[str, Any]) -> None:
        """Everything that needs preparation, in one file."""
        config["storage"]["vault"]["secret_id"] = secret_id
        config["common"]["api_key_hash"] = hashlib.sha256(NEW_KEY.encode()).hexdigest()
        config["issuer"]["another"] = config["issuer"]["pebble"]

    await console.change(rotate)
    await console.site.node.answering()
    for key, status in ((API_KEY, 401), (NEW_KEY, 201)):
        body = {"username": "bob", "scope": ["read"]}
        made = await console.client.post("/api/v1/token", json=body, headers={**AS_ADMINISTRATOR, "X-API-Key": key})
        assert made.status_code == status, made.text

    right = console.variables.read_text()
    tsig = console.site.dns.key.secret
    await console.write(console.variables, right.replace(tsig, "bm90IHRoZSBzZWNyZXQgb2YgdGhlIHNlcnZlcg=="))
    refused = await console.request("refused")
    assert (refused.is_success, "TSIG" in refused.text or "BADSIG" in refused.text) == (False, True), refused.text
    await console.write(console.variables, right)
    created = await console.request("signed")
    assert created.status_code == 201, created.text
    await console.write(console.variables, right.replace("RFC2136_NAMESERVER", "NAMESERVER_OF_OLD"), "error")
    assert (await console.request("old")).status_code == 201

    log = console.site.node.program.log()
    for changed in ("common.api_key_hash: changed", "storage.vault.secret_id: changed"):
        assert changed in log.removeprefix(earlier_log)
    assert "RFC2136_TSIG_SECRET: changed" in log
    for secret in (secret_id, tsig, bao.secret_id):
        assert secret not in log
