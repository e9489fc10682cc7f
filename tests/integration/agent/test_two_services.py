"""Two services share a certificate. Whatever happens to one service, the other service is left alone."""

from __future__ import annotations

from functools import partial
from itertools import cycle
from pathlib import Path

import attrs
import pytest
import yaml
from cryptography import x509

from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.state import local_deployments
from acme_manager.agent.verification import service_results, verifier
from acme_manager.common.tls_probe import sampling
from tests.integration.site import case, open_site
from tests.support import closing_check
from tests.support.fork_server import completed
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.program import PATH
from tests.support.reloadable_service import ReloadableService, build_entry_settings, open_two_services
from tests.support.request_defaults import with_cli_defaults

CERTIFICATE = {"issuer": "pebble", "domain": "www.example.test", "name": "www"}


@attrs.frozen
class Host:
    node: Node
    places: AgentInstallation
    services: dict[str, ReloadableService]

    async def set_up_both_services(self) -> None:
        entry = with_cli_defaults(**CERTIFICATE | build_entry_settings(self.services))
        folder = f"{self.places.path}/certificates"
        common = {"certificate_dir": folder, "certificate_deploy": True, "cmd_enabled": True, "look": False}
        self.places.config.write_text(yaml.safe_dump({"common": common, "certificate": [entry]}))
        for service in self.services.values():
            service.set_hook_behavior("works")
        await self.run_agent()
        for service in self.services.values():
            service.start()
            service.take_hook_runs()

    async def run_agent(self) -> None:
        """Run the agent as after a reload, which ends every backoff."""
        closing_check.make_due()
        await HostEnroller.for_enrolled_host(self.places).create_agent_runner().plan_and_apply(forced=True)

    async def run_service_command(self, *arguments: str) -> None:
        command = ["service", *arguments, "--yes", f"--root={self.places.path}"]
        result = await completed(command, folder=self.places.path, env={"PATH": PATH}, program="client")
        assert result.returncode == 0, result

    async def renew(self) -> None:
        async with self.node.client() as api:
            (await api.post("/api/v1/certificate/renew", json=CERTIFICATE)).raise_for_status()
        await self.run_agent()

    async def expect_status(self, status: str, *, removed: ReloadableService | None = None) -> None:
        """Assert the deployment's status on the server, and that each service's status agrees with a handshake."""
        async with self.node.anonymous(**AS_ADMINISTRATOR) as api:
            [host] = (await api.get("/api/v1/hosts")).json()
        [deployment] = host["deployments"]
        installed = x509.load_pem_x509_certificate(self.services["web"].chain.read_bytes()).serial_number
        statuses_by_serial = {installed: "current", None: "installed" if status == "installed" else "not_served"}
        by_handshake = {
            name: statuses_by_serial.get(await service.fetch_serial(), "old_served")
            for name, service in self.services.items()
            if service is not removed
        }
        assert {service["name"]: service["status"] for service in deployment["services"]} == by_handshake, deployment
        assert deployment["status"] == status, deployment


async def break_hook(host: Host, service: ReloadableService, *, behavior: str) -> None:
    service.set_hook_behavior(behavior)
    await host.renew()
    await host.expect_status("old_served")
    service.set_hook_behavior("works")


async def start_slowly(host: Host, service: ReloadableService) -> None:
    service.set_hook_behavior("starts slowly")
    await host.renew()
    await host.run_agent()
    await host.expect_status("installed")
    service.start()


async def stop(host: Host, service: ReloadableService) -> None:
    service.stop()
    service.set_hook_behavior("has no effect")
    with pytest.MonkeyPatch.context() as patch:
        for module in (local_deployments, service_results):
            patch.setattr(module, "START_GRACE_SECONDS", 0)
        await host.renew()
        await host.run_agent()
    await host.expect_status("not_served")
    service.start()


async def change(host: Host, service: ReloadableService) -> None:
    await host.run_service_command("update", service.hook.name, f"--reload-command={service.hook} --changed")
    await host.renew()


async def remove(host: Host, service: ReloadableService) -> None:
    await host.run_service_command("remove", service.hook.name)
    service.stop()
    await host.renew()


# Each event includes one renewal. The number is how often the affected service's hook runs.
EVENTS = [
    (partial(break_hook, behavior="fails"), 2),
    (partial(break_hook, behavior="has no effect"), 2),
    (start_slowly, 1),
    (stop, 2),
    (change, 2),
    (remove, 0),
]


@pytest.mark.parametrize(
    "turns", [("web", "mail"), pytest.param(("mail", "web"), marks=pytest.mark.long)], ids="-".join
)
async def test_trouble_with_one_service_never_repeats_the_hook_of_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, turns: tuple[str, str]
) -> None:
    """The events affect the services in turns."""
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    monkeypatch.setattr(sampling, "_HANDSHAKES_PER_SERVER", 1)  # each port has a single server
    places = AgentInstallation(tmp_path / "host")
    async with open_site(tmp_path) as site:
        places.write_server_connection_settings(site.node.url, "", site.node.token, {})
        async with open_two_services(places.path, places.path / "certificates/www") as services:
            host = Host(site.node, places, services)
            for (event, hook_runs), affected in zip(EVENTS, cycle(turns)):
                with case(event, affected):
                    await host.set_up_both_services()
                    await event(host, services[affected])
                    await host.run_agent()
                    await host.expect_status("current", removed=services[affected] if event is remove else None)
                    runs = {name: service.take_hook_runs() for name, service in services.items()}
                    assert runs == {"web": 1, "mail": 1, affected: hook_runs}
