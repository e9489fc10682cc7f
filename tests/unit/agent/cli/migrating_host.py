"""A host with certbot's files and nginx's configuration. The server, the agent's runs and all commands are fakes."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Collection
from pathlib import Path

import pytest
from msgspec.structs import replace

from acme_manager.agent.cli import setup_host
from acme_manager.agent.run.runner import AgentRunResult
from acme_manager.agent.server.client import RenewalFailure, ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup import facts, host_request_client, renewal_check, web_server_facts
from acme_manager.agent.setup.apply import deployment, routes, runner
from acme_manager.agent.setup.challenges.model import ROUTE_FILE_NAME
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import host as inventory
from acme_manager.agent.setup.inventory import sites as inventory_sites
from acme_manager.agent.setup.inventory import survey
from acme_manager.agent.setup.migration import proposal
from acme_manager.agent.setup.obtain import routes as order_routes
from acme_manager.agent.setup.sites import reload_hooks, switching
from acme_manager.agent.setup.targets import local
from acme_manager.agent.setup.targets.model import TargetResult
from acme_manager.agent.setup.transaction import addresses, apply
from acme_manager.agent.setup.web_servers import nginx, processes
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.site_changes import origins
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.installation.host_commands import HostCommandFailed
from acme_manager.domain.access.token import encode_bearer_token
from acme_manager.domain.hosts.migration import MigrationState, MigrationStatus, OrderState, SelectedCertificate
from tests.support.tls import authority
from tests.unit.agent.certbot_files import write
from tests.unit.agent.cli.fake_comparison import FakeComparison
from tests.unit.agent.setup.nginx_site import use_nginx_site

DEAD_NAME = "dead.test"


class FakeServer:
    """Confirms every proposed certificate, without DEAD_NAME. `order_states` has the orders that don't succeed."""

    def __init__(self) -> None:
        self.status = MigrationStatus(id="id", state=MigrationState.WAITING_FOR_HOST, owner="web", issuer="le")
        self.decision = MigrationState.CONFIRMED
        self.selected: dict[str, SelectedCertificate] = {}
        self.order_states: dict[str, OrderState] = {}
        self.order_error = "the server's advice"
        self.reachable_names: set[str] = set()
        self.renewal_failures: dict[str, list[RenewalFailure]] | None = {}  # None: an older server
        self.ordered: list[str] = []
        self.results: dict[str, str] = {}
        self.details: dict[str, str] = {}

    def answer(self, path: str, params) -> MigrationStatus:
        if path == "" and params.proposal:
            assert not self.selected, "a proposal can't change"
            for proposed in params.proposal.certificates:
                names = tuple(name for name in proposed.names if name != DEAD_NAME)
                unrouted = tuple(name for name in names if name not in self.reachable_names)
                self.selected[proposed.key] = SelectedCertificate(key=proposed.key, names=names, route_names=unrouted)
            return replace(self.status, state=MigrationState.PROPOSED)
        if path == "":
            drafted = params.draft.certificates if params.draft else ()
            reasons = {proposed.key: proposed.unselected_reason for proposed in drafted if proposed.unselected_reason}
            return replace(self.status, unselected_reasons=reasons | self.status.unselected_reasons)
        if not self.selected:
            raise ServerRejectedRequest("no such migration", 404)
        if path == "/orders":
            self.selected |= {key: self._order(self.selected[key]) for key in params.keys}
        if path == "/results":
            self.results |= {self.selected[result.key].names[0]: result.outcome for result in params.results}
            self.details |= {self.selected[result.key].names[0]: result.detail for result in params.results}
        certificates = tuple(self.selected.values()) if self.decision is MigrationState.CONFIRMED else ()
        token = encode_bearer_token("id", "secret") if path == "/token" else ""
        return replace(self.status, state=self.decision, certificates=certificates, token=token)

    def _order(self, selection: SelectedCertificate) -> SelectedCertificate:
        name = selection.names[0]
        self.ordered.append(name)
        if name in self.order_states:
            return replace(selection, order=self.order_states.pop(name), error=self.order_error)
        return replace(
            selection,
            order=OrderState.ISSUED,
            error="",
            uid=f"uid-{name}",
            key_type="ec256",
            entry={"issuer": "le", "domain": name},
            needs_route=self.renewal_failures is not None,
        )


