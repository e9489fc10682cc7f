"""Observes the sites, asks the server, and returns what `sync` would do. Changes and stores nothing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import attrs
import trio
from msgspec.structs import replace

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.challenges.route_check import probe_routes_once
from acme_manager.agent.setup.challenges.routes import edits_site_files, format_manual_route
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.left_out import list_left_out_names
from acme_manager.agent.setup.name_verification import verify_names
from acme_manager.agent.setup.obtain.order_limits import OrderCapacity, split_into_requests
from acme_manager.agent.setup.site_observation import compare_host_sites
from acme_manager.agent.setup.sites.switching import is_web_server_stopped
from acme_manager.agent.setup.sync.candidates import CandidateBuilder, build_sync_proposal
from acme_manager.agent.setup.sync.configuration_tests import ConfigurationTests
from acme_manager.agent.setup.sync.decisions import NameChecks, TaskReview
from acme_manager.agent.setup.sync.model import SyncAction, SyncNotice, SyncOptions, SyncPlan, SyncTask
from acme_manager.agent.setup.sync.name_checks import check_task_names
from acme_manager.agent.setup.sync.open_requests import list_proposed_tasks, list_requested_names
from acme_manager.agent.setup.sync.presence_check import PresenceCheck, list_expected_names
from acme_manager.agent.setup.sync.tasks import (
    describe_unchanged_names,
    describe_unchanged_sites,
    list_retired_names,
    list_tasks,
    list_wanted_names,
)
from acme_manager.agent.site_changes.model import HiddenName, SiteComparison, UnchangedReason
from acme_manager.domain.hosts.sync import (
    ExaminedCertificate,
    NameResult,
    NameStatus,
    SyncExamination,
    SyncExaminationParams,
)

_STATUSES_WITHOUT_ROUTE = (NameStatus.ELSEWHERE, NameStatus.SHARED, NameStatus.UNREACHABLE)


def plan_sync(
    facts: HostFacts,
    host: HostEnroller,
    candidates: CandidateBuilder,
    options: SyncOptions,
    plan_ahead: Callable[[Collection[str] | None], None] = lambda _wanted_names: None,
) -> SyncPlan:
    """Return the tasks that make the certificates follow the sites. Raises AcmeManagerError and OSError.

    `plan_ahead` gets the plan's `wanted_names`, and is called before any wait for the busy server.
    """
    with ThreadPoolExecutor() as executor:
        presence = PresenceCheck(partial(verify_names, host, only_presence=True), list_expected_names(facts, options))
        configuration_tests = ConfigurationTests(facts, executor)
        configuration_tests.start_for_running_servers()
        left_out_names = list_left_out_names(facts, is_automatic=options.is_automatic)
        comparison = compare_host_sites(facts, left_out_names=left_out_names, named=options.site_names)
        configuration_tests.start_remaining(comparison)
        plan_ahead(list_wanted_names(comparison))
        tasks = list_tasks(comparison, trio.run(host.fetch_installed_enrollments), options)
        names = [name for task in tasks if not task.is_unused for name in task.names]
        hidden_names = _select_hidden_names(comparison, names)
        check_names = partial(
            _check_names,
            facts,
            host,
            hidden_names={hidden.name for hidden in hidden_names},
            orderable_names=_list_orderable_names(tasks),
            early_results=presence.wait_for_results(),
        )
        capacity = _choose_capacity(host, tasks, options)
        checks, check_notices = check_task_names(tasks, check_names, capacity)
    tasks = [_drop_names_without_visitors(task, comparison, checks) for task in tasks]
    requested_names = _select_requested_names(tasks, options, list_requested_names(facts.host_requests))
    proposed_tasks = list_proposed_tasks(host, facts.host_requests, tasks) if options.is_automatic else ()
    reviews = [
        TaskReview(
            task,
            checks,
            attrs.evolve(options, always_proposes=not requested_names.isdisjoint(task.names)),
            is_proposed=task in proposed_tasks,
        )
        for task in tasks
    ]
    for review in reviews:
        review.remove_forbidden_names()
    changes = [review for review in reviews if review.needs_examination and not review.task.is_unused]
    examination = _review_changes(facts, host, candidates, changes, options, capacity=capacity)
    removals = [review for review in reviews if review.task.is_unused]
    if removals:
        examination = _examine(host, candidates, (), removals, options)
    for review in removals:
        removal = examination.removals.get(review.task.installed.uid) if review.task.installed else None
        review.apply_removal(removal, _list_other_local_users(facts, review.task.identity) if options.may_drop else ())
    tasks = [review.task.without_work_for(options.held_names) for review in reviews]
    tasks = [task for task in tasks if task.action is not SyncAction.KEEP]
    if tasks or not options.keeps_site_files:  # or else the command may yet restore a link that a site names
        configuration_tests.require_success(comparison, options)
    tasks, stopped_server_notices = _omit_tasks_of_stopped_web_servers(facts, tasks, options)
    notices = [notice for review in reviews for notice in review.notices]
    mentioned_names = {name for notice in notices for name in notice.subjects}
    mentioned_names.update(name for task in tasks for name in task.dropped_names)
    ordered_names = {name for task in tasks for name in task.added_names}
    return SyncPlan(
        tasks=tasks,
        notices=[
            *notices,
            *stopped_server_notices,
            *check_notices,
            *_describe_hidden_names(hidden_names, set(list_wanted_names(comparison) or ()) - ordered_names),
            *describe_unchanged_sites(comparison, options),
            *describe_unchanged_names(comparison, options, mentioned_names),
        ],
        owner=examination.owner,
        issuer=examination.issuer,
        requested_names=sorted(requested_names),
        retired_names=list_retired_names(comparison),
        wanted_names=list_wanted_names(comparison),
        skipped_names={*comparison.list_skipped_names(), *options.held_names},
        uses_port_80=any(task.needs_route for task in tasks) and facts.web_servers.on_port_80 is None,
    )


def _drop_names_without_visitors(task: SyncTask, comparison: SiteComparison, checks: NameChecks) -> SyncTask:
    """Return the task without the names that stay only for a default site, although DNS leads them elsewhere.

    The server can't tell where such a name leads if the host lacks the permission, or the name's route left with its
    site.
    """
    kept_for_default_site = [
        unchanged.name
        for unchanged in comparison.unchanged_names
        if unchanged.reason is UnchangedReason.DEFAULT_SITE and unchanged.identity == task.identity
    ]
    hostnames = [name for name in task.kept_names if "*" not in name]
    candidates = [
        name
        for name in checks.select(kept_for_default_site, NameStatus.NOT_CHECKED)
        if name in hostnames and name in task.unlisted_names
    ]
    if not candidates:
        return task
    from acme_manager.agent.verification.name_lookup import find_names_without_visitors  # noqa: PLC0415 rarely needed

    listed_names = [name for name in hostnames if name not in task.unlisted_names]
    departed = trio.run(find_names_without_visitors, {task.identity: (candidates, listed_names)})[task.identity]
    return attrs.evolve(task, dropped_names=[*task.dropped_names, *sorted(departed)])


def _choose_capacity(host: HostEnroller, tasks: Sequence[SyncTask], options: SyncOptions) -> OrderCapacity:
    """Return how many orders the plan can have. A host that needs a confirmation gets no further than one proposal."""
    if options.always_proposes:
        return OrderCapacity.for_request()
    requests = list(split_into_requests((task for task in tasks if task.needs_order), lambda task: task.names))
    if len(requests) > 1:
        examination = host.send_sync_request("/examination", SyncExaminationParams(), SyncExamination)
        if not examination.has_permission:
            return OrderCapacity.for_request()
    return OrderCapacity.for_permitted_sync()


def _select_requested_names(tasks: Sequence[SyncTask], options: SyncOptions, earlier: Collection[str]) -> set[str]:
    """Return the names of the orders for which a person has asked for a proposal, now or `earlier`."""
    return {
        name
        for task in tasks
        if task.needs_order and (options.always_proposes or not set(earlier).isdisjoint(task.names))
        for name in task.names
    }


def _omit_tasks_of_stopped_web_servers(
    facts: HostFacts, tasks: list[SyncTask], options: SyncOptions
) -> tuple[list[SyncTask], Sequence[SyncNotice]]:
    """Return the tasks that neither edit a stopped web server's sites nor need their routes, and notices for the rest.

    The routes of a stopped web server look lost. The relay would take port 80, and keep the web server from starting.
    """
    notices = []
    for name, server in facts.web_servers.installed.items():
        affected = [
            task
            for task in tasks
            if not task.is_unused
            and (task.needs_route or not options.keeps_site_files)
            and any(site.web_server == name for site in task.sites)
        ]
        if affected and is_web_server_stopped(server):
            message = f"{server.kind.name} is not running. Start {server.kind.name}, and run this command again."
            notices.append(SyncNotice(subjects=[task.title for task in affected], message=message, is_failure=True))
            tasks = [task for task in tasks if task not in affected]
    return tasks, notices


def _select_hidden_names(comparison: SiteComparison, names: Collection[str]) -> Sequence[HiddenName]:
    """Return the names whose DNS records lead to an address at which another site hides their site."""
    selected_names = set(names)
    candidates = {(item.name, item.address): item for item in comparison.hidden_names if item.name in selected_names}
    if not candidates:
        return ()
    from acme_manager.agent.verification.name_lookup import select_names_at_addresses  # noqa: PLC0415 rarely needed

    resolved = trio.run(select_names_at_addresses, candidates)
    return [hidden for key, hidden in candidates.items() if key in resolved]


def _describe_hidden_names(hidden_names: Sequence[HiddenName], names_without_order: set[str]) -> Iterator[SyncNotice]:
    names_by_place = defaultdict[tuple[str, Path], list[str]](list)
    for hidden in hidden_names:
        names_by_place[hidden.address, hidden.hiding_file].append(hidden.name)
    for (address, file), names in names_by_place.items():
        message = (
            f"gets the site in {file} on port 80, because a site with the address {address} hides all sites for any "
            "address. Give all these sites the same address, and reload the web server."
        )
        yield SyncNotice(subjects=names, message=message, is_failure=not names_without_order.isdisjoint(names))


def _list_orderable_names(tasks: Sequence[SyncTask]) -> frozenset[str]:
    """Return the names of the certificates that the plan may order. Only for them does a load balancer matter."""
    return frozenset(name for task in tasks if task.needs_order or task.unlisted_names for name in task.names)


def _check_names(
    facts: HostFacts,
    host: HostEnroller,
    names: Collection[str],
    *,
    hidden_names: Collection[str],
    orderable_names: frozenset[str],
    early_results: Mapping[str, NameResult],
) -> NameChecks:
    """Have the server verify names. A request on this host shows whether a failure only means a missing route."""
    results = {name: early_results[name] for name in names if name in early_results and name not in orderable_names}
    remaining = [name for name in names if name not in results]
    results.update(verify_names(host, remaining, only_presence=orderable_names.isdisjoint(remaining)))
    checks = NameChecks(results)
    doubtful = checks.select(checks.results, *_STATUSES_WITHOUT_ROUTE)
    if not doubtful:
        return checks
    server = facts.web_servers.on_port_80
    change = facts.web_servers.predict_route_change(server, (), add=doubtful) if server else None
    unrouted = set(probe_routes_once(doubtful, change))
    hidden = [name for name in doubtful if name in hidden_names]  # the request on this host reaches their own site
    if server and hidden and edits_site_files(facts.web_servers.predict_route_change(server, (), add=hidden)):
        unrouted.update(hidden)
    return NameChecks(checks.results, unrouted)


def _review_changes(
    facts: HostFacts,
    host: HostEnroller,
    candidates: CandidateBuilder,
    reviews: Sequence[TaskReview],
    options: SyncOptions,
    *,
    capacity: OrderCapacity,
) -> SyncExamination:
    """Decide the reviews until the plan is full, and return the last examination. Further orders wait.

    Only a task that the examination leaves with work takes a place in the plan. The orders that can succeed now
    come first, so that waiting sites don't starve the others.
    """
    examination = SyncExamination(owner="", issuer="")
    ranked = sorted(reviews, key=lambda review: (not review.task.needs_order, review.is_waiting))
    for group in split_into_requests(ranked, lambda review: review.task.names):
        if any(capacity.fits(review.task.names) for review in group):
            examination = _examine(host, candidates, group, (), options)
        for number, review in enumerate(group):
            if capacity.fits(review.task.names):
                _apply_examination(facts, review, examination.certificates[str(number)], options)
                if review.task.needs_order or review.task.unrouted_names:
                    capacity.add(review.task.names)
            elif review.task.needs_order:
                review.cancel_order("does not fit into this plan. Run this command again.")
    return examination


def _apply_examination(
    facts: HostFacts, review: TaskReview, examined: ExaminedCertificate, options: SyncOptions
) -> None:
    if review.may_drop_names:
        other_holders = (*examined.other_holders, *_list_other_local_users(facts, review.task.identity))
        examined = replace(examined, other_holders=other_holders)
    if review.may_switch_to_http(examined) and _can_route(facts, review.task.names, options):
        examined = review.switch_to_http(examined)
    review.apply_examination(examined)
    if options.keeps_site_files:
        _require_route_in_site_files(facts, review)


def _can_route(facts: HostFacts, names: Sequence[str], options: SyncOptions) -> bool:
    """Return True if each name has a site on port 80 that has the challenge route, or may get it."""
    server = facts.web_servers.on_port_80
    if server is None:
        return False
    change = facts.web_servers.predict_route_change(server, (), add=names)
    return not (change.left_out or (options.keeps_site_files and edits_site_files(change)))


def _examine(
    host: HostEnroller,
    candidates: CandidateBuilder,
    changes: Sequence[TaskReview],
    removals: Sequence[TaskReview],
    options: SyncOptions,
) -> SyncExamination:
    proposal = build_sync_proposal({str(number): candidates.build(item.task) for number, item in enumerate(changes)})
    removed_uids = tuple(review.task.installed.uid for review in removals if review.task.installed)
    params = SyncExaminationParams(proposal=proposal, removed_uids=removed_uids, is_automatic=options.is_automatic)
    return host.send_sync_request("/examination", params, SyncExamination)


def _require_route_in_site_files(facts: HostFacts, review: TaskReview) -> None:
    """Give up the work that needs a route, if the sites lack the line that includes the route."""
    task = review.task
    server = facts.web_servers.on_port_80
    names = task.names if task.needs_order and task.needs_route else task.unrouted_names
    if not (server and names and edits_site_files(facts.web_servers.predict_route_change(server, (), add=names))):
        return
    message = f"needs the challenge route, which --files-only does not add. {format_manual_route(server, names)}"
    review.notices.append(SyncNotice(subjects=[task.title], message=message, is_failure=True))
    review.task = attrs.evolve(task, added_names=(), dropped_names=(), unrouted_names=(), confirmation_reason="")


def _list_other_local_users(facts: HostFacts, identity: str) -> Sequence[str]:
    """Return what uses a certificate on this host, besides the web servers. An incomplete search counts as a user."""
    entry = facts.config.certificates_by_identity.get(identity) if facts.config else None
    if entry and (entry.exports or entry.destinations):
        return ["another service or destination of this host"]
    search = facts.find_readers(get_certificate_paths(facts.common, identity).list_public_paths())
    if search.problems:
        return [f"possibly another service ({search.problems[0]})"]
    return [str(user) for user in facts.list_users(search.references) if not user.web_server]
