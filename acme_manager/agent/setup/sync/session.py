"""The requests with which `sync` gets new and changed certificates. Each group of tasks is one host request."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence

import attrs
from msgspec.structs import replace

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.name_verification import check_https_port, verify_names
from acme_manager.agent.setup.obtain.model import RequestSession, WantedCertificate
from acme_manager.agent.setup.obtain.results import RequestResult
from acme_manager.agent.setup.sync.candidates import CandidateBuilder, build_sync_proposal
from acme_manager.agent.setup.sync.decisions import NameChecks, TaskReview
from acme_manager.agent.setup.sync.model import SyncNotice, SyncOptions, SyncPlan, SyncTask, TaskResult, TaskState
from acme_manager.agent.setup.transaction.drafts import require_no_drafts
from acme_manager.domain.hosts.migration import MigrationStatus, OrderState, SelectedCertificate, SwitchOutcome
from acme_manager.domain.hosts.sync import NameResult, NameStatus

_ID_BYTES = 16
_SECRET_BYTES = 32


def create_sync_request(host: HostEnroller) -> HostRequest:
    """Return the journal's record for a request that is not submitted yet."""
    return HostRequest(
        id=_create_request_id(),
        secret=secrets.token_urlsafe(_SECRET_BYTES),
        url=host.url,
        pinned_key=host.tls.tls_pinned_key,
        is_sync=True,
    )


def _create_request_id() -> str:
    return secrets.token_hex(_ID_BYTES)


def number_tasks(tasks: Sequence[SyncTask]) -> Mapping[str, SyncTask]:
    """Return some tasks by the key that each gets in a new request."""
    return {str(number): task for number, task in enumerate(tasks, 1)}


