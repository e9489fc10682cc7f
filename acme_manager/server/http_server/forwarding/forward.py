"""Runs writes on the leader: other nodes forward write requests to the leader.

Callers see no difference between nodes. Status, headers and body are the same, and after a node has returned the
response to a write, reads from that node show the result.

Over TLS, the leader must present the certificate that it publishes by gossip, which needs no CA and no particular
names. Without a gossip key anyone could publish a certificate, so this node's own certificate is expected instead: a
peer that presents it has its private key. Any other certificate, such as a proxy's, must be signed by a trusted CA.
"""

from __future__ import annotations

import functools
import math
import secrets
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import Any, cast

import httpx
import msgspec
import structlog
import trio
from quart import Response, current_app
from werkzeug.exceptions import NotFound

from acme_manager.common.config.vault import ELECTION_HOLD_SECONDS
from acme_manager.common.errors import (
    OUTCOME_UNKNOWN_ADVICE,
    ApprovalPending,
    ClusterNotReady,
    ConfigInvalid,
    InvalidRequest,
    NoQuorum,
    NotAuthenticated,
    NotLeader,
    OutcomeUnknown,
    StateNotCurrent,
    StorageUnavailable,
    Unavailable,
    WrongStorage,
)
from acme_manager.common.net.errors import find_certificate_verification_error
from acme_manager.common.ports.cluster import TLS_CERTIFICATE_ATTRIBUTE, Cluster
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.common.util.pauses import PauseDetector
from acme_manager.server.http_server.forwarding.held_requests import HeldRequestQueue, WriteGate
from acme_manager.server.http_server.forwarding.leader_client import (
    HTTP_TIMEOUT,
    SwappableSslContext,
    build_forwarded_request,
    send_to_leader,
)
from acme_manager.server.http_server.middleware import begin_audited_change, with_audit_action
from acme_manager.server.http_server.requests.auth import RouteHandler, decode_utf8_header
from acme_manager.server.http_server.requests.plain_http import UNENCRYPTED_CLIENT_HEADER, is_connection_protected
from acme_manager.server.http_server.requests.request import (
    API_KEY_CHALLENGE,
    HOP_HEADER,
    INTERNAL_HEADER_PREFIX,
    ApiRequest,
    current_request,
    current_services,
)
from acme_manager.server.http_server.responses.problem_kinds import PROBLEM_KINDS
from acme_manager.server.http_server.responses.problems import build_problem_response
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.services.access.users.store import parse_user_id
from acme_manager.server.services.audit.change import AuditedChange
from acme_manager.server.services.audit.context import acting_for
from acme_manager.server.services.runtime.readiness import HealthResults

_log = structlog.get_logger(__name__)

LEADER_TIMEOUT_SECONDS = 3.0  # for requests that this node can answer nearly as well
FORWARDER_EXTENSION = "acme_manager_forwarder"
_API_KEY_MISMATCH_MESSAGE = (
    "this node accepts the API key, but the leader '{leader}' doesn't: give all nodes the same 'api_key_hash' and "
    "'api_keys' in config.yml, which they read within 30 s"
)
_PAUSED_MESSAGE = (
    "this node was paused, and the request may have waited for a long time. Nothing was changed: if the change is "
    "still needed, repeat the request in a few seconds"
)
_READ_RETRY_DELAY_SECONDS = 1.0  # many agents may be waiting for a leader
READINESS_COMPONENT = "forwarding"  # in /ready
_CONNECTION_LIMITS = httpx.Limits(max_connections=256, max_keepalive_connections=32, keepalive_expiry=30)
_TLS_PUBLISH_INTERVAL_SECONDS = 10.0
_HEALTH_PROBE_TIMEOUT_SECONDS = 5.0
HOP_REFUSED = "refused"  # the value of the hop header in a response if nothing was done
DEADLINE_HEADER = INTERNAL_HEADER_PREFIX + "Deadline"  # how many seconds the caller will wait
STAMP_HEADER = INTERNAL_HEADER_PREFIX + "Stamp"  # the version of the shared map that contains the write
_ERRORS_WITHOUT_EFFECT = (NotLeader, NoQuorum, ClusterNotReady, StorageUnavailable)
_RUNS_ON_LEADER_ATTRIBUTE = "acme_manager_runs_on_leader"
_UNKNOWN_ROUTE_TITLE = PROBLEM_KINDS[NotFound].title.encode()  # in problem documents as well as on pages