class MigratingHost:
    """Records the `events` of its commands, and calls `on_event` before each event takes effect."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self.root = root
        self.places = AgentInstallation(root)
        self.server = FakeServer()
        self.sites = root / "etc/nginx/sites"
        self.http_server: WebServerDriver | None = nginx.WEB_SERVER
        self.relay_obstacle = ""
        self.manually_forwarded_names = set()
        self.unrouted: dict[str, str] = {}
        self.rejected_text = ""  # fails nginx's configuration test
        self.uninstallable = ""
        self.events: list[str] = []
        self.on_event: Callable[[], None] = lambda: None
        self.during_wait: Callable[[], object] = lambda: None  # for a confirmation
        self.output = ""
        self._capsys = capsys
        write(root, {"etc/nginx/sites": ""})
        use_nginx_site(monkeypatch, self.sites)
        self._replace_programs(monkeypatch)
        self._replace_server_and_relay(monkeypatch)

    def add_lineage(self, *names: str, authenticator: str = "nginx", **dates) -> Path:
        file = self.root / f"etc/letsencrypt/live/{names[0]}/fullchain.pem"
        _write_certificate(file, names, **dates)
        settings = f"version = 2.1.0\n[renewalparams]\nauthenticator = {authenticator}\n"
        write(self.root, {f"etc/letsencrypt/renewal/{names[0]}.conf": settings})
        return file

    def add_site(self, *names: str, file: Path | None = None) -> None:
        tls = f"  listen 443 ssl;\n  ssl_certificate {file};\n  ssl_certificate_key {file};\n" if file else ""
        with self.sites.open("a") as sites:
            sites.write(f"server {{\n  listen 80;\n  server_name {' '.join(names)};\n{tls}}}\n")

    def migrate(self, *flags: str) -> object:
        return self.setup("--migrate", "--server=https://acme.test", *flags)

    def setup(self, *flags: str) -> object:
        try:
            return setup_host.main([f"--root={self.root}", *flags])
        except SystemExit as error:
            return error.code
        finally:
            self.output = "".join(self._capsys.readouterr())

    def read_files(self) -> dict[Path, str]:
        """Return the configuration of nginx, certbot, the agent and the relay."""
        files = (self.root / "etc").rglob("*")
        return {file: file.read_text() for file in files if file.is_file() and "set-ups" not in file.parts}

    def restore(self, snapshot: Path) -> None:
        shutil.rmtree(self.root)
        shutil.copytree(snapshot, self.root)

    def list_sockets(self) -> list[str]:
        return [file.stem for file in self.root.glob("etc/*.socket")]

    def list_routed_sites(self) -> set[str]:
        """Return the first name of each site in which nginx would load the challenge route."""
        sites = nginx.read_editable_sites(ConfigFiles())
        return {
            site.names[0] for site in sites if any(line.path.name == ROUTE_FILE_NAME for line in site.block.children)
        }

    def list_stopped_renewals(self) -> set[str]:
        files = self.root.glob("etc/letsencrypt/renewal/*")
        return {file.stem for file in files if "autorenew = False" in file.read_text()}

    def expect_migrated(self, *names: str, waiting_names: Collection[str] = ()) -> None:
        """Check that exactly these certificates have their site, entry with a hook, route and result.

        The `waiting_names` have only their route.
        """
        entries = self.places.load_config(pull_only=True).certificates
        assert {entry.identity for entry in entries} == {f"le/{name}" for name in names}
        assert all(entry.post_cmd_run for entry in entries)
        assert self.sites.read_text().count(f"ssl_certificate {self.places.get_certificate_dir()}") == len(names)
        assert self.list_routed_sites() == {*names, *waiting_names}
        assert self.list_sockets() == (["LOOPBACK"] if names else [])
        assert {name for name, outcome in self.server.results.items() if outcome == "migrated"} == set(names)
        assert not self.list_stopped_renewals()

    def _record(self, event: str) -> None:
        self.events.append(event)
        self.on_event()

    def _reload(self) -> None:
        self._record("reload")
        if self.rejected_text and self.rejected_text in self.sites.read_text():
            raise HostCommandFailed("nginx -t has failed")

    def _run_agent(self) -> AgentRunResult:
        self._record("agent")
        self._install_files(self.server)
        return AgentRunResult()

    def _install_files(self, server: FakeServer) -> None:
        for selection in server.selected.values():
            stem = self.places.get_certificate_dir() / "le" / selection.names[0]
            if selection.entry and stem.name != self.uninstallable:
                _write_certificate(Path(f"{stem}.fullchain.pem"), selection.names)
                shutil.copy(f"{stem}.fullchain.pem", f"{stem}.crt")
                Path(f"{stem}.key").touch()

    def _verify_service(self, _host, folder, settings, *_, **_options) -> TargetResult:
        mail_files = [*self.root.glob("etc/postfix/main.cf"), *self.root.glob("etc/dovecot/*.conf")]
        is_served = not settings.check or any(f"{folder}/" in file.read_text() for file in mail_files)
        return TargetResult(lines=[], is_complete=is_served)

    def _replace_programs(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: False)
        for module in (switching, reload_hooks):
            monkeypatch.setattr(module, "SYSTEMD_RUNTIME_DIR", self.root / "none")
        for module in (web_server_facts, proposal):
            monkeypatch.setattr(module, "find_http_web_server", lambda: self.http_server)
        monkeypatch.setattr(survey, "detect_web_servers", lambda: {"nginx": nginx.WEB_SERVER})
        for module in (inventory, origins):
            monkeypatch.setattr(module, "has_trusted_root", lambda *_: True)
        monkeypatch.setattr(addresses, "is_address_in_use", lambda _: False)
        monkeypatch.setattr(apply, "list_listening_addresses", lambda _: ())
        monkeypatch.setattr(apply, "SiteComparison", FakeComparison)
        monkeypatch.setattr(processes, "find_tcp_listeners", list)
        monkeypatch.setattr(processes, "list_running_config_files", lambda _: [])
        monkeypatch.setattr(inventory_sites, "list_running_config_files", lambda _: [])
        monkeypatch.setattr(WebServerDriver, "is_installed", True)
        monkeypatch.setattr(WebServerDriver, "is_running", True)
        monkeypatch.setattr(WebServerDriver, "test_and_reload", lambda *_: self._reload())
        monkeypatch.setattr(HostEnroller, "run_agent_once", lambda *_: self._run_agent())
        monkeypatch.setattr(deployment, "start_agent_service", lambda _, **_options: self._record("start"))
        monkeypatch.setattr(local, "deploy_and_verify", self._verify_service)

    def _replace_server_and_relay(self, monkeypatch: pytest.MonkeyPatch) -> None:
        async def send(_client, path, params):
            if not (path == "" and params.draft):
                self._record(f"POST {path}")
            return self.server.answer(path, params)

        async def list_renewal_failures(_client, entry):
            if self.server.renewal_failures is None:
                raise ServerRejectedRequest("no such route", 404)
            return self.server.renewal_failures.get(entry["domain"], [])

        def wait_for_decision(client, wait=host_request_client.HostRequestClient.wait_for_decision):
            self.during_wait()
            return wait(client)

        def get_marker(socket):
            return self.root / f"etc/{socket.name}.socket"

        monkeypatch.setenv("ACME_MANAGER_CODE", "gwu7-a3ub-vcgi-tric-gj2g-yvjm")
        monkeypatch.setattr(ServerClient, "send_migration_request", send)
        monkeypatch.setattr(host_request_client.HostRequestClient, "wait_for_decision", wait_for_decision)
        monkeypatch.setattr(host_request_client, "_MIN_POLL_INTERVAL_SECONDS", 0)
        monkeypatch.setattr(host_request_client, "DECISION_TIMEOUT_SECONDS", 0)
        monkeypatch.setattr(HostEnroller, "list_readable_certificates", lambda _: [])
        monkeypatch.setattr(ServerClient, "list_renewal_failures", list_renewal_failures)
        fakes = {
            "explain_unavailable_relay": lambda *_: self.relay_obstacle,
            "is_relay_enabled": lambda _, socket: get_marker(socket).exists(),
            "enable_relay": lambda _, socket: get_marker(socket).touch(),
            "disable_relay": lambda _, socket: get_marker(socket).unlink(missing_ok=True),
            "probe_routes_once": lambda names, _: set(names) - self.manually_forwarded_names,
            "find_unrouted_names": lambda names, *_: {
                name: self.unrouted[name] for name in self.unrouted.keys() & names
            },
        }
        for module in (facts, order_routes, renewal_check, routes, runner):
            for name in fakes.keys() & vars(module):
                monkeypatch.setattr(module, name, fakes[name])


def _write_certificate(file: Path, names: tuple[str, ...], **dates) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    authority().issue_cert(*names, **dates).cert_chain_pems[0].write_to_path(file)
