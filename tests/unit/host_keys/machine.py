"""A machine with the real agent and the real client of the install command and `sync`, but without web servers."""

from __future__ import annotations

import json
import secrets
import shutil
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import attrs
import pytest
import trio

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.host import identity
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.model import Candidate
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.hosts.migration import (
    HostProposal,
    OrderState,
    ProposedCertificate,
    SwitchOutcome,
    SwitchResult,
)
from tests.unit.agent.harness import Hands, Host
from tests.unit.host_keys.cluster import URL, Cluster
from tests.unit.server.api.hosts.migrating_host import read_json


@attrs.define(eq=False, repr=False)
class Machine:
    """A machine with one site. `folder` has its disk, which is at the same path as every other disk while in use."""

    cluster: Cluster
    folder: Path
    name: str
    site: str
    is_pinned: bool = False
    uid: str = ""
    identity: str = ""  # of the entry in the agent's configuration
    problems: tuple[str, ...] = ()  # of the latest run

    @property
    def certificate(self):
        """The server's record of the machine's certificate; None if a restored server lacks it."""
        return self.cluster.find_certificate(self.uid)

    @property
    def certificate_folder(self) -> Path:
        return self.folder / "certificates"

    def list_reporting_hosts(self) -> list[str]:
        """Return the names of the hosts that the server lists for the machine's certificate."""
        holdings = self.cluster.api.services.hosts.reports.list_holdings(self.certificate)
        return sorted({host.report.host for host, _ in holdings})

    def copy_to(self, folder: Path, **changes) -> Machine:
        """Return a clone or a snapshot. Another folder is another machine ID."""
        shutil.copytree(self.folder, folder, symlinks=True)
        return attrs.evolve(self, folder=folder, **changes)

    def restore(self, snapshot: Machine) -> None:
        shutil.rmtree(self.folder)
        shutil.copytree(snapshot.folder, self.folder, symlinks=True)
        self.uid = snapshot.uid
        self.identity = snapshot.identity

    @contextmanager
    def _in_use(self):
        """Give this process the machine's name, ID and disk. Commands in threads use the test's event loop."""
        self.folder.mkdir(exist_ok=True)
        root = self.folder.rename(self.folder.with_name("root"))
        machine_id = identity.derive_machine_id(self.folder.name, "")
        places = AgentInstallation(root)
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(identity, "socket", SimpleNamespace(gethostname=lambda: self.name))
                patch.setattr(identity, "derive_machine_id", lambda *_: machine_id)
                patch.setattr(AgentInstallation, "get_certificate_dir", lambda _: root / "certificates")
                patch.setattr("acme_manager.agent.config_file.warnings._find_mounted_versions", set)
                patch.setattr("acme_manager.agent.verification.services.find_tcp_listeners", list)
                patch.setattr(trio, "run", trio.from_thread.run)
                yield places
        finally:
            root.rename(self.folder)

    def _create_host(self, places) -> Host:
        flags = {"manager_url": f"{URL}/api/v1", "manager_token": places.token.read_text()}
        return Host(folder=places.config.parent, clock=Hands(self.cluster.deployment.clock.now()), flags=flags)

    async def run(self, *, forced=False) -> None:
        """Run the agent once, as cron does."""
        with self._in_use() as places:
            result = await self._create_host(places).run(forced=forced)
        # The files of an entry that a later install command has replaced stay, and the agent still reports them.
        self.problems = tuple(problem for problem in result.problems if "in its place" not in problem)

    @contextmanager
    def open_runner(self):
        """Return a runner that lasts for several runs, as in the agent's service."""
        with self._in_use() as places:
            yield self._create_host(places).runner()

    async def install(self) -> HostRequestClient:
        """Run an install command, which an administrator confirms."""
        response = await self.cluster.call("POST", "/migrations", owner="alice", issuer="test")
        code = (await read_json(response, 201))["enrollment_token"]
        proposed = ProposedCertificate(key=self.site, names=(self.site,), reuse_key=self.is_pinned)
        with self._in_use() as places:
            client = self._create_client(places, InvitationCode.parse(code).host_id, proposed)
            draft = HostProposal(certificates=(proposed,), holds_keys=True)
            preview = await trio.to_thread.run_sync(client.preview, code, draft)
            replaced_uid = "" if self.uid in preview.held_uids else self.uid
            proposed = attrs.evolve(proposed, key_type=preview.key_types.get(self.site, ""), replaced_uid=replaced_uid)
            await trio.to_thread.run_sync(client.propose, code, HostProposal(certificates=(proposed,), holds_keys=True))
            selection = await self._confirm_and_order(client)
            assert selection.order is OrderState.ISSUED, selection
            token = await trio.to_thread.run_sync(client.fetch_token)
            places.token.parent.mkdir(parents=True, exist_ok=True)
            if token:
                places.token.write_text(token)
            self.uid = selection.uid
            holder = self.cluster.api.harness.state.tokens.get(self.certificate.key_token)
            self.identity = holder.read_access.find_binding(self.certificate).granted_id
            common = {"certificate_dir": str(places.get_certificate_dir())}
            self._create_host(places).write(json.dumps({"common": common, "certificate": [{"install": self.identity}]}))
            await self._report(client, SwitchOutcome.MIGRATED)
        await self.run()
        return client

    async def sync(self, names) -> HostRequestClient:
        """Change the certificate's names, with an administrator's confirmation. Raises AcmeManagerError."""
        proposed = ProposedCertificate(key=self.site, names=tuple(names), changed_uid=self.uid)
        with self._in_use() as places:
            client = self._create_client(places, secrets.token_hex(16), proposed, is_sync=True, needs_confirmation=True)
            await trio.to_thread.run_sync(client.submit_sync, HostProposal(certificates=(proposed,), holds_keys=True))
            is_issued = (await self._confirm_and_order(client)).order is OrderState.ISSUED
            await self._report(client, SwitchOutcome.MIGRATED if is_issued else SwitchOutcome.NOT_MIGRATED)
        return client

    async def undo(self, client: HostRequestClient) -> None:
        """Undo a `sync` or an install command on the server. Raises AcmeManagerError."""
        with self._in_use():
            await self._report(client, SwitchOutcome.UNDONE)
            await trio.to_thread.run_sync(client.wait_for_orders, [self.site])

    def _create_client(self, places, request_id, proposed, **fields) -> HostRequestClient:
        candidates = {self.site: Candidate(names=proposed.names, users=())}
        request = HostRequest(id=request_id, secret="s" * 32, url=URL, candidates=candidates, **fields)
        return HostRequestClient(HostEnroller(places=places, url=URL, tls=AgentFlags()), request)

    async def _confirm_and_order(self, client):
        request = client.request
        await read_json(await self.cluster.call("POST", f"/migrations/{request.id}/confirm", keys=[self.site]), 200)
        request.update(await trio.to_thread.run_sync(client.wait_for_decision))
        request.update(await trio.to_thread.run_sync(partial(client.order, [self.site], probes_names=False)))
        client.keys.settle_first_keys([self.site])
        return request.selections[self.site]

    async def _report(self, client, outcome) -> None:
        await trio.to_thread.run_sync(client.report, [SwitchResult(key=self.site, outcome=outcome)])

    async def send(self, method, path, **body):
        """Send an administrator's request for the machine's certificate, and return the response."""
        certificate = self.certificate
        body = {"name": certificate.name, "issuer": certificate.issuer, "domain": certificate.domain, **body}
        response = await self.cluster.call(method, f"/certificate{path}?owner=alice", **body)
        await self.cluster.settle()
        return response

    async def edit(self, **changes):
        """Edit the certificate as an administrator, and return the response."""
        settings = {"san": self.certificate.san, "key_type": self.certificate.key_type, **changes}
        return await self.send("PUT", "", allow_in_use=True, **settings)
