"""An enrolled host with nginx that runs `sync`. The server, the agent's runs and all commands are fakes."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from contextlib import redirect_stdout
from io import StringIO

from msgspec.structs import replace

from acme_manager.agent.cli import sync
from acme_manager.agent.cli.sync_flags import SyncFlags
from acme_manager.agent.server.client import HostEnrollment, ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.sync import planning, redirects, session
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.web_server_facts import WebServerFacts
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.verification import name_lookup
from acme_manager.common.installation.host_commands import HostCommandFailed
from acme_manager.domain.hosts.migration import MigrationState, OrderState
from acme_manager.domain.hosts.sync import ExaminedCertificate, NameResult, NameStatus, RedirectLoops, SyncExamination
from tests.unit.agent.cli.installing_host import InstallingHost
from tests.unit.agent.cli.migrating_host import FakeServer


class SyncingHost(InstallingHost):
    """Has migrated the site of `names`. The server keeps a `FakeServer` for each request of `sync`.

    A name with a route reaches the host, unless `statuses` says otherwise. The `unpermitted_names` need a person.
    """

    def __init__(self, root, monkeypatch, capsys, *names: str) -> None:
        super().__init__(root, monkeypatch, capsys)
        self.statuses: dict[str, NameStatus] = {}
        self.addresses: dict[str, str] = {}  # as the host's own resolver answers
        self.looping_names: tuple[str, ...] = ()
        self.has_permission = True
        self.unpermitted_names: set[str] = set()
        self.names_of_other_hosts: set[str] = set()
        self.order_states: dict[str, OrderState] = {}
        self.on_request: Callable[[str], None] = lambda _path: None  # before the server gets a part's message
        self.requests: dict[str, FakeServer] = {}
        self.proposals: list[FakeServer] = []
        self.configuration_error = ""
        monkeypatch.setattr(WebServerFacts, "installed", {"nginx": nginx.WEB_SERVER})
        self.add_site(*names, file=self.add_lineage(*names))
        assert self.migrate() == 0, self.output
        self._replace_sync_requests(monkeypatch)

    def sync(self, *, waits: bool = False, dry_run: bool = False, prune: bool = True):
        """Run `sync --yes --prune --json`, and return the document. `output` then has the text for people."""
        self.events.clear()
        flags = SyncFlags(yes=True, prune=prune, json=True, dry_run=dry_run, root=str(self.root))
        self._capsys.readouterr()
        with redirect_stdout(StringIO()) as document:
            sync._run_command(flags, SyncOptions(may_drop=prune, waits_for_confirmation=waits))
        self.output = self._capsys.readouterr().err
        return json.loads(document.getvalue())

    def remove_site(self, name: str) -> None:
        blocks = re.split(r"(?m)^(?=server \{)", self.sites.read_text())
        self.sites.write_text("".join(block for block in blocks if f"server_name {name}" not in block))

    def list_ordered_names(self) -> list[str]:
        return sorted(name for request in self.requests.values() for name in request.ordered)

    def _run_agent(self):
        for request in self.requests.values():
            self._install_files(request)
        return super()._run_agent()

    def _replace_sync_requests(self, monkeypatch) -> None:
        async def send_sync_request(_client, path, params, _response_type):
            if path == "/redirect-loops":
                return RedirectLoops(names=self.looping_names)
            return self._examine(params) if path == "/examination" else self._submit(params)

        async def send_migration_request(_client, path, params):
            self.on_request(path)
            request = self.requests.get(params.id)
            if request is None:
                raise ServerRejectedRequest("no such migration", 404)
            return replace(request.answer(path, params), token="")

        async def fetch_installed_enrollments(_host):
            installed = HostFacts(self.places).config.certificates_by_identity
            return {
                f"le/{item.names[0]}": HostEnrollment("web", item.names, item.entry, "", uid=item.uid)
                for request in (self.server, *self.requests.values())
                for item in request.selected.values()
                if item.entry and f"le/{item.names[0]}" in installed
            }

        async def look_up_addresses(queries):
            return {query: [self.addresses[query[0]]] for query in queries if query[0] in self.addresses}

        monkeypatch.setattr(name_lookup, "_look_up_addresses", look_up_addresses)
        monkeypatch.setattr(ServerClient, "send_sync_request", send_sync_request)
        monkeypatch.setattr(ServerClient, "send_migration_request", send_migration_request)
        monkeypatch.setattr(HostEnroller, "fetch_installed_enrollments", fetch_installed_enrollments)
        monkeypatch.setattr(WebServerDriver, "test_configuration", lambda _: self._test_configuration())
        monkeypatch.setattr(sync, "require_root_agent", lambda _: None)
        monkeypatch.setattr(planning, "probe_routes_once", lambda names, _: set(names) - self._list_routed_names())
        for module in (redirects, session):
            monkeypatch.setattr(module, "check_https_port", lambda _host, _names: {})
        for module in (planning, session):
            monkeypatch.setattr(
                module, "verify_names", lambda _, names, **_options: {name: self._verify(name) for name in names}
            )

    def _test_configuration(self) -> None:
        if self.configuration_error:
            raise HostCommandFailed(self.configuration_error)

    def _list_routed_names(self) -> set[str]:
        blocks = [block for block in self.sites.read_text().split("server {") if "challenge-route" in block]
        return {name for block in blocks for name in re.search("server_name (.*);", block)[1].split()}

    def _verify(self, name: str) -> NameResult:
        status = NameStatus.REACHES_HOST if name in self._list_routed_names() else NameStatus.ELSEWHERE
        return NameResult(status=self.statuses.get(name, status))

    def _examine(self, params) -> SyncExamination:
        certificates = {
            proposed.key: ExaminedCertificate(
                needs_route=True,
                sibling_key="" if self.names_of_other_hosts.isdisjoint(proposed.names) else "web/le/other",
                confirmation_reason="" if self.unpermitted_names.isdisjoint(proposed.names) else "of the permission",
            )
            for proposed in params.proposal.certificates
        }
        return SyncExamination(owner="web", issuer="le", has_permission=self.has_permission, certificates=certificates)

    def _submit(self, params):
        self.on_request("")
        request = self.requests[params.id] = FakeServer()
        request.order_states = self.order_states
        request.status = replace(request.status, id=params.id)
        proposed = request.answer("", params)
        if params.uses_permission:
            return request.answer("/status", params)
        for earlier in self.proposals:
            if earlier.decision is MigrationState.PROPOSED:
                earlier.decision = MigrationState.DECLINED
        request.decision = MigrationState.PROPOSED
        self.proposals.append(request)
        return proposed
