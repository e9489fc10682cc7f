"""Sends the messages of a host request, with which a migration or `sync` gets or changes certificates."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from http import HTTPStatus

import attrs
import trio

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.host.identity import get_reported_host_name, read_machine_id
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.setup.enrollment.enroller import ClusterNodes, HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.pending import SavedConnection
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.common.errors import AcmeManagerError, NotAuthenticated
from acme_manager.common.portable.server_url import API_PATH
from acme_manager.domain.hosts.migration import (
    MAX_MIGRATION_TEXT_CHARACTERS,
    MAX_MIGRATION_WAIT_SECONDS,
    HostProposal,
    MigrationCredentials,
    MigrationOrderParams,
    MigrationResultParams,
    MigrationState,
    MigrationStatus,
    MigrationStatusParams,
    OrderState,
    ProposalParams,
    SwitchOutcome,
    SwitchResult,
)
from acme_manager.domain.hosts.sync import REMOVAL_KEY_PREFIX, SyncParams

DECISION_TIMEOUT_SECONDS = 3600.0
ORDER_TIMEOUT_SECONDS = 1200.0
_MIN_POLL_INTERVAL_SECONDS = 1.0
_RETRY_DELAYS_SECONDS = (1, 2, 4, 8, 15)  # outlast a restart of the server


def has_request_ended(error: AcmeManagerError) -> bool:
    """Return True if repeating a message can't help: the server has no such request, or has removed the host."""
    if isinstance(error, ServerRejectedRequest):
        return error.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}
    return isinstance(error, NotAuthenticated)