class SyncSession(RequestSession):
    """Gets the certificates of the tasks that the host's permission covers, or of those that a person has confirmed.

    A repair has no order, so only the other tasks are part of the `request`. `tasks` are by their key in the request.
    """

    def __init__(
        self,
        host: HostEnroller,
        request: HostRequest,
        tasks: Mapping[str, SyncTask],
        candidates: CandidateBuilder,
        plan: SyncPlan,
        options: SyncOptions,
    ) -> None:
        super().__init__(HostRequestClient(host, request))
        request.may_use_port_80 = plan.uses_port_80
        request.is_automatic = options.is_automatic
        # A confirmation may be days old. With --propose, a person has overruled what the server sees.
        self.probes_names = options.is_automatic and not request.requested_names
        self.tasks = dict(tasks)
        self.notices = list[SyncNotice]()
        self.deferred_tasks = list[SyncTask]()  # that turn out to need a person's confirmation
        self._candidates = candidates
        self._plan = plan
        self._options = options
        self._verified: dict[str, NameResult] = {}
        self._unplanned_notes: dict[str, Sequence[str]] = {}  # by key; the printed plan lacks them

    def list_wanted(self) -> Sequence[WantedCertificate]:
        """Return the certificate of each task."""
        return [self._describe_wanted(key) for key in self.tasks]

    def submit(self, keys: Sequence[str]) -> MigrationStatus:
        """Record some tasks in the journal as the request's next part, and submit that part."""
        candidates = {key: self._candidates.build(self.tasks[key]) for key in keys}
        if self.request.candidates:
            self.request.part_ids |= dict.fromkeys(keys, _create_request_id())
        self.request.candidates |= candidates
        self.save()
        return self.client.submit_sync(build_sync_proposal(candidates))

    def prepare_orders(self, wanted: Sequence[WantedCertificate]) -> Sequence[WantedCertificate]:
        """Submit the orders whose names the server has verified, unless a person has confirmed the request."""
        if self.request.needs_confirmation:
            return wanted
        verified_keys = self._select_verified([certificate.key for certificate in wanted if certificate.needs_order])
        if verified_keys:
            self.request.update(self.submit(verified_keys))
            self.save()  # for an undo after a kill during the orders
        return [
            attrs.evolve(self._describe_wanted(certificate.key), route_names=certificate.route_names)
            for certificate in wanted
            if certificate.key in self.tasks
        ]

    def prepare_sites(self, obtained: Sequence[WantedCertificate]) -> Sequence[WantedCertificate]:
        """Add what the server finds on port 443 of each name, which decides whether the name's redirect waits."""
        require_no_drafts()  # the orders may have taken minutes
        if self._options.keeps_site_files:
            return obtained
        names = [name for certificate in obtained for name in certificate.expected.names]
        results = {
            **{name: result.https for name, result in self._verified.items() if result.https},
            **check_https_port(self.host, [name for name in names if name not in self._verified]),
        }
        return [attrs.evolve(certificate, https_results=results) for certificate in obtained]

    def reaches_only_host(self, names: Sequence[str]) -> bool:
        """Return False for an order that a person has confirmed, or that a grant has allowed without a proof."""
        return NameChecks(self._verified).select(names, NameStatus.REACHES_HOST) == list(names)

    def report(self, run: RequestResult) -> Sequence[TaskResult]:
        """Tell the server what has become of its certificates, and return the result of each task."""
        outcomes = run.build_switch_results(self.request)
        progress = run.progress_by_key
        results = []
        for key, planned in self.tasks.items():
            outcome = outcomes[key]
            state = TaskState.DONE if outcome.outcome == SwitchOutcome.MIGRATED else TaskState.FAILED
            task = attrs.evolve(planned, identity=progress[key].record.identity or planned.identity)
            selection = self.request.selections.get(key)
            if selection:
                self.request.results[key] = outcome
                task = _follow_selection(task, selection)
                if selection.order is OrderState.AWAITING_APPROVAL:
                    state = TaskState.WAITING
            notes = self._unplanned_notes.get(key, ()) if state is TaskState.DONE else ()
            results.append(TaskResult(task=task, state=state, detail="\n".join(filter(None, [outcome.detail, *notes]))))
        if self.request.selections:
            self.client.report(self.request.results.values())
            self.save()
        return results

    def _select_verified(self, keys: Sequence[str]) -> list[str]:
        """Have the server verify the names, and return the tasks that still have an order for the permission.

        The user has not seen a drop here in the plan, so only a name that would hold back an added name is dropped.
        """
        names = [name for key in keys for name in self.tasks[key].names]
        self._verified |= verify_names(self.host, names, check_https=not self._options.keeps_site_files)
        checks = NameChecks(self._verified)
        options = attrs.evolve(self._options, may_drop=False)
        verified_keys = []
        for key in keys:
            review = TaskReview(self.tasks[key], checks, options)
            review.keep_dns_if_unprovable()
            review.remove_absent_names()
            self.notices += review.notices
            reason = review.task.confirmation_reason or review.explain_unverified_names()
            if review.task.needs_order and not reason:
                self._unplanned_notes[key] = [note for note in review.task.notes if note not in self.tasks[key].notes]
                self.tasks[key] = review.task
                verified_keys.append(key)
                continue
            if review.task.needs_order:
                self.deferred_tasks.append(attrs.evolve(review.task, confirmation_reason=reason))
            if review.task.unbound_names or review.task.unrouted_names:
                self.tasks[key] = attrs.evolve(review.task, added_names=(), dropped_names=())
            else:
                del self.tasks[key]
        return verified_keys

    def _describe_wanted(self, key: str) -> WantedCertificate:
        task = self.tasks[key]
        candidate = self._candidates.build(task)
        selection = self.request.selections.get(key)
        names = selection.names if selection else task.names
        expected = task.installed or HostEnrollment(
            owner=self._plan.owner,
            names=(),
            entry={"issuer": self._plan.issuer, "domain": names[0]},
            token="",
            key_type=candidate.key_type,
            readable_certificates=(),
        )
        return WantedCertificate(
            key=key,
            candidate=candidate,
            expected=replace(expected, names=names, needs_route=task.needs_route),
            needs_order=task.needs_order,
            route_names=self._list_route_names(task, selection),
            may_get_route=not (self._options.keeps_site_files and task.reuses_certificate),
            dropped_names={*task.dropped_names, *task.names, *self._plan.retired_names}.difference(names),
            skipped_names=self._plan.skipped_names,
            tls_aliases=[alias for site in task.sites for alias in site.tls_aliases],
            only_drops_names=task.only_drops_names,
            redirects_to_https=self._options.redirects_to_https,
            older_site_names=self._options.older_site_names,
        )

    def _list_route_names(self, task: SyncTask, selection: SelectedCertificate | None) -> Sequence[str]:
        """Return the names that need the route first. A person may have chosen an issuer that needs no route."""
        if not task.needs_order:
            return task.names if task.unrouted_names else ()
        if task.needs_route and not task.reuses_certificate and self.request.issuer in {"", self._plan.issuer}:
            return selection.names if selection else task.names
        return selection.route_names if selection else ()


def _follow_selection(task: SyncTask, selection: SelectedCertificate) -> SyncTask:
    """Return a task without the names that the confirming person has dropped."""
    return attrs.evolve(task, added_names=[name for name in task.added_names if name in selection.names])
