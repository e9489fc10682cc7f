"""Obtains the certificates of a host request: adds the routes, has the names verified, and orders.

The phase changes no site's certificate, and reloads a web server once. A certificate that fails holds back no other.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from msgspec.structs import replace

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.apply.model import Output
from acme_manager.agent.setup.apply.steps import run_step
from acme_manager.agent.setup.desired.model import Binding
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import PUBLIC_RELAY
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.name_verification import verify_names
from acme_manager.agent.setup.obtain.model import Attempt, RequestSession, WantedCertificate
from acme_manager.agent.setup.obtain.order_limits import split_into_requests
from acme_manager.agent.setup.obtain.routes import add_order_routes, describe_manual_forwarding, is_forwarded_manually
from acme_manager.agent.setup.transaction.interruption import Interruption, defer_interruption
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.migration import UNVERIFIED_NAMES_ERROR, OrderState

_MAX_REPEATED_VERIFICATIONS = 2  # for one part of a request


def obtain(
    facts: HostFacts, session: RequestSession, attempts: Sequence[Attempt], recorder: CommandRecorder, output: Output
) -> Sequence[Binding]:
    """Return a binding for each certificate that exists afterwards. Raises AcmeManagerError and OSError.

    Each other attempt gets its failure, unless the session no longer wants the certificate.
    """
    return _Phase(facts, session, recorder, output).run(attempts)


class _Phase:
    """One run of `obtain`."""

    def __init__(self, facts: HostFacts, session: RequestSession, recorder: CommandRecorder, output: Output) -> None:
        self._facts = facts
        self._session = session
        self._host = session.host
        self._request = session.request
        self._recorder = recorder
        self._output = output

    def run(self, attempts: Sequence[Attempt]) -> Sequence[Binding]:
        self._recorder.record_bindings([attempt.record for attempt in attempts])
        self._route(_select_active(attempts))
        attempts = _select_active(attempts)
        if any(attempt.wanted.needs_order for attempt in attempts):
            self._output(["Ordering the certificates..."])
            unwanted = self._order_in_parts([attempt for attempt in attempts if attempt.wanted.needs_order])
            attempts = [attempt for attempt in attempts if attempt not in unwanted]
        obtained = self._session.prepare_sites([attempt.wanted for attempt in _select_active(attempts)])
        if not any(wanted.needs_order for wanted in obtained):
            return [wanted.bind(wanted.expected) for wanted in obtained]
        with defer_interruption() as interruption:
            self._session.fetch_access()
            interruption.check()
        readable = self._host.list_readable_certificates()
        return [wanted.bind(self._build_enrollment(wanted, readable)) for wanted in obtained]

    def _route(self, attempts: Sequence[Attempt]) -> None:
        """Add the routes that the orders need.

        On a host without the relay, a certificate is held back until its challenges are forwarded. A retry of the same
        request orders anyway, because another machine may forward the challenges.
        """
        unrouted = []
        for attempt in attempts:
            instructions = self._describe_forwarding(attempt)
            if instructions and attempt.wanted.key not in self._request.results:
                if not is_forwarded_manually(self._facts, attempt.wanted.route_names):
                    attempt.failure = instructions
            elif attempt.wanted.route_names and not instructions:
                unrouted.append(attempt)
        if unrouted:
            self._output(["Adding the challenge routes..."])
            run_step(self._add_routes, unrouted, self._output)

    def _describe_forwarding(self, attempt: Attempt) -> str:
        return describe_manual_forwarding(self._facts, self._host, attempt.wanted.route_names)

    def _add_routes(self, attempts: Sequence[Attempt], interruption: Interruption) -> Sequence[str]:
        if not (self._facts.web_servers.on_port_80 or self._request.may_use_port_80):
            raise Conflict("no web server listens on port 80 any more: start the web server")
        return add_order_routes(self._facts, self._host, attempts, interruption, self._recorder)

    def _order_in_parts(self, attempts: Sequence[Attempt]) -> Collection[Attempt]:
        """Order as many certificates at a time as one request takes. Return the attempts that are no longer wanted.

        Each part has its names verified just before its orders, because a verification expires. If the server or the
        CA takes no further orders, the remaining attempts fail, and the host still gets the earlier certificates.
        """
        unwanted = set[Attempt]()
        obstacle = ""
        for number, part in enumerate(split_into_requests(attempts, lambda attempt: attempt.wanted.expected.names)):
            if obstacle:
                self._postpone(part, obstacle)
                continue
            if number:
                self._output([f"Ordering further certificates, starting with {part[0].wanted.expected.title}..."])
            try:
                prepared = self._prepare_orders(part)
            except AcmeManagerError as error:
                if not self._request.selections:
                    raise
                obstacle = f"the server takes no further orders now: {error}"
                self._postpone(part, obstacle)
                continue
            unwanted.update(set(part).difference(prepared))
            self._order([attempt for attempt in prepared if attempt.wanted.needs_order])
            if all(attempt.failure for attempt in part):
                obstacle = f"the previous orders have all failed. The last error was: {part[-1].failure}"
        return unwanted

    def _postpone(self, attempts: Sequence[Attempt], obstacle: str) -> None:
        """Fail attempts without an order. Their names keep the route, like those that wait for DNS."""
        for attempt in attempts:
            attempt.failure = f"the certificate was not ordered, because {obstacle}"
        self._keep_routes(attempts)

    def _keep_routes(self, attempts: Sequence[Attempt]) -> None:
        """Record the routed names as waiting, so that the second phase leaves their route in place."""
        for attempt in attempts:
            attempt.record = replace(attempt.record, waiting_names=attempt.record.routed_names)
        self._recorder.record_bindings([attempt.record for attempt in attempts])

    def _prepare_orders(self, attempts: Sequence[Attempt]) -> Sequence[Attempt]:
        """Return the attempts for the certificates that are still wanted, each with the names that remain.

        The other names keep their route, so that the next command can have them verified without a reload.
        """
        prepared = self._session.prepare_orders([attempt.wanted for attempt in attempts])
        still_wanted = {wanted.key: wanted for wanted in prepared}
        for attempt in attempts:
            remaining = still_wanted.get(attempt.wanted.key)
            names = remaining.expected.names if remaining else ()
            waiting_names = tuple(name for name in attempt.record.routed_names if name not in names)
            attempt.record = replace(attempt.record, waiting_names=waiting_names)
            attempt.wanted = remaining or attempt.wanted
        self._recorder.record_bindings([attempt.record for attempt in attempts])
        return [attempt for attempt in attempts if attempt.wanted.key in still_wanted]

    def _order(self, attempts: Sequence[Attempt]) -> None:
        if not attempts:
            return
        keys = [attempt.wanted.key for attempt in attempts]
        self._send_orders(keys)
        self._repeat_unverified_orders(keys)
        self._session.client.keys.settle_first_keys(keys)
        self._session.save()
        for attempt in attempts:
            selection = self._request.selections[attempt.wanted.key]
            if selection.order is not OrderState.ISSUED:
                reason = selection.error or "the order has not finished in time"
                attempt.failure = "\n".join(filter(None, [reason, self._describe_forwarding(attempt)]))
        self._keep_routes([attempt for attempt in attempts if attempt.failure and self._may_serve_partner(attempt)])

    def _send_orders(self, keys: Sequence[str]) -> None:
        self._request.update(self._session.client.order(keys, probes_names=self._session.probes_names))

    def _repeat_unverified_orders(self, keys: Sequence[str]) -> None:
        """Have names verified and ordered again if the server has lost their verification, which only a leader has."""
        for _ in range(_MAX_REPEATED_VERIFICATIONS):
            selections = (self._request.selections[key] for key in keys)
            unverified = [selection for selection in selections if UNVERIFIED_NAMES_ERROR in selection.error]
            if not unverified:
                return
            with suppress(AcmeManagerError):  # the other orders may have succeeded, and these keep their error
                verify_names(self._host, [name for selection in unverified for name in selection.names])
                self._send_orders([selection.key for selection in unverified])

    def _may_serve_partner(self, attempt: Attempt) -> bool:
        """Return True if another host with the same names may need the route of a failed order.

        The CA can connect to either host of a pair, so no order succeeds reliably until both hosts have the route.
        The relay doesn't keep port 80 without a certificate, because a web server or another ACME client may need that
        port.
        """
        is_only_host = self._session.reaches_only_host(attempt.wanted.route_names)
        return not is_only_host and attempt.record.route_listener != PUBLIC_RELAY

    def _build_enrollment(self, wanted: WantedCertificate, readable: Sequence[Certificate]) -> HostEnrollment:
        """Return what the certificate's own install command would grant."""
        enrollment = replace(wanted.expected, readable_certificates=readable)
        if not wanted.needs_order:
            return enrollment
        selection = self._request.selections[wanted.key]
        return replace(
            enrollment,
            names=selection.names,
            entry=selection.entry,
            key_type=selection.key_type or enrollment.key_type,
            uid=selection.uid,
            needs_route=selection.needs_route,
        )


def _select_active(attempts: Sequence[Attempt]) -> Sequence[Attempt]:
    return [attempt for attempt in attempts if not attempt.failure]
