"""Carries out a plan of `sync` in up to three steps, each of which is one desired state.

The steps that need nobody come first: the tasks that the host's permission covers, and then the removals. A proposal
comes last, because a person may take long to confirm. Only the redirects that had to wait follow it.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property

import attrs

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.apply.model import Confirmation, HostResult, Output, ServerSession, Unlock
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.desired.sync import (
    build_state_with_certificates,
    build_state_without_certificates,
    build_sync_metadata,
)
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.left_out import list_left_out_names
from acme_manager.agent.setup.obtain.order_limits import split_into_requests
from acme_manager.agent.setup.plan.planner import HostPlan, plan_host
from acme_manager.agent.setup.plan.routes import RouteAddition
from acme_manager.agent.setup.site_observation import record_site_history
from acme_manager.agent.setup.sync.candidates import CandidateBuilder
from acme_manager.agent.setup.sync.links import LinkedSite
from acme_manager.agent.setup.sync.model import SyncNotice, SyncOptions, SyncPlan, SyncTask, TaskResult, TaskState
from acme_manager.agent.setup.sync.open_requests import (
    OpenProposal,
    has_served_certificate,
    list_open_proposals,
    match_tasks,
)
from acme_manager.agent.setup.sync.planning import plan_sync
from acme_manager.agent.setup.sync.redirects import RedirectStep, apply_redirect_step, plan_redirect_step
from acme_manager.agent.setup.sync.session import SyncSession, create_sync_request, number_tasks
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.hosts.migration import MigrationState, MigrationStatus
from acme_manager.domain.hosts.sites import SYNC_COMMAND


@attrs.define(kw_only=True)
class SyncResult:
    """What a command has done. `proposal` is the proposal that still waits for a person."""

    results: list[TaskResult] = attrs.field(factory=list)
    notices: list[SyncNotice] = attrs.field(factory=list)
    has_changed: bool = False
    has_pending_changes: bool = False  # the server has not confirmed a removal
    proposal: MigrationStatus | None = None
    redirected_names: Sequence[str] = ()  # in the last step, apart from those of the tasks
    looping_names: Sequence[str] = ()  # that have lost their redirect
    agent_problems: Sequence[str] = ()
    linked_sites: Sequence[LinkedSite] = ()  # only with --files-only
    replaced_certificates: list[ClientCertificate] = attrs.field(factory=list)  # of other clients

    @property
    def finished_names(self) -> set[str]:
        """The names that the command has added or repaired."""
        return {name for item in self.results if item.state is TaskState.DONE for name in item.task.gained_names}

    @property
    def is_complete(self) -> bool:
        """Whether nothing has failed, and nothing waits for a person."""
        is_open = any(result.state in {TaskState.FAILED, TaskState.WAITING} for result in self.results)
        return not (is_open or any(notice.is_failure for notice in self.notices))


class HostSync:
    """One command. The constructor plans, and changes nothing. Everything raises AcmeManagerError and OSError."""

    def __init__(self, host: HostEnroller, options: SyncOptions) -> None:
        self._host = host
        self._options = options
        self._facts = self._observe()
        self._candidates = CandidateBuilder(self._facts)
        self._plan_without_tasks: HostPlan | None = None
        self.plan: SyncPlan = plan_sync(self._facts, host, self._candidates, options, self._plan_ahead)
        self.plan = attrs.evolve(self.plan, notices=[*self.plan.notices, *self.redirects.notices])
        self._group = secrets.token_hex(8)
        self._direct = self._create_session(create_sync_request(host), number_tasks(self.plan.direct_tasks))
        self._result = SyncResult(notices=list(self.plan.notices))

    def add_notices(self, notices: Iterable[SyncNotice]) -> None:
        """Add to the plan what the caller has left alone, such as the options' held names."""
        self.plan = attrs.evolve(self.plan, notices=[*self.plan.notices, *notices])
        self._result.notices = list(self.plan.notices)

    @cached_property
    def redirects(self) -> RedirectStep:
        """The changes of redirects for the host as it is before the command."""
        return plan_redirect_step(self._facts, self._host, self._options)

    def _plan_ahead(self, wanted_names: Collection[str] | None) -> None:
        """Plan what does not depend on the verification of names. A step that fails here is repeated in its turn."""
        desired = self._add_options(DesiredState(), wanted_names)
        with suppress(AcmeManagerError, OSError):
            _ = self.redirects
            self._plan_without_tasks = plan_host(self._facts, desired)

    @cached_property
    def _direct_plan(self) -> HostPlan:
        """The first step. Without tasks, the plan has only what follows from the host's state, such as a lost route."""
        if self._direct.tasks:
            return self._plan_session(self._facts, self._direct)
        return self._plan_without_tasks or self._plan_host(self._facts, DesiredState())

    def list_host_plans(self) -> Iterator[HostPlan]:
        """Yield the changes to the host that the steps expect, each for the host as it is now."""
        if not self._direct_plan.is_empty:
            yield self._direct_plan
        dropped_names = _list_dropped_names(self.plan.tasks)
        if dropped_names or self.plan.removals:
            yield self._plan_removals(self._facts, self.plan.removals, dropped_names, "").without_consequences()
        if self.plan.proposed_tasks:
            session = self._create_session(create_sync_request(self._host), number_tasks(self.plan.proposed_tasks))
            yield self._plan_session(self._facts, session).without_consequences()

    @property
    def has_work(self) -> bool:
        """Whether the command would change anything."""
        return bool(self.plan.tasks or self.redirects.subjects) or not self._direct_plan.is_empty

    @property
    def lost_route(self) -> RouteAddition | None:
        """The route that the command gives back to the sites of certificates without a task."""
        return self._direct_plan.routes.missing

    @property
    def is_only_proposal(self) -> bool:
        """Whether nothing happens, and nothing is dropped, before a person has confirmed on the server."""
        tasks = self.plan.tasks
        changes_host = self.redirects.subjects or not self._direct_plan.is_empty
        return not changes_host and tasks == self.plan.proposed_tasks and not _list_dropped_names(tasks)

    def run(self, output: Output, unlock: Unlock) -> SyncResult:
        """Make the changes, while holding the journal's lock, except during the wait for a person."""
        if self._direct.tasks:
            self._deploy(self._facts, self._direct_plan, self._direct, output)
        elif not self._direct_plan.is_empty:
            self._apply(self._facts, self._direct_plan, output)
            self._result.has_changed = True
        still_read = self._remove(self.plan.removals, self._result.results, output)
        for task in self._direct.deferred_tasks:
            output([f"\n{task.title} needs a person's confirmation, because {task.confirmation_reason}."])
        proposed_tasks = [*self.plan.proposed_tasks, *self._direct.deferred_tasks]
        if proposed_tasks:
            earlier_count = len(self._result.results)
            self._propose(proposed_tasks, output, unlock)
            removable = {task.identity for task in self.plan.removals}  # also after a wait
            still_read = [task for task in still_read if task.identity in removable]
            still_read = self._remove(still_read, self._result.results[earlier_count:], output)
        for task in still_read:
            message = "stays installed, because a site or service still reads its files."
            self._result.notices.append(SyncNotice(subjects=[task.title], message=message))
        self._update_redirects(output)
        return self._result

    def _update_redirects(self, output: Output) -> None:
        """Make the plan's changes of redirects, and those that follow from the deployed certificates."""
        if not (self.redirects.subjects or any(result.state is TaskState.DONE for result in self._result.results)):
            return
        facts = self._observe()
        step = self.redirects
        if self._result.results or self._result.has_changed:
            step = plan_redirect_step(facts, self._host, self._options)
        self._result.notices += [notice for notice in step.notices if notice not in self._result.notices]
        if not step.subjects:
            return
        failure = apply_redirect_step(facts, step, build_sync_metadata(step.subjects, "", self._group))
        if failure:
            self._result.notices.append(failure)
        else:
            self._result.has_changed = True
            self._result.redirected_names = step.names
            self._result.looping_names = step.looping_names
            output(list(step.describe_result()))

    def _observe(self) -> HostFacts:
        return HostFacts(self._host.places, self._host.tls)

    def _create_session(self, request: HostRequest, tasks: Mapping[str, SyncTask]) -> SyncSession:
        return SyncSession(self._host, request, tasks, self._candidates, self.plan, self._options)

    def _plan_host(self, facts: HostFacts, desired: DesiredState) -> HostPlan:
        return plan_host(facts, self._add_options(desired, self.plan.wanted_names))

    def _add_options(self, desired: DesiredState, wanted_names: Collection[str] | None) -> DesiredState:
        return attrs.evolve(
            desired,
            keeps_site_files=self._options.keeps_site_files,
            wanted_names=wanted_names,
            skipped_names=self._options.held_names,
        )

    def _plan_session(self, facts: HostFacts, session: SyncSession) -> HostPlan:
        """Return the preview for a session's tasks."""
        bindings = [wanted.bind(wanted.expected) for wanted in session.list_wanted()]
        desired = build_state_with_certificates(bindings, session.request.id, self._group)
        return self._plan_host(facts, desired)

    def _plan_removals(
        self, facts: HostFacts, removals: Sequence[SyncTask], dropped_names: Collection[str], request_id: str
    ) -> HostPlan:
        identities = [task.identity for task in removals]
        desired = build_state_without_certificates(facts, identities, dropped_names, request_id, self._group)
        return self._plan_host(facts, desired)

    def _apply(
        self, facts: HostFacts, plan: HostPlan, output: Output, session: ServerSession | None = None
    ) -> HostResult:
        from acme_manager.agent.setup.apply.runner import apply_plan  # noqa: PLC0415 most commands have no work

        run = apply_plan(facts, plan, output, session)
        self._result.agent_problems = run.agent_problems
        return run

    def _deploy(self, facts: HostFacts, plan: HostPlan, session: SyncSession, output: Output) -> None:
        from acme_manager.agent.setup.obtain.runner import obtain_and_deploy  # noqa: PLC0415 see `_apply`

        run = obtain_and_deploy(facts, plan, session.list_wanted(), session, output)
        self._result.agent_problems = run.deployed.agent_problems
        results = session.report(run)
        self._result.results += results
        self._result.notices += session.notices
        finished_names = self._result.finished_names
        self._result.replaced_certificates += [
            certificate
            for certificate in plan.desired.replaced_certificates
            if not finished_names.isdisjoint(certificate.names)
        ]
        has_succeeded = any(result.state is TaskState.DONE for result in results)
        if has_succeeded or plan.routes.missing or run.has_waiting_names:
            self._result.has_changed = True
        else:
            self._forget_failed_attempt(session.request)

    def _forget_failed_attempt(self, request: HostRequest) -> None:
        """Delete the records of a step that has left nothing behind, so that an undo finds the last real change."""
        facts = self._observe()
        records = [record for record in facts.changes if record.metadata.request_id == request.id]
        is_installed = any(binding.identity for record in records for binding in record.metadata.bindings)
        if is_installed or plan_host(facts, DesiredState()).routes.removals:
            return
        journal = Journal(facts.places)
        journal.delete_changes(records)
        if not request.needs_confirmation:
            journal.delete_host_request(request.id)

    def _remove(self, tasks: Sequence[SyncTask], results: Sequence[TaskResult], output: Output) -> Sequence[SyncTask]:
        """Remove entries, and stop the old client's renewal of their names and of the names that `results` dropped.

        Returns the tasks whose files are still read, as by a renamed site that has not got its new certificate.
        """
        facts = self._observe()
        still_read = [task for task in tasks if _is_read(facts, task.identity)]
        removals = [task for task in tasks if task not in still_read]
        done = [result.task for result in results if result.state is TaskState.DONE]
        dropped_names = _list_dropped_names([*removals, *done])
        if not (removals or dropped_names):
            return still_read
        request = create_sync_request(self._host)
        request.removed_uids = {task.identity: task.installed.uid for task in removals if task.installed}
        plan = self._plan_removals(facts, removals, dropped_names, request.id)
        confirmation = Confirmation()
        if not (plan.refusals or plan.is_empty):
            confirmation = self._apply(facts, plan, output, ServerSession(self._host, request)).confirmation
            self._result.has_changed = True
        failures = [*map(str, plan.refusals), *confirmation.failures]
        self._result.has_pending_changes |= bool(confirmation.failures)
        for task in removals:
            state = TaskState.FAILED if failures else TaskState.DONE
            detail = "\n".join(failures or _describe_removal(task, confirmation))
            self._result.results.append(TaskResult(task=task, state=state, detail=detail))
        return still_read

    def _propose(self, tasks: Sequence[SyncTask], output: Output, unlock: Unlock) -> None:
        """Deploy what a person has confirmed, and submit or continue a proposal for the other tasks."""
        proposals = list_open_proposals(self._host, tasks)
        for proposal in proposals:
            if proposal.is_decided:
                decided = {key: task for key, task in proposal.tasks.items() if task in tasks}
                tasks = [task for task in tasks if task not in decided.values()]
                self._deploy_decision(attrs.evolve(proposal, tasks=decided), output)
        if not tasks:
            return
        tasks, *later_groups = split_into_requests(tasks, lambda task: task.names)
        for group in later_groups:
            detail = f"The proposal is full. After its confirmation, run `{SYNC_COMMAND}` again."
            self._result.results += [TaskResult(task=task, state=TaskState.WAITING, detail=detail) for task in group]
        proposal = self._submit(tasks, [proposal for proposal in proposals if not proposal.is_decided])
        output(
            [f"\nConfirm the proposal at {proposal.status.confirmation_url}", _format_confirm_command(proposal.status)]
        )
        if self._options.waits_for_confirmation:
            output([f"Waiting for the confirmation. If you stop this command, continue with `{SYNC_COMMAND}`."])
            with unlock():
                status = HostRequestClient(self._host, proposal.request).wait_for_decision()
            proposal = attrs.evolve(proposal, status=status)
        if proposal.is_decided:
            self._continue_after_waiting(proposal, output)
            return
        self._result.proposal = proposal.status
        detail = f"After the confirmation, run `{SYNC_COMMAND}` again."
        if self._options.is_automatic:
            detail = "Automatic sync continues after the confirmation."
        self._result.results += [TaskResult(task=task, state=TaskState.WAITING, detail=detail) for task in tasks]

    def _submit(self, tasks: Sequence[SyncTask], undecided: Sequence[OpenProposal]) -> OpenProposal:
        """Return the undecided proposal that has all these tasks, or else submit one that replaces the others.

        A proposal with names that are served by now is replaced too, unless the command sees only some sites' tasks.
        """
        journal = Journal(self._host.places)
        for proposal in undecided:
            matched = match_tasks(proposal.request, tasks)
            if len(matched) < len(tasks) or proposal.request.is_replaced:
                continue
            if self._options.site_names or not has_served_certificate(proposal, journal.index_host_requests()):
                return attrs.evolve(proposal, tasks=matched)
        for proposal in undecided:  # a person may still confirm before the server gets the new proposal
            proposal.request.is_replaced = True
            journal.save_host_request(proposal.request)
        session = self._create_session(create_sync_request(self._host), number_tasks(tasks))
        session.request.needs_confirmation = True
        session.request.requested_names = tuple(self.plan.requested_names)
        status = session.submit(list(session.tasks))
        self._result.has_changed = True
        return OpenProposal(request=session.request, status=status, tasks=session.tasks)

    def _continue_after_waiting(self, waited: OpenProposal, output: Output) -> None:
        """Plan again, because the sites or another command may have changed, and deploy only the proposal's tasks."""
        facts = self._observe()
        self._candidates = CandidateBuilder(facts)
        self.plan = plan_sync(facts, self._host, self._candidates, self._options)
        deployed_keys: Collection[str] = ()
        for proposal in list_open_proposals(self._host, self.plan.tasks):
            if proposal.request.id == waited.request.id:
                tasks = {key: task for key, task in proposal.tasks.items() if key in waited.tasks}
                self._deploy_decision(attrs.evolve(proposal, tasks=tasks), output)
                deployed_keys = tasks.keys()
        request = facts.host_requests.get(waited.request.id, waited.request)
        for key, task in waited.tasks.items():
            if key not in deployed_keys:
                self._result.results.append(_describe_overtaken_task(task, is_done=request.is_migrated(key)))

    def _deploy_decision(self, proposal: OpenProposal, output: Output) -> None:
        """Record a person's decision, and deploy the confirmed certificates that a task still asks for."""
        request = proposal.request
        request.is_declined = proposal.status.state is MigrationState.DECLINED
        if not request.is_declined:
            request.update(proposal.status)
        Journal(self._host.places).save_host_request(request)
        confirmed = {}
        for key, task in proposal.tasks.items():
            if key in request.selections and not request.is_declined:
                confirmed[key] = task
                continue
            detail = f"Left out on the server. To propose the site again, run `{SYNC_COMMAND} {task.names[-1]}`."
            self._result.results.append(TaskResult(task=task, state=TaskState.SKIPPED, detail=detail))
        if request.is_declined or len(confirmed) < len(proposal.tasks):  # for the agent's reports about the sites
            facts = self._observe()
            record_site_history(facts, list_left_out_names(facts))
        if confirmed:
            facts = self._observe()
            session = self._create_session(request, confirmed)
            self._deploy(facts, self._plan_session(facts, session), session, output)


