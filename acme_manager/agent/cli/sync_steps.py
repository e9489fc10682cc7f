"""The steps of one `sync`, with their output and their question."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from acme_manager.agent.cli.setup_dialogue import (
    NOTHING_CHANGED,
    PLAN_NOT_APPLIED,
    confirm,
    print_agent_problems,
    print_lines,
)
from acme_manager.agent.cli.setup_pending import PENDING_ADVICE, require_finished_changes, waiting_for_person
from acme_manager.agent.cli.sync_flags import SyncFlags
from acme_manager.agent.cli.sync_output import (
    describe_notices,
    describe_results,
    describe_sync_plan,
    predict_results,
)
from acme_manager.agent.setup.apply.model import Unlock
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.renewals import advise_stopping
from acme_manager.agent.setup.left_out import list_left_out_names
from acme_manager.agent.setup.site_observation import compare_host_sites, record_site_history
from acme_manager.agent.setup.sync.configuration_tests import require_accepted_configurations
from acme_manager.agent.setup.sync.copies import CopyStep
from acme_manager.agent.setup.sync.links import (
    describe_template_lines,
    list_linked_sites,
    plan_site_links,
    write_site_links,
)
from acme_manager.agent.setup.sync.model import CopyResult, SyncOptions, TaskState
from acme_manager.agent.setup.sync.open_requests import close_interrupted_requests
from acme_manager.agent.setup.sync.runner import HostSync, SyncResult
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import Conflict
from acme_manager.domain.text.name_lists import format_truncated_name_list


def sync_host(
    host: HostEnroller, flags: SyncFlags, unlock: Unlock, options: SyncOptions, plan_sync: Callable[[], HostSync]
) -> SyncResult:
    """Finish earlier commands, and then plan, ask, apply and print. Raises AcmeManagerError and OSError."""
    had_pending_changes = require_finished_changes(host.places, is_dry_run=flags.dry_run)
    copy_step = CopyStep(host.places, options)
    copies = _update_copies(copy_step, flags, options)
    if not flags.dry_run:
        close_interrupted_requests(host)
    sync = plan_sync()
    sync.add_notices(copies.notices)
    plan = sync.plan
    print_lines(sync.redirects.describe())
    host_plans = list(sync.list_host_plans())
    print_lines(describe_sync_plan(plan, host_plans, is_for_log=flags.automatic_run and not flags.dry_run))
    print_lines(describe_notices(plan.notices, has_advice=not options.is_automatic))
    result = SyncResult(notices=list(plan.notices))
    if sync.has_work and flags.dry_run:
        result.results = predict_results(plan, host_plans)
        result.has_changed = True
    elif sync.has_work:
        prompter = SettingPrompter()
        is_confirmed_elsewhere = prompter.is_interactive and sync.is_only_proposal
        if not confirm(prompter, "Make these changes?", assume_yes=flags.yes or is_confirmed_elsewhere):
            raise Conflict(PLAN_NOT_APPLIED)
        result = sync.run(print_lines, partial(waiting_for_person, host.places, unlock))
        print_agent_problems(result.agent_problems)
        print_lines(describe_results(result.results))
        print_lines(describe_notices(result.notices[len(plan.notices) :], has_advice=not options.is_automatic))
        print_lines(advise_stopping(result.replaced_certificates))
    result.has_changed |= had_pending_changes or bool(copies.names)
    if options.keeps_site_files:
        _update_site_links(host.places, options, result, is_dry_run=flags.dry_run)
    has_work = sync.has_work or bool(copy_step.planned_result.names)
    _print_conclusion(result, has_work=has_work, is_dry_run=flags.dry_run)
    return result


def _update_copies(step: CopyStep, flags: SyncFlags, options: SyncOptions) -> CopyResult:
    """Have Apache's HTTPS blocks follow the edits of their sites, so that the plan sees both blocks alike."""
    print_lines(step.describe())
    result = step.planned_result
    if flags.dry_run:
        return result
    if result.names:
        if not confirm(SettingPrompter(), "Make these changes?", assume_yes=flags.yes):
            raise Conflict(PLAN_NOT_APPLIED)
        result = step.run()
    if result.names:
        print(f"\nApache has loaded the change for {format_truncated_name_list(result.names)}.")
    options.after_copy_step(result)
    return result


def _update_site_links(
    places: AgentInstallation, options: SyncOptions, result: SyncResult, *, is_dry_run: bool
) -> None:
    """Give each site the links to its certificate, and add the sites to the result."""
    facts = HostFacts(places)
    comparison = compare_host_sites(facts, left_out_names=(), named=options.site_names)
    changes = plan_site_links(facts.common, comparison, facts.installed_names)
    print_lines(f"Link {link} to {target}" if target else f"Remove {link}" for link, target in changes.items())
    if not is_dry_run:
        write_site_links(changes)
        record_site_history(facts, list_left_out_names(facts))
    if not (result.results or (is_dry_run and changes)):  # a plan with tasks has tested the configurations
        require_accepted_configurations(facts, comparison, options)
    result.has_changed |= bool(changes)
    result.linked_sites = list_linked_sites(facts.common, comparison, facts.installed_names, changes)
    print_lines(describe_template_lines(comparison, result.linked_sites))


def _print_conclusion(result: SyncResult, *, has_work: bool, is_dry_run: bool) -> None:
    """Print the last line. A failed attempt may have placed orders, or left a part of its change."""
    if not (has_work or result.has_changed or result.notices):
        print("Nothing to change: the certificates match the sites.")
    elif is_dry_run or not (has_work or result.has_changed):
        print(f"\n{NOTHING_CHANGED}")
    elif result.has_pending_changes:
        print(f"\n{PENDING_ADVICE}")
    elif any(item.state is TaskState.DONE for item in result.results):
        print("\nTo undo these changes, run `sudo acme-manager-client setup --undo`.")
