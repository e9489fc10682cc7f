"""The requests with which `sync` gets new and changed certificates. Each group of tasks is one host request."""

from __future__ import annotations

import secrets
from collections.abc import Sequence

import attrs
from msgspec.structs import replace

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.apply.model import HostResult, ServerSession
from acme_manager.agent.setup.desired.model import Binding, CertificateOrder
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.migration.results import build_switch_result
from acme_manager.agent.setup.name_verification import verify_names
from acme_manager.agent.setup.sync.candidates import CandidateBuilder, build_sync_proposal
from acme_manager.agent.setup.sync.decisions import NameChecks, TaskReview
from acme_manager.agent.setup.sync.model import SyncNotice, SyncOptions, SyncPlan, SyncTask, TaskResult, TaskState
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.migration import MigrationStatus, OrderState, SelectedCertificate, SwitchOutcome

_ID_BYTES = 16
_SECRET_BYTES = 32


def create_sync_request(host: HostEnroller) -> HostRequest:
    """Return the journal's record for a request that is not submitted yet."""
    return HostRequest(
        id=secrets.token_hex(_ID_BYTES),
        secret=secrets.token_urlsafe(_SECRET_BYTES),
        url=host.url,
        pinned_key=host.tls.tls_pinned_key,
        is_sync=True,
    )


def submit_sync_request(host: HostEnroller, request: HostRequest) -> MigrationStatus:
    """Record a request in the journal, and submit the request. Raises AcmeManagerError and OSError."""
    Journal(host.places).save_host_request(request)
    return HostRequestClient(host, request).submit_sync(build_sync_proposal(request.candidates))