def _describe_overtaken_task(task: SyncTask, *, is_done: bool) -> TaskResult:
    """Return the result of a task that no longer exists after the wait for its confirmation."""
    if is_done:
        return TaskResult(task=task, state=TaskState.DONE, detail="Another `sync` has made this change.")
    detail = f"The site or the proposal has changed during the wait. Run `{SYNC_COMMAND}` again."
    return TaskResult(task=task, state=TaskState.WAITING, detail=detail)


def _describe_removal(task: SyncTask, confirmation: Confirmation) -> Sequence[str]:
    """Return what the server has done with a removed certificate, which may differ from the plan."""
    if task.installed and task.installed.uid in confirmation.deleted_uids:
        return ["The server has deleted the certificate."]
    if task.expects_deletion:
        return ["The server has not deleted the certificate. If nothing uses it, delete it on the server."]
    return task.notes


def _is_read(facts: HostFacts, identity: str) -> bool:
    return facts.find_readers(get_certificate_paths(facts.common, identity).list_public_paths()).may_be_in_use


def _list_dropped_names(tasks: Sequence[SyncTask]) -> Collection[str]:
    return {name for task in tasks for name in (*task.dropped_names, *(task.names if task.is_unused else ()))}


def _format_confirm_command(status: MigrationStatus) -> str:
    return f"or with `acme-manager host confirm {status.id}`."