class ForwardingTimeouts(msgspec.Struct, frozen=True, kw_only=True):
    """Timeouts and delays for forwarding a request to the leader, in seconds."""

    response: float = 270.0  # for the leader's response if the caller sets no limit; only issuing takes this long
    grace: float = 2.0  # added to the leader's deadline, so that the leader can report the timeout itself
    leader_election: float = 5.0  # for a leader to become reachable; nothing has been done until then
    short_outage: float = ELECTION_HOLD_SECONDS  # requests wait until the cluster has had no leader for this long
    drain: float = 20.0  # for writes in progress, before a leader that is stopping hands over
    max_hold: float = 35.0  # for all retries of one request; longer than a handover
    retry_delay: float = 0.1  # between attempts to reach the same leader
    takeover_poll: float = 0.02  # between checks whether this node, as a new leader, has loaded its state
    replication: float = 2.0  # for this node's copy of the shared map to receive the leader's write
    takeover: float = 3.0  # for a former leader's late response


class LeaderForwarder:
    """Runs handlers on this node while it is the leader, and otherwise on the leader."""

    def __init__(
        self,
        cluster: Cluster,
        tls: ServerTlsManager,
        get_timeouts: Callable[[], ForwardingTimeouts],
        pauses: PauseDetector,
    ) -> None:
        self._cluster = cluster
        self._pauses = pauses
        self._tls = tls
        self._get_timeouts = get_timeouts
        self._ssl_context = SwappableSslContext(ssl.PROTOCOL_TLS_CLIENT)
        self.transport = httpx.AsyncHTTPTransport(verify=self._ssl_context, trust_env=False, limits=_CONNECTION_LIMITS)
        self._unpresented_certificate = b""  # expected from the leader, which presented a CA-signed one instead
        self._write_gate = WriteGate()
        self._held_requests = HeldRequestQueue(cluster.wait_for_leader_change)
        self._forwarded_writes = 0  # that a leader has responded to
        self._last_leader_response_at = -math.inf  # to a forwarded write; monotonic

    async def run_on_leader(
        self, request: ApiRequest, handler: Callable[[], Awaitable[Response]], is_ready_leader: Callable[[], bool]
    ) -> Response:
        """Run the handler on the leader, locally or by forwarding the request, and return the response.

        The request is held through a handover or a short election, and is only repeated if it has had no effect. A
        new leader holds the request until `is_ready_leader` says that it has loaded the changes of earlier terms.

        Raises the handler's errors; NoQuorum, NotLeader, ClusterNotReady or StorageUnavailable if there is no leader;
        WrongStorage if this node can't show the result; NodeBusy if too many requests are held; OutcomeUnknown if the
        leader received the request but did not respond; StateNotCurrent if the request is older than a pause of this
        process, and so could undo later changes; and trio.TooSlowError if the caller's deadline passes.
        If no attempt at the request can have had an effect, the error is also the request's `error_without_effect`.
        """
        try:
            return await self._hold_and_run(request, handler, is_ready_leader)
        except (Unavailable, trio.TooSlowError) as error:
            if not request.attempts_with_possible_effect:
                request.error_without_effect = error
            raise

    async def _hold_and_run(
        self, request: ApiRequest, handler: Callable[[], Awaitable[Response]], is_ready_leader: Callable[[], bool]
    ) -> Response:
        storage_error = self._cluster.storage.error
        if storage_error is not None:
            raise storage_error
        started_at = trio.current_time()
        caller_timeout = _parse_deadline_header(request)
        hold_until = started_at + min(caller_timeout, self._get_timeouts().max_hold)
        retry_until = math.inf  # set when an attempt fails and no election is expected
        while True:
            can_run_here = await self._wait_while_leading_without_writes(
                is_ready_leader, hold_until, started_at + caller_timeout
            )
            if self._pauses.may_have_waited_through_pause(request.received_at):
                raise StateNotCurrent(_PAUSED_MESSAGE)
            if can_run_here:
                request.is_served_as_leader = True
                request.attempts_with_possible_effect += 1
                return await self._run_locally(handler, started_at + caller_timeout)
            if HOP_HEADER in request.headers:
                return self._refuse_second_hop(request)
            has_state_changed = self._watch_state(is_ready_leader)
            request.attempts_with_possible_effect += 1
            try:
                response = await self._forward_to_leader(
                    request, started_at + min(caller_timeout, self._get_timeouts().response)
                )
            except _ERRORS_WITHOUT_EFFECT as error:  # the next leader can take the request
                request.attempts_with_possible_effect -= 1
                request.forwarded_to = ""
                if isinstance(error, WrongStorage):  # persists until an administrator fixes it
                    raise
                retry_until = self._extend_retry_deadline(retry_until, error)
                if trio.current_time() >= min(retry_until, hold_until):
                    _log.warning(
                        "write request refused: it could not be forwarded to the leader, and nothing was changed. The "
                        "client can retry; if this repeats, check the Cluster page",
                        request_id=request.request_id,
                        reason=error,
                    )
                    raise
                with trio.move_on_at(min(retry_until, hold_until)):
                    await self._held_requests.hold(has_state_changed, self._get_timeouts().retry_delay)
            else:
                self._forwarded_writes += 1
                self._last_leader_response_at = trio.current_time()
                await self._wait_for_replication(request, response.headers.get(STAMP_HEADER))
                return response

    async def _wait_while_leading_without_writes(
        self, is_ready_leader: Callable[[], bool], hold_until: float, deadline: float
    ) -> bool:
        """Hold a write at the start and the end of this node's term. Return True if this node can run the write now."""
        while self._cluster.is_leader():
            has_state_changed = self._watch_state(is_ready_leader)
            if self._is_about_to_stop_leading():  # a write that starts now could be cancelled halfway
                with trio.fail_at(deadline):
                    await self._held_requests.hold(has_state_changed, self._get_timeouts().retry_delay)
            elif is_ready_leader():
                return True
            else:
                await self._hold_while_taking_over(has_state_changed, hold_until)
        return False

    def _is_about_to_stop_leading(self) -> bool:
        """Return True during a handover, and while the leader's heartbeat in storage is overdue. Both end soon."""
        return self._cluster.is_leader() and (not self._write_gate.is_open or self._cluster.is_leadership_expiring())

    async def _hold_while_taking_over(self, has_state_changed: Callable[[], bool], hold_until: float) -> None:
        """Wait for this new leader to load its state. Raises NodeBusy, and StorageUnavailable in the end."""
        if trio.current_time() >= hold_until:
            raise StorageUnavailable(
                "this node has just become the leader, and has not loaded the tokens and teams from storage yet. "
                "Nothing was changed: retry in a few seconds",
                2.0,
            )
        with trio.move_on_at(hold_until):
            await self._held_requests.hold(has_state_changed, self._get_timeouts().takeover_poll)

    def _watch_state(self, is_ready_leader: Callable[[], bool]) -> Callable[[], bool]:
        """Return a function that tells whether anything that can end a request's hold has changed since this call."""

        def read_state() -> tuple[object, ...]:
            return (
                self._cluster.get_leader_name(),
                self._cluster.get_leader_url(),
                self._cluster.is_leader(),
                self._cluster.storage.error is None,
                self._is_election_expected(),
                self._is_about_to_stop_leading(),
                is_ready_leader(),
                self._forwarded_writes,
            )

        initial_state = read_state()
        return lambda: read_state() != initial_state

    def _is_election_expected(self) -> bool:
        """Return True if an election has just begun, or will begin when a silent leader's lease expires."""
        has_no_leader = self._cluster.get_leader_name() is None
        if has_no_leader and self._cluster.get_leaderless_seconds() < self._get_timeouts().short_outage:
            return True
        return self._cluster.is_leader_silent()

    def _extend_retry_deadline(self, deadline: float, error: Unavailable) -> float:
        """Return until when to retry a request that has just failed without effect. The first `deadline` is infinite.

        An election that has just begun is worth waiting for, whatever its cause. During a long outage, requests fail
        quickly. A leader that answers other writes is only busy, so each response extends the deadline.
        """
        if self._is_election_expected():
            return math.inf
        now = trio.current_time()
        if isinstance(error, NotLeader):
            timeout = self._get_timeouts().leader_election
            return max(min(deadline, now + timeout), self._last_leader_response_at + timeout)
        return now

    async def _run_locally(self, handler: Callable[[], Awaitable[Response]], deadline: float) -> Response:
        interrupted = OutcomeUnknown(
            f"'{self._cluster.name}' stopped being the leader during the request. The new leader resumes any order "
            f"that was already placed. {OUTCOME_UNKNOWN_ADVICE}",
            1.0,
        )
        with self._write_gate.track_write(), trio.fail_at(deadline), self._cluster.leader_scope(interrupted):
            response = await handler()
        response.headers[STAMP_HEADER] = self._cluster.get_latest_stamp()
        return response

    def pause_local_writes(self) -> AbstractAsyncContextManager[None]:
        """Hold new writes while the block runs. The block starts when the writes in progress have ended or timed out.

        If this node gives up its leadership in the block, the held writes go to the next leader.
        """
        return self._write_gate.close(self._get_timeouts().drain)

    async def forward_read(self, request: ApiRequest) -> Response | None:
        """Forward a read that this node can't answer yet, retrying until the leader responds.

        Return None if this node must answer itself, because it is the leader or the request was forwarded to it. The
        caller sets a timeout.
        """
        while not (self._cluster.is_leader() or HOP_HEADER in request.headers):
            response = None
            try:
                with suppress(Unavailable, trio.TooSlowError):
                    response = await self._forward_to_leader(request, trio.current_effective_deadline())
                    return response
            finally:
                if response is None:  # this node may answer the read after all
                    request.forwarded_to = ""
            with trio.move_on_after(_READ_RETRY_DELAY_SECONDS):
                await self._cluster.wait_for_leader_change()
        return None

    def _refuse_second_hop(self, request: ApiRequest) -> Response:
        """Refuse to forward a request again: nodes that disagree about the leader must not pass it back and forth."""
        error = NotLeader(
            f"the request was forwarded to the node '{self._cluster.name}', which is not the leader: retry in a few "
            "seconds",
            self._cluster.get_leader_name(),
        )
        request.error_without_effect = error
        response = build_problem_response(error, request)
        response.headers[HOP_HEADER] = HOP_REFUSED
        return response

    async def _forward_to_leader(self, request: ApiRequest, deadline: float) -> Response:
        body = await request.read_body_bytes()
        leader = self._cluster.get_leader_name()
        if self._cluster.is_leader_silent():  # a pooled connection would accept the request, with an unknown outcome
            raise NotLeader(f"the leader '{leader}' has stopped renewing its lease: retry in a few seconds", leader)
        url = self._get_leader_url()
        seconds_left = f"{max(deadline - trio.current_time(), 0.001):.3f}"
        headers = {HOP_HEADER: self._cluster.name, DEADLINE_HEADER: seconds_left}
        if not is_connection_protected(request):
            headers[UNENCRYPTED_CLIENT_HEADER] = "true"
        outgoing = build_forwarded_request(request, url, body, headers)
        api_key = request.headers.get("X-API-Key", "")
        # Only the leader judges the key of an invited user, because this node's copy may be outdated.
        needs_configured_key = bool(api_key) and not parse_user_id(decode_utf8_header(api_key))
        key_accepted = needs_configured_key and _is_valid_api_key(api_key)
        if needs_configured_key and not key_accepted:
            # The leader may still have a key that this node's configuration has dropped. With a random key in its
            # place, the leader refuses the request, and counts and audits it like any other wrong key.
            outgoing.headers["X-API-Key"] = secrets.token_urlsafe()
        request.forwarded_to = leader or str(url)  # the leader records the request, even if its response is lost
        with trio.fail_at(deadline + self._get_timeouts().grace):
            async with run_in_background(partial(self._raise_after_leader_change, leader)):
                response = await self._send_with_certificate_pinning(outgoing, leader)
        if response.headers.get(HOP_HEADER) == HOP_REFUSED:
            raise NotLeader(f"'{leader}' is no longer the leader: retry in a few seconds", leader)
        body = await response.get_data(as_text=False)
        status = response.status_code
        lacks_route = status == 405 or (status == 404 and _UNKNOWN_ROUTE_TITLE in body)
        if lacks_route:
            raise Unavailable(
                f"the leader '{leader}' does not support this request, probably because it runs an older release: "
                "upgrade all nodes, then retry",
                60.0,
            )
        if response.headers.get("WWW-Authenticate") == API_KEY_CHALLENGE and key_accepted:
            response = build_problem_response(
                NotAuthenticated(_API_KEY_MISMATCH_MESSAGE.format(leader=leader)), request
            )
        request.owner = response.headers.get("Owner", "")
        return response

    async def _raise_after_leader_change(self, leader: str | None) -> None:
        """Raise OutcomeUnknown soon after the leader has changed: a leader that lost its network never responds."""
        while self._cluster.get_leader_name() in {leader, None}:
            await self._cluster.wait_for_leader_change()
        await trio.sleep(self._get_timeouts().takeover)
        raise OutcomeUnknown(f"'{leader}' stopped being the leader before it responded. {OUTCOME_UNKNOWN_ADVICE}", 1)

    async def _wait_for_replication(self, request: ApiRequest, stamp: str | None) -> None:
        if stamp is None:
            return
        with trio.move_on_after(self._get_timeouts().replication) as waiting:
            await self._cluster.wait_for_stamp(stamp)
        if waiting.cancelled_caught:
            _log.warning(
                "this node has not received the leader's latest write yet; reads from this node may briefly return "
                "old data. No action is needed unless this repeats",
                request_id=request.request_id,
                stamp=stamp,
            )

    def _get_leader_url(self) -> httpx.URL:
        """Return the leader's URL.

        Raises NotLeader, or the cluster's reason for having no leader, if none is usable.
        """
        advertised_url = self._cluster.get_leader_url()
        leader = self._cluster.get_leader_name()
        if advertised_url is None:
            reason = self._cluster.explain_why_not_writable()
            if leader and isinstance(reason, NotLeader):  # this node has just joined
                raise NotLeader(
                    f"this node has just joined the cluster and does not know the URL of the leader '{leader}' yet: "
                    "retry in a few seconds",
                    leader,
                )
            raise reason
        try:
            url = httpx.URL(advertised_url)
        except httpx.InvalidURL as error:
            raise NotLeader(
                f"the leader '{leader}' advertises the invalid API URL '{advertised_url}' ({error}): correct "
                "--server.advertise-url on that node",
                leader,
            ) from error
        if self._tls.server_context and not self._tls.allows_plain_http and url.scheme != "https":
            raise NotLeader(
                f"the request was not forwarded, because this node requires TLS and the leader '{leader}' serves "
                f"{advertised_url} without TLS: enable TLS on the leader",
                leader,
            )
        return url

    async def _send_with_certificate_pinning(self, request: httpx.Request, leader: str | None) -> Response:
        """Send a request to the leader, trusting its expected certificate first and the CAs second.

        Raises the same errors as `send_to_leader`.
        """
        expected = (
            self._cluster.get_authenticated_node_attribute(leader, TLS_CERTIFICATE_ATTRIBUTE) or self._tls.certificate
        )
        if expected != self._unpresented_certificate:
            try:
                return await self._send_trusting_certificate(request, leader, expected)
            except NotLeader as error:
                if find_certificate_verification_error(error) is None:
                    raise
        try:
            response = await self._send_trusting_certificate(request, leader, b"")
        except NotLeader:
            self._unpresented_certificate = b""  # the leader may present the expected certificate again
            raise
        self._unpresented_certificate = expected
        return response

    async def _send_trusting_certificate(
        self, request: httpx.Request, leader: str | None, certificate: bytes
    ) -> Response:
        try:
            if request.url.scheme == "https":
                if certificate:
                    self._ssl_context.current = self._tls.get_peer_context(certificate)
                else:  # without the leader's own certificate, the system's CAs are loaded
                    self._ssl_context.current = await trio.to_thread.run_sync(self._tls.get_peer_context, certificate)
        except (ConfigInvalid, ssl.SSLError) as error:  # our own files are being replaced
            raise NotLeader(
                f"the leader '{leader}' can't be reached, because this node can't load its own TLS files: {error}. "
                "If the files are being replaced, retry. Otherwise, fix them first",
                leader,
            ) from error
        return await send_to_leader(self.transport, request, leader)

    async def check_leader_reachable(self) -> HealthResults:
        """Probe the leader for `/ready`, and return the error if it is unreachable. Empty until a leader is known."""
        leader = self._cluster.get_leader_name()
        if self._cluster.is_leader():
            return {READINESS_COMPONENT: None}
        if leader is None or self._cluster.get_leader_url() is None:  # the URL is unknown briefly after joining
            return {}
        try:
            url = self._get_leader_url().copy_with(path="/health")
        except NotLeader as error:
            return {READINESS_COMPONENT: str(error)}
        try:
            # A new connection rechecks the certificate.
            headers = {
                "Connection": "close",
                HOP_HEADER: self._cluster.name,
            }
            probe = httpx.Request("GET", url, headers=headers, extensions={"timeout": HTTP_TIMEOUT.as_dict()})
            with trio.fail_after(_HEALTH_PROBE_TIMEOUT_SECONDS):
                status = (await self._send_with_certificate_pinning(probe, leader)).status_code
        except OutcomeUnknown:
            if not self._tls.client_auth_error:
                return {
                    READINESS_COMPONENT: (
                        f"the leader '{leader}' at {url} closed the connection without a response: check the leader's "
                        "log"
                    )
                }
            reason = (  # TLS 1.3 does not report this, but the leader is probably as strict as this node
                f"the leader '{leader}' does not accept this node's TLS certificate as a client certificate "
                f"({self._tls.client_auth_error}). Use a certificate from the CA in --server.tls-client-ca-file that "
                "allows client authentication"
            )
            return {READINESS_COMPONENT: reason}
        except NotLeader as error:
            return {READINESS_COMPONENT: str(error)}
        except trio.TooSlowError:
            return {
                READINESS_COMPONENT: (
                    f"the leader '{leader}' at {url} did not respond within {_HEALTH_PROBE_TIMEOUT_SECONDS:g} s: "
                    "check the network path and the leader's load"
                )
            }
        if status == 200:
            return {READINESS_COMPONENT: None}
        problem = f"the health check {url} of the leader '{leader}' returned status {status}"
        return {READINESS_COMPONENT: f"{problem}: check the leader's log and its --server.advertise-url"}


