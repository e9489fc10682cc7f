"""The plan and the result of `sync`, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from textwrap import indent

from acme_manager.agent.setup.challenges.model import RELAY_UPSTREAM
from acme_manager.agent.setup.migration.proposal import PORT_80_NOTE
from acme_manager.agent.setup.plan.description import describe_plan
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.agent.setup.sync.model import SyncAction, SyncNotice, SyncPlan, SyncTask, TaskResult, TaskState
from acme_manager.agent.setup.sync.runner import SyncResult
from acme_manager.domain.text.name_lists import format_truncated_name_list

_RESULT_WORDS = {
    SyncAction.ORDER: "installed",
    SyncAction.UPDATE: "updated",
    SyncAction.REPAIR: "repaired",
    SyncAction.REMOVE: "removed",
}
_STATE_WORDS = {TaskState.SKIPPED: "left out", TaskState.WAITING: "waiting", TaskState.FAILED: "failed"}


def predict_results(plan: SyncPlan, host_plans: Iterable[HostPlan]) -> list[TaskResult]:
    """Return each task as planned, or as failed if the host's plan refuses its certificate."""
    refusals = {
        tuple(item.binding.enrollment.names): str(item.refusal)
        for host_plan in host_plans
        for item in host_plan.bindings.items
        if item.refusal
    }
    results = []
    for task in plan.tasks:
        refusal = "" if task.is_unused else refusals.get(tuple(task.names), "")
        results.append(TaskResult(task=task, state=TaskState.FAILED if refusal else TaskState.PLANNED, detail=refusal))
    return results


def describe_sync_plan(plan: SyncPlan, host_plans: Sequence[HostPlan], *, is_for_log: bool) -> Iterator[str]:
    """Yield the edits of files, and then a summary, so that the summary is next to the question."""
    for host_plan in host_plans:
        yield from describe_plan(host_plan, is_for_log=is_for_log)
    if not plan.tasks:
        return
    yield "\nPlan:"
    feasible_tasks = []
    for result in predict_results(plan, host_plans):
        task = result.task
        if result.state is TaskState.FAILED:
            yield f"  ! {task.title}: will fail, and nothing is ordered\n{indent(result.detail, '    ')}"
            continue
        feasible_tasks.append(task)
        yield f"  {_describe_task(task, plan.issuer)}"
        yield from (f"    {note}" for note in task.notes)
        if task.confirmation_reason:
            yield f"    A person has to confirm on the server, because {task.confirmation_reason.rstrip('.')}."
    if plan.uses_port_80:
        yield PORT_80_NOTE
    elif any(task.action is SyncAction.ORDER and task.needs_route for task in feasible_tasks):
        yield f"A site without the challenge route gets a route to the agent's relay at {RELAY_UPSTREAM}."


def _describe_task(task: SyncTask, issuer: str) -> str:
    if task.action is SyncAction.REMOVE:
        return f"- {task.title}: stop installing the certificate, because its site is gone"
    if task.action is SyncAction.ORDER:
        return f"+ {', '.join(task.names)}: {_describe_source(task, issuer)}"
    clauses = [
        f"{verb} {format_truncated_name_list(names)}"
        for verb, names in (
            ("add", task.added_names),
            ("drop", task.dropped_names),
            ("use the agent's files for", task.unbound_names),
            ("restore the challenge route for", task.unrouted_names),
        )
        if names
    ]
    return f"~ {task.title}: {'; '.join(clauses)}"


def _describe_source(task: SyncTask, issuer: str) -> str:
    if task.reuses_certificate:
        return "install the existing certificate"
    key = f"a new key on {'this host' if task.has_host_key else 'the server'}"
    if task.taken_over_id:
        return f"reissue {task.taken_over_id}, with {key}"
    if task.has_sibling:
        return f"order this host's own certificate, with {key}"
    return f"order a certificate from {issuer}, with {key}"


def describe_notices(notices: Sequence[SyncNotice], *, has_advice: bool = True) -> Iterator[str]:
    """Yield a line for each notice. Without `has_advice`, a name that waits for DNS only gets the cause."""
    if notices:
        yield "\nNot changed:"
    for notice in notices:
        prefix = f"{', '.join(notice.subjects)}: " if notice.subjects else ""
        text = notice.cause if notice.waits_for_dns and not has_advice else notice.message
        yield indent(f"{prefix}{text}", "  ")


def describe_results(results: Sequence[TaskResult]) -> Iterator[str]:
    """Yield what has become of each task."""
    if results:
        yield "\nResult:"
    for result in results:
        word = _STATE_WORDS.get(result.state) or _RESULT_WORDS.get(result.task.action, "unchanged")
        yield f"  {result.task.title}: {word}\n{indent(result.detail, '    ')}".rstrip()


def convert_to_json(result: SyncResult) -> Mapping[str, object]:
    """Return the document of `--json`. In a dry run, `changed` says whether the command would change anything."""
    proposal = result.proposal
    return {
        "changed": result.has_changed,
        "complete": result.is_complete,
        "certificates": [
            {
                "action": item.task.action,
                "state": item.state,
                "certificate": item.task.identity,
                "names": list(item.task.names),
                "added_names": list(item.task.added_names),
                "dropped_names": list(item.task.dropped_names),
                "needs_confirmation": bool(item.task.confirmation_reason),
                "detail": item.detail,
            }
            for item in result.results
        ],
        "notices": [
            {"subjects": list(notice.subjects), "message": notice.message, "is_failure": notice.is_failure}
            for notice in result.notices
        ],
        "sites": [
            {
                "names": list(site.names),
                "folders": {name: str(folder) for name, folder in site.folders.items()},
                "other_files": list(map(str, site.other_files)),
            }
            for site in result.linked_sites
        ],
        "proposal": {"id": proposal.id, "url": proposal.confirmation_url} if proposal else None,
    }
