"""A node keeps serving while its plugins hang, flood their output or leave daemons behind."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import attrs
import httpx
import trio
import yaml

from acme_manager.common.config.model import Plugin
from tests.fakes.plugins import plugin
from tests.integration.site import Site, eventually, open_site
from tests.support.cluster import stop_gracefully
from tests.support.node import AS_ADMINISTRATOR
from tests.unit.common.sandbox.programs import runs

HOSTILE = {
    # Ignores SIGTERM, has children in other sessions that hold its pipes, closes its input.
    "clinging": "trap '' TERM; exec <&-; setsid sleep 300 & (setsid setsid sleep 300 &); sleep 300; sleep 300",
    "flooding": 'while :; do echo "$SECRET"; echo "$SECRET" >&2; done',
    "daemon": '(setsid sleep 300 &); echo "failed with $SECRET" >&2; echo "$SECRET"; exit 9',
}
HONEST = """
import json, os, sys
import dns.query, dns.tsigkeyring, dns.update
if sys.argv[1] == "describe":
    print(json.dumps({"version": 1, "summary": "honest work", "timing": {"timeout": 30, "interval": 0.2}}))
    sys.exit()
action, name, value, zone = sys.argv[1:]
keys = dns.tsigkeyring.from_text({os.environ["KEY"]: (os.environ["ALGORITHM"], os.environ["SECRET"])})
update = dns.update.Update(zone, keyring=keys)
if action == "present":
    update.add(name, 60, "TXT", value)
else:
    update.delete(name, "TXT", value)
answer = dns.query.tcp(update, os.environ["HOST"], port=int(os.environ["PORT"]), timeout=10)
sys.exit(answer.rcode())
"""
SECRET = "planted-secret-value"


def to_plugin_config(configured: Plugin) -> dict[str, object]:
    """Return the plugin's entry for `common.plugins`."""
    return {
        "name": configured.name, "path": str(configured.path), "checksum": configured.checksum, "type": configured.type,
        "env": dict(configured.env), "timeout": int(configured.timeout),
    }  # fmt: skip


async def request(client: httpx.AsyncClient, provider: str) -> httpx.Response:
    body = {"issuer": "pebble", "domain": f"{provider}.example.test", "dns_challenge": provider}
    return await client.post("/api/v1/certificate", json=body)


async def test_node_keeps_serving_and_cleans_up_after_hostile_plugins(tmp_path: Path) -> None:
    env = {"MARK": str(tmp_path), "SECRET": SECRET}
    timeouts = {"clinging": 3.0}  # the others are ended for another reason, however busy this machine is
    plugins = [
        plugin(tmp_path, body, name, env=env, timeout=timeouts.get(name, 30.0)) for name, body in HOSTILE.items()
    ]
    async with open_site(
        tmp_path, common={"plugins": list(map(to_plugin_config, plugins))}, flags=("--log.level=debug",)
    ) as site:
        answers: dict[str, httpx.Response] = {}
        outlived: set[int] = set()

        async with site.node.client() as client:

            async def ask(provider: str) -> None:
                answers[provider] = await request(client, provider)

            async with trio.open_nursery() as nursery:
                async with trio.open_nursery() as orders:
                    nursery.start_soon(_read, client, f"MARK={tmp_path}", outlived)
                    for provider in HOSTILE:
                        orders.start_soon(ask, provider)
                nursery.cancel_scope.cancel()

        assert {name: answer.status_code for name, answer in answers.items()} == dict.fromkeys(HOSTILE, 500)
        details = {name: answer.json()["detail"] for name, answer in answers.items()}
        assert "plugin 'clinging' did not finish within 3 s (timeout)" in details["clinging"]
        assert "plugin 'flooding' wrote too much output, and was terminated" in details["flooding"]
        assert "exit code 9; see the leader's log" in details["daemon"]
        assert outlived  # so requests did not wait for a plugin
        assert not any(SECRET in answer.text for answer in answers.values())
        log = site.node.program.log()
        assert "failed with ****" in log
        assert SECRET not in log

        async def clean() -> bool:
            folders = list(site.node.folder.glob("acme-manager-run-*"))
            return not (runs(f"MARK={tmp_path}") or folders or _children(site))

        await eventually(clean)  # descriptions may still be asked for, and records removed that were left
        await _check_admin_views(site)
        await stop_gracefully(site.node)  # if killed, it could not end a plugin that is just removing what was left