def _publish_tls_settings(cluster: Cluster, tls: ServerTlsManager) -> None:
    """Publish this node's certificate to the other nodes, and whether they should connect with TLS.

    Without a gossip key, nodes that have no TLS yet can't learn the certificate. This node is then reached without TLS
    for as long as it accepts plain HTTP.
    """
    if tls.certificate or cluster.get_authenticated_node_attribute(cluster.name, TLS_CERTIFICATE_ATTRIBUTE):
        cluster.publish_node_attribute(TLS_CERTIFICATE_ATTRIBUTE, tls.certificate)
    is_certificate_published = (
        cluster.get_authenticated_node_attribute(cluster.name, TLS_CERTIFICATE_ATTRIBUTE) is not None
    )
    cluster.advertise_tls(tls.server_context is not None and (is_certificate_published or not tls.allows_plain_http))


async def _keep_tls_settings_published(cluster: Cluster, tls: ServerTlsManager) -> None:
    """Publish the TLS settings again and again, because a running node can start to encrypt gossip. Never returns."""
    while True:
        await trio.sleep(_TLS_PUBLISH_INTERVAL_SECONDS)
        _publish_tls_settings(cluster, tls)


@asynccontextmanager
async def open_leader_forwarder(
    cluster: Cluster,
    tls: ServerTlsManager,
    get_timeouts: Callable[[], ForwardingTimeouts] = ForwardingTimeouts,
    pauses: PauseDetector | None = None,
) -> AsyncIterator[LeaderForwarder]:
    """Keep connections to the leader open while the block runs, and publish how this node is reached."""
    forwarder = LeaderForwarder(cluster, tls, get_timeouts, pauses or PauseDetector())
    async with (
        forwarder.transport,
        run_in_background(
            partial(tls.watch_and_reload, partial(_publish_tls_settings, cluster, tls)),
            partial(_keep_tls_settings_published, cluster, tls),
        ),
    ):
        yield forwarder