class SyncSession(ServerSession):
    """Deploys the tasks that the host's permission covers, or those that a person has confirmed.

    A repair needs no request, so only the other tasks are part of the `request`. Methods raise AcmeManagerError and
    OSError.
    """

    def __init__(
        self,
        host: HostEnroller,
        request: HostRequest,
        tasks: Sequence[SyncTask],
        candidates: CandidateBuilder,
        plan: SyncPlan,
        options: SyncOptions,
    ) -> None:
        super().__init__(host)
        self.request = request
        self.client = HostRequestClient(host, request)
        self.tasks = {str(number): task for number, task in enumerate(tasks, 1)}
        self.notices = list[SyncNotice]()
        self.deferred_tasks = list[SyncTask]()  # that turn out to need a person's confirmation
        self._candidates = candidates
        self._plan = plan
        self._options = options
        self._withdrawn_keys = set[str]()
        self._readable: Sequence[Certificate] | None = None

    def list_bindings(self) -> Sequence[Binding]:
        """Return a binding for each task, or for each task that a person has selected."""
        is_decided = self.request.needs_confirmation and self.request.selections
        return [self._build_binding(key) for key in self.tasks if key in self.request.selections or not is_decided]

    def propose_tasks(self, keys: Sequence[str]) -> None:
        """Make some tasks the candidates of the request."""
        self.request.candidates = {key: self._candidates.build(self.tasks[key]) for key in keys}

    def order(self, bindings: Sequence[Binding]) -> Sequence[Binding]:
        """Order the certificates, now that the sites have the route. Return the bindings with their orders' state."""
        keys = _list_keys(bindings)
        ordered_keys = [key for key in keys if self.tasks[key].needs_order]
        if ordered_keys and not self.request.needs_confirmation:
            ordered_keys = self._select_verified(ordered_keys)
            self.propose_tasks(ordered_keys)
            if ordered_keys:
                self.request.update(submit_sync_request(self.host, self.request))
        if ordered_keys:
            self.request.update(self.client.order(ordered_keys))
            self._save()
        return [self._build_binding(key) for key in keys]

    def enroll(self, bindings: Sequence[Binding]) -> Sequence[Binding]:
        """Give the host's token access to the new certificates."""
        if any(selection.order is OrderState.ISSUED for selection in self.request.selections.values()):
            self.client.fetch_token()
        self._readable = self.host.list_readable_certificates()
        return [self._build_binding(key) for key in _list_keys(bindings)]

    def report(self, run: HostResult) -> Sequence[TaskResult]:
        """Tell the server what has become of its certificates, and return the result of each task."""
        results = []
        for item in run.bindings:
            key = item.record.request_key
            if key in self._withdrawn_keys:
                continue
            outcome = build_switch_result(self.host.places, self.request, item, run.port_80_competitors)
            state = TaskState.DONE if outcome.outcome == SwitchOutcome.MIGRATED else TaskState.FAILED
            selection = self.request.selections.get(key)
            task = self.tasks[key]
            if selection:
                self.request.results[key] = outcome
                task = _follow_selection(task, selection)
                if selection.order is OrderState.AWAITING_APPROVAL:
                    state = TaskState.WAITING
            task = attrs.evolve(task, identity=item.record.identity or task.identity)
            results.append(TaskResult(task=task, state=state, detail=outcome.detail))
        if self.request.selections:
            self.client.report(self.request.results.values())
            self._save()
        return results

    def _save(self) -> None:
        Journal(self.host.places).save_host_request(self.request)

    def _select_verified(self, keys: Sequence[str]) -> list[str]:
        """Have the server verify the names, and return the tasks that still have an order for the permission.

        No name is dropped here, because the user has not seen that drop in the plan.
        """
        checks = NameChecks(verify_names(self.host, [name for key in keys for name in self.tasks[key].names]))
        options = attrs.evolve(self._options, may_drop=False)
        verified_keys = []
        for key in keys:
            review = TaskReview(self.tasks[key], checks, options)
            review.remove_absent_names()
            self.notices += review.notices
            reason = review.explain_unverified_names()
            if review.task.needs_order and not reason:
                self.tasks[key] = review.task
                verified_keys.append(key)
                continue
            if review.task.needs_order:
                self.deferred_tasks.append(attrs.evolve(review.task, confirmation_reason=reason))
            if review.task.unbound_names or review.task.unrouted_names:
                self.tasks[key] = attrs.evolve(review.task, added_names=(), dropped_names=())
            else:
                self._withdrawn_keys.add(key)
        return verified_keys

    def _build_binding(self, key: str) -> Binding:
        """Return the binding of a task. Until its order, a new certificate has the entry that it will probably get."""
        task = self.tasks[key]
        selection = self._get_selection(key)
        candidate = self._candidates.build(task)
        expected_entry = {"issuer": self._plan.issuer, "domain": selection.names[0]}
        known = task.installed or HostEnrollment(
            owner=self._plan.owner, names=(), entry=expected_entry, token="", key_type=candidate.key_type
        )
        enrollment = replace(
            known,
            names=selection.names,
            entry=selection.entry or known.entry,
            key_type=selection.key_type or known.key_type,
            uid=selection.uid or known.uid,
            readable_certificates=self._readable or known.readable_certificates or (),
            needs_route=selection.needs_route and not (self._options.keeps_site_files and task.reuses_certificate),
        )
        order = CertificateOrder(
            selection=selection,
            candidate=candidate,
            dropped_names={*task.dropped_names, *task.names, *self._plan.retired_names}.difference(selection.names),
            may_use_port_80=self._plan.uses_port_80,
            is_repeated=key in self.request.results,
        )
        return Binding(
            enrollment=enrollment,
            web_servers=[WEB_SERVERS[name] for name in candidate.web_servers] or [None],
            order=order,
            redirects_to_https=self._options.redirects_to_https,
            explains_displaced_files=False,
            # A remaining name without a site would otherwise give TLS to the default site.
            keeps_site_files=self._options.keeps_site_files or task.only_drops_names,
        )

    def _get_selection(self, key: str) -> SelectedCertificate:
        """Return the server's state of a task, or else the expected state, with the names that need the route."""
        task = self.tasks[key]
        expected = SelectedCertificate(key=key, names=tuple(task.names), needs_route=task.needs_route)
        if key in self._withdrawn_keys:
            return replace(expected, order=OrderState.FAILED)
        if not task.needs_order:
            route_names = tuple(task.names) if task.unrouted_names else ()
            return replace(expected, order=OrderState.ISSUED, route_names=route_names)
        selection = self.request.selections.get(key, expected)
        if task.needs_route and not (task.reuses_certificate or self.request.issuer not in {"", self._plan.issuer}):
            return replace(selection, route_names=selection.names)
        return selection


def _follow_selection(task: SyncTask, selection: SelectedCertificate) -> SyncTask:
    """Return a task without the names that the confirming person has dropped."""
    return attrs.evolve(task, added_names=[name for name in task.added_names if name in selection.names])


def _list_keys(bindings: Sequence[Binding]) -> Sequence[str]:
    return [binding.order.selection.key for binding in bindings if binding.order]