async def _read(client: httpx.AsyncClient, mark: str, outlived: set[int]) -> None:
    """Poll the API, and record the plugin processes that ran both before and after a response."""
    while True:
        before = runs(mark)
        answer = await client.get("/api/v1/certificate/metadata")
        assert answer.status_code == 200
        outlived.update(set(before) & set(runs(mark)))
        await trio.sleep(0.05)


def _children(site: Site) -> list[str]:
    tasks = Path(f"/proc/{site.node.program.pid}/task").iterdir()
    return [word for task in tasks for word in (task / "children").read_text().split()]


async def _check_admin_views(site: Site) -> None:
    """Check the plugin list and metrics that administrators get."""
    async with site.node.anonymous(**AS_ADMINISTRATOR) as admin:
        response = await admin.get("/api/v1/plugins")
        metrics = (await admin.get("/metrics")).text
    assert SECRET not in response.text + metrics
    assert [entry["name"] for entry in response.json()] == list(HOSTILE)
    for name, outcome in {"clinging": "timeout", "flooding": "output", "daemon": "9"}.items():
        assert (
            f'acme_manager_plugin_runs_total{{action="present",exit_code="{outcome}",plugin="{name}"}} 1.0' in metrics
        )


async def test_plugin_and_hook_issue_certificate_and_modified_plugin_is_rejected(
    tmp_path: Path,
) -> None:
    notes = tmp_path / "notes"
    hook = plugin(tmp_path, f'echo "$@" >>{notes}; [ "$1" != refused.example.test ]', "hook", type="hook")
    writer = plugin(tmp_path, HONEST, "honest", first=f"#!{sys.executable}")
    async with open_site(tmp_path) as site, site.node.client() as client:
        key = {"KEY": site.dns.key.name, "SECRET": site.dns.key.secret, "ALGORITHM": site.dns.key.algorithm}
        env = {**key, "HOST": site.dns.address, "PORT": str(site.dns.port)}
        await _load_plugins(site, hook, attrs.evolve(writer, env=env))
        answer = await client.post(
            "/api/v1/certificate",
            json={"issuer": "pebble", "domain": "a.example.test", "san": "*.a.example.test", "dns_challenge": "honest"},
        )
        assert answer.status_code == 201, answer.text
        assert await site.dns.txt("_acme-challenge.a.example.test") == set()
        assert notes.read_text() == "a.example.test,*.a.example.test pebble dns\n"
        assert "provider=honest source=plugin" in site.node.program.log()

        refused = await client.post("/api/v1/certificate", json={"issuer": "web", "domain": "refused.example.test"})
        assert refused.json()["type"] == "/problems/order-refused"
        assert notes.read_text().endswith("refused.example.test web http\n")

        plugin(tmp_path, HONEST + "\n# swapped", "honest", first=f"#!{sys.executable}")
        swapped = await client.post(
            "/api/v1/certificate", json={"issuer": "pebble", "domain": "b.example.test", "dns_challenge": "honest"}
        )
        assert swapped.status_code == 500
        assert "does not match its checksum" in swapped.json()["detail"]
        await site.node.program.stop()
        config = site.node.folder / "config.yml"
        config.write_text(config.read_text().replace(str(site.ca.ca_pem), "/gone.pem"))
        await site.node.start(ready=False)  # it serves everything else all the same
        assert site.dns.key.secret not in site.node.program.log()


async def _load_plugins(site: Site, *plugins: Plugin) -> None:
    """Add the plugins to the running node, and wait until the node has their descriptions."""
    file = site.node.folder / "config.yml"
    config = yaml.safe_load(file.read_text())
    config["common"]["plugins"] = list(map(to_plugin_config, plugins))
    file.write_text(yaml.safe_dump(config))
    site.node.program.send(signal.SIGHUP)

    async def described() -> bool:
        async with site.node.anonymous(**AS_ADMINISTRATOR) as admin:
            return "honest work" in (await admin.get("/api/v1/plugins")).text

    await eventually(described)