def runs_on_leader(action: str = "") -> Callable[[RouteHandler], RouteHandler]:
    """Return a decorator that runs a handler on the leader. `action` is the route's name in the audit log."""

    def decorate(handler: RouteHandler) -> RouteHandler:
        @with_audit_action(action)
        @functools.wraps(handler)
        async def handle_on_leader(**arguments: Any) -> Response:
            return await serve_on_leader(partial(handler, **arguments))

        setattr(handle_on_leader, _RUNS_ON_LEADER_ATTRIBUTE, True)
        return handle_on_leader

    return decorate


def always_runs_on_leader(view: object) -> bool:
    """Return True for a route with `runs_on_leader`. Only the leader authenticates its requests."""
    return hasattr(view, _RUNS_ON_LEADER_ATTRIBUTE)


async def serve_on_leader(handler: Callable[[], Awaitable[Response]]) -> Response:
    """Run the handler for the current request on the leader. Raises as `LeaderForwarder.run_on_leader` does."""
    services = current_services()
    request = current_request()

    async def store_audit_result(change: AuditedChange, status: int) -> None:
        needs_no_write = request.changes_only_memory and not change.may_have_had_effect
        if status < HTTPStatus.BAD_REQUEST and not (needs_no_write or request.is_open_to_anonymous):
            await change.store_result(status)

    async def run_and_audit() -> Response:
        change = begin_audited_change(services, request, current_app.view_functions.get(request.endpoint or ""))
        with acting_for(change):
            try:
                response = await handler()
            except ApprovalPending as pending:  # tells the caller that an approval request was sent
                request.audit_pending_approval(pending)
                await store_audit_result(change, HTTPStatus.ACCEPTED.value)  # noqa: ASYNC120 a cancelled request has acknowledged nothing
                raise
            await store_audit_result(change, response.status_code)
        return response

    forwarder = cast("LeaderForwarder", current_app.extensions[FORWARDER_EXTENSION])
    return await forwarder.run_on_leader(request, run_and_audit, services.access.freshness.is_ready_leader)


async def serve_on_leader_or_locally(
    handler: Callable[[], Awaitable[Response]], *, timeout_seconds: float = math.inf
) -> Response:
    """Serve a request on the leader, or on this node if there is no leader or it does not answer in time.

    The leader is preferred because it has the audit log, knows what is in progress, and counts failures.
    """
    cluster = current_services().cluster
    if cluster.is_leader() or cluster.get_leader_url() is None:
        return await handler()
    with trio.move_on_after(timeout_seconds), suppress(Unavailable):
        return await serve_on_leader(handler)
    current_request().forwarded_to = ""
    current_request().error_without_effect = None
    return await handler()


def _is_valid_api_key(header: str) -> bool:
    try:
        current_services().access.tokens.authenticate_api_key(decode_utf8_header(header))
    except NotAuthenticated:
        return False
    return True


def _parse_deadline_header(request: ApiRequest) -> float:
    text = request.headers.get(DEADLINE_HEADER)
    if text is None:
        return math.inf
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise InvalidRequest(f"the header {DEADLINE_HEADER} must be a number of seconds above 0, not '{text[:40]}'")
    return seconds