@attrs.frozen(eq=False, repr=False)
class HostRequestClient:
    """The messages of one host request. Each message can be repeated. Methods raise AcmeManagerError."""

    host: HostEnroller
    request: HostRequest

    @classmethod
    def create(
        cls, places: AgentInstallation, request: HostRequest, connection: SavedConnection | None = None
    ) -> HostRequestClient:
        """Return the client for a request's server. `connection` is that of an agent whose files are undone."""
        if request.is_sync and connection:
            url = connection.urls[0].removesuffix(API_PATH)
            nodes = ClusterNodes(connection.urls)
            return cls(HostEnroller(places=places, url=url, tls=connection.tls, nodes=nodes), request)
        if request.is_sync and places.config.exists():  # the agent may have further TLS settings
            return cls(HostEnroller.for_enrolled_host(places), request)
        tls = AgentFlags(
            tls_pinned_key=request.pinned_key,
            client_cert_file=request.client_cert_file,
            client_key_file=request.client_key_file,
        )
        return cls(
            HostEnroller(places=places, url=request.url, tls=tls, nodes=ClusterNodes(request.node_urls)), request
        )

    def preview(self, enrollment_token: str, draft: HostProposal | None = None) -> MigrationStatus:
        """Return what an enrollment token is for, and what the server would not select, without using the token."""
        params = ProposalParams(code=enrollment_token, draft=draft)
        return self.host.send_with_api_token(partial(self._send_with_client, "", params))

    def propose(self, enrollment_token: str, proposal: HostProposal) -> MigrationStatus:
        """Submit the proposal, which uses up the enrollment token."""
        params = ProposalParams(
            code=enrollment_token,
            secret=self.request.secret,
            host=get_reported_host_name(),
            machine_id=read_machine_id(),
            proposal=proposal,
        )
        return self.host.send_with_api_token(partial(self._send_with_client, "", params))

    def submit_sync(self, proposal: HostProposal) -> MigrationStatus:
        """Submit the request of a `sync`, with the host's API token."""
        params = SyncParams(
            id=self.request.id,
            secret=self.request.secret,
            host=get_reported_host_name(),
            machine_id=read_machine_id(),
            proposal=proposal,
            removed_uids=tuple(self.request.removed_uids.values()),
            uses_permission=not self.request.needs_confirmation,
        )
        return self.host.send_sync_request("", params, MigrationStatus)

    def find_status(self) -> MigrationStatus | None:
        """Return the status; None if the proposal has not reached the server, or has expired."""
        try:
            return trio.run(
                self._send, "/status", MigrationStatusParams(id=self.request.id, secret=self.request.secret)
            )
        except ServerRejectedRequest as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return None

    def wait_for_decision(self) -> MigrationStatus:
        """Return the status once a person has decided, or after DECISION_TIMEOUT_SECONDS."""
        return trio.run(
            self._poll, lambda status: status.state is not MigrationState.PROPOSED, DECISION_TIMEOUT_SECONDS
        )

    def order(self, keys: Collection[str]) -> MigrationStatus:
        """Order certificates. Return the status once all orders have ended, or after ORDER_TIMEOUT_SECONDS."""
        return trio.run(self._order, tuple(keys))

    def wait_for_orders(self) -> MigrationStatus:
        """Return the status once no order is running, or after ORDER_TIMEOUT_SECONDS."""
        return trio.run(self._poll, lambda status: not _list_keys(status, OrderState.ORDERING), ORDER_TIMEOUT_SECONDS)

    def restore_removed(self, uids: Iterable[str]) -> Sequence[str]:
        """Have the server give back the certificates that a sync has removed. Return the server's warnings."""
        results = tuple(SwitchResult(key=REMOVAL_KEY_PREFIX + uid, outcome=SwitchOutcome.UNDONE) for uid in uids)
        params = MigrationResultParams(id=self.request.id, secret=self.request.secret, results=results)
        return trio.run(self._send, "/results", params).warnings

    def fetch_token(self) -> str:
        """Get access to the issued certificates. Return the new API token; empty if the host keeps its token."""
        params = MigrationCredentials(id=self.request.id, secret=self.request.secret)
        return self.host.send_with_api_token(partial(self._send_with_client, "/token", params)).token

    def report(self, outcomes: Iterable[SwitchResult]) -> None:
        """Report the outcomes. The server deletes the abandoned certificates that nothing else uses."""
        results = tuple(
            attrs.evolve(result, detail=result.detail[:MAX_MIGRATION_TEXT_CHARACTERS])
            for result in outcomes
            if self.request.selections[result.key].order is not OrderState.ORDERING  # the server refuses that
        )
        if results:
            params = MigrationResultParams(id=self.request.id, secret=self.request.secret, results=results)
            trio.run(self._send, "/results", params)

    async def _order(self, keys: tuple[str, ...]) -> MigrationStatus:
        deadline = trio.current_time() + ORDER_TIMEOUT_SECONDS
        while True:
            params = MigrationOrderParams(id=self.request.id, secret=self.request.secret, keys=keys)
            await self._send_with_retries("/orders", params)
            status = await self._poll(
                lambda status: not _list_keys(status, OrderState.ORDERING), deadline - trio.current_time()
            )
            keys = tuple(_list_keys(status, OrderState.NOT_ORDERED).intersection(keys))  # lost in a server's restart
            if not keys or trio.current_time() >= deadline:
                return status
            await trio.sleep(_MIN_POLL_INTERVAL_SECONDS)

    async def _poll(self, is_done: Callable[[MigrationStatus], bool], timeout_seconds: float) -> MigrationStatus:
        params = MigrationStatusParams(id=self.request.id, secret=self.request.secret, wait=MAX_MIGRATION_WAIT_SECONDS)
        deadline = trio.current_time() + timeout_seconds
        while True:
            next_poll = trio.current_time() + _MIN_POLL_INTERVAL_SECONDS
            status = await self._send_with_retries("/status", params)
            if is_done(status) or trio.current_time() >= deadline:
                return status
            await trio.sleep_until(next_poll)

    async def _send_with_retries(self, path: str, params: object) -> MigrationStatus:
        for delay in _RETRY_DELAYS_SECONDS:
            try:
                return await self._send(path, params)
            except ServerUnavailable:
                await trio.sleep(delay)
        return await self._send(path, params)

    async def _send(self, path: str, params: object) -> MigrationStatus:
        async with self.host.open_server_client() as server_client:
            return await self._send_with_client(path, params, server_client)

    async def _send_with_client(self, path: str, params: object, server_client: ServerClient) -> MigrationStatus:
        status = await server_client.send_migration_request(path, params)
        if server_client.node_urls is not None:
            self.request.node_urls = server_client.node_urls
        return status


def _list_keys(status: MigrationStatus, state: OrderState) -> set[str]:
    return {certificate.key for certificate in status.certificates if certificate.order is state}
