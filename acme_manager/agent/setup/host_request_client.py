"""Sends the messages of a host request, with which a migration or `sync` gets or changes certificates."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING

import attrs
import trio
from msgspec.structs import replace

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

if TYPE_CHECKING:
    from acme_manager.agent.setup.request_keys import RequestKeys

DECISION_TIMEOUT_SECONDS = 3600.0
ORDER_TIMEOUT_SECONDS = 1200.0
_MIN_POLL_INTERVAL_SECONDS = 1.0
_RETRY_DELAYS_SECONDS = (1, 2, 4, 8, 15)  # outlast a restart of the server


def has_request_ended(error: AcmeManagerError) -> bool:
    """Return True if repeating a message can't help: the server has no such request, or refuses this host."""
    if isinstance(error, ServerRejectedRequest):
        return error.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}
    return isinstance(error, NotAuthenticated)


@attrs.frozen(eq=False, repr=False)
class HostRequestClient:
    """The messages of one host request. Each message can be repeated. Methods raise AcmeManagerError.

    A message goes to each part of the request that it concerns, and a status has the certificates of all these parts.
    """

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

    @property
    def keys(self) -> RequestKeys:
        """The keys that this host generates for the request."""
        from acme_manager.agent.setup.request_keys import RequestKeys  # noqa: PLC0415 most syncs order nothing

        return RequestKeys(self.host.places, self.request)

    def preview(self, enrollment_token: str, draft: HostProposal | None = None) -> MigrationStatus:
        """Return what an enrollment token is for, and what the server would not select, without using the token."""
        params = ProposalParams(
            code=enrollment_token, host=get_reported_host_name(), machine_id=read_machine_id(), draft=draft
        )
        return self.host.send_with_api_token(partial(self._send_with_client, "", params))

    def propose(self, enrollment_token: str, proposal: HostProposal) -> MigrationStatus:
        """Submit the proposal, which uses up the enrollment token."""
        params = ProposalParams(
            code=enrollment_token,
            secret=self.request.secret,
            host=get_reported_host_name(),
            machine_id=read_machine_id(),
            proposal=self.keys.add_key_hashes(proposal),
        )
        return self.host.send_with_api_token(partial(self._send_with_client, "", params))

    def submit_sync(self, proposal: HostProposal) -> MigrationStatus:
        """Submit one part of the request of a `sync`, with the host's API token."""
        params = SyncParams(
            id=self.request.get_part_id(proposal.certificates[0].key) if proposal.certificates else self.request.id,
            secret=self.request.secret,
            host=get_reported_host_name(),
            machine_id=read_machine_id(),
            proposal=self.keys.add_key_hashes(proposal) if self.request.needs_confirmation else proposal,
            removed_uids=tuple(self.request.removed_uids.values()),
            uses_permission=not self.request.needs_confirmation,
            is_automatic=self.request.is_automatic,
        )
        return self.host.send_sync_request("", params, MigrationStatus)

    def find_status(self) -> MigrationStatus | None:
        """Return the status of the parts that the server has; None if no part has arrived, or all have expired."""
        statuses = []
        for part_id in self.request.list_part_ids(self.request.candidates):
            params = MigrationStatusParams(id=part_id, secret=self.request.secret)
            try:
                statuses.append(trio.run(self._send, "/status", params))
            except ServerRejectedRequest as error:
                if error.status != HTTPStatus.NOT_FOUND:
                    raise
        return _merge_statuses(statuses) if statuses else None

    def wait_for_decision(self) -> MigrationStatus:
        """Return the status once a person has decided, or after DECISION_TIMEOUT_SECONDS."""
        return trio.run(self._poll, self.request.id, _is_decided, DECISION_TIMEOUT_SECONDS)

    def order(self, keys: Sequence[str], *, probes_names: bool) -> MigrationStatus:
        """Order certificates of one part. Return its status once all have ended, or after ORDER_TIMEOUT_SECONDS."""
        params = MigrationOrderParams(
            id=self.request.get_part_id(keys[0]),
            secret=self.request.secret,
            keys=tuple(keys),
            csrs=self.keys.build_csrs(keys),
            probes_names=probes_names,
        )
        return trio.run(self._order, params)

    def wait_for_orders(self, keys: Iterable[str]) -> MigrationStatus:
        """Return the status once the parts with these keys have no running order, or after ORDER_TIMEOUT_SECONDS."""
        part_ids = list(dict.fromkeys(map(self.request.get_part_id, keys))) or [self.request.id]
        return _merge_statuses(
            [trio.run(self._poll, part_id, _have_orders_ended, ORDER_TIMEOUT_SECONDS) for part_id in part_ids]
        )

    def restore_removed(self, uids: Iterable[str]) -> Sequence[str]:
        """Have the server give back the certificates that a sync has removed. Return the server's warnings."""
        results = tuple(SwitchResult(key=REMOVAL_KEY_PREFIX + uid, outcome=SwitchOutcome.UNDONE) for uid in uids)
        return self._send_results(self.request.id, results).warnings

    def fetch_token(self) -> str:
        """Get access to the issued certificates. Return the new API token; empty if the host keeps its token."""
        token = ""
        for part_id in self.request.list_part_ids(self.request.selections):
            params = MigrationCredentials(id=part_id, secret=self.request.secret)
            token = self.host.send_with_api_token(partial(self._send_with_client, "/token", params)).token
        return token

    def report(self, outcomes: Iterable[SwitchResult]) -> None:
        """Report the outcomes. The server deletes the abandoned certificates that nothing else uses.

        A part that has expired on the server raises its error only after the other parts have their outcomes.
        """
        results_by_part = defaultdict[str, list[SwitchResult]](list)
        for result in outcomes:
            if self.request.selections[result.key].order is not OrderState.ORDERING:  # the server refuses that
                shortened = attrs.evolve(result, detail=result.detail[:MAX_MIGRATION_TEXT_CHARACTERS])
                results_by_part[self.request.get_part_id(result.key)].append(shortened)
        errors = []
        for part_id, results in results_by_part.items():
            try:
                self._send_results(part_id, results)
            except AcmeManagerError as error:
                if not has_request_ended(error):
                    raise
                errors.append(error)
        if errors:
            raise errors[0]

    def undo_enrollment(self) -> None:
        """Have the server remove a host that has enrolled without a certificate, unless the host now has any."""
        self._send_results(self.request.id, ())

    def _send_results(self, part_id: str, results: Iterable[SwitchResult]) -> MigrationStatus:
        params = MigrationResultParams(
            id=part_id,
            secret=self.request.secret,
            results=tuple(results),
            host=get_reported_host_name(),
            machine_id=read_machine_id(),
        )
        return trio.run(self._send, "/results", params)

    async def _order(self, params: MigrationOrderParams) -> MigrationStatus:
        deadline = trio.current_time() + ORDER_TIMEOUT_SECONDS
        while True:
            await self._send_with_retries("/orders", params)
            status = await self._poll(params.id, _have_orders_ended, deadline - trio.current_time())
            lost_keys = _list_keys(status, OrderState.NOT_ORDERED).intersection(params.keys)  # in a server's restart
            if not lost_keys or trio.current_time() >= deadline:
                return status
            params = attrs.evolve(params, keys=tuple(lost_keys))
            await trio.sleep(_MIN_POLL_INTERVAL_SECONDS)

    async def _poll(
        self, part_id: str, is_done: Callable[[MigrationStatus], bool], timeout_seconds: float
    ) -> MigrationStatus:
        params = MigrationStatusParams(id=part_id, secret=self.request.secret, wait=MAX_MIGRATION_WAIT_SECONDS)
        deadline = trio.current_time() + timeout_seconds
        answered_ids = set[str]()
        while True:
            next_poll = trio.current_time() + _MIN_POLL_INTERVAL_SECONDS
            status = await self._send_with_retries("/status", params)
            if is_done(status) or trio.current_time() >= deadline:
                return status
            awaited_ids = _list_awaited_request_ids(status)
            if awaited_ids - answered_ids:
                answered_ids |= awaited_ids
                await self._answer_awaited(awaited_ids)
                continue
            await trio.sleep_until(next_poll)
            if awaited_ids:
                await self._answer_awaited(awaited_ids)

    async def _answer_awaited(self, request_ids: Collection[str]) -> None:
        with suppress(ServerUnavailable):  # the next status repeats the requests
            async with self.host.open_server_client(self.host.places.read_existing_api_token()) as server_client:
                await self.keys.answer_awaited(server_client, request_ids)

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


def _merge_statuses(statuses: Sequence[MigrationStatus]) -> MigrationStatus:
    return replace(
        statuses[0],
        certificates=tuple(certificate for status in statuses for certificate in status.certificates),
        warnings=tuple(warning for status in statuses for warning in status.warnings),
    )


def _is_decided(status: MigrationStatus) -> bool:
    return status.state is not MigrationState.PROPOSED


def _have_orders_ended(status: MigrationStatus) -> bool:
    return not _list_keys(status, OrderState.ORDERING)


def _list_awaited_request_ids(status: MigrationStatus) -> set[str]:
    requests = filter(None, (certificate.csr_request for certificate in status.certificates))
    return {request.id for request in requests if request.is_awaited}


def _list_keys(status: MigrationStatus, state: OrderState) -> set[str]:
    return {certificate.key for certificate in status.certificates if certificate.order is state}
