"""`setup --undo NAME`: reverts one site, and keeps `sync` from that site until a person names it."""

from __future__ import annotations

import trio

from acme_manager.agent.cli.setup_dialogue import (
    NOTHING_CHANGED,
    PLAN_NOT_APPLIED,
    confirm_restoration,
    print_lines,
    print_plan,
)
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_pending import report_confirmation, require_finished_changes
from acme_manager.agent.setup.apply.model import ServerSession
from acme_manager.agent.setup.apply.runner import apply_plan
from acme_manager.agent.setup.desired.site_undo import SiteUndo
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.left_out import leaving_out
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.agent.setup.site_observation import compare_host_sites
from acme_manager.agent.setup.sync.session import create_sync_request
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import NotFound
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus


def undo_site(places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags, name: str) -> int:
    """Revert the site with this name after the user confirms, and return the exit code. Raises AcmeManagerError."""
    require_finished_changes(places, is_dry_run=flags.dry_run)
    facts = HostFacts(places)
    all_sites = compare_host_sites(facts, left_out_names=()).sites
    sites = [site for site in all_sites if name in site.names and site.status is not SiteStatus.REMOVED]
    if not sites:
        raise NotFound(f"no site of nginx, Apache or HAProxy on this host has the name {name}: check the spelling")
    undo = SiteUndo(facts, name, sites)
    host = HostEnroller.for_enrolled_host(places)
    request = create_sync_request(host)
    edits = plan_host(facts, undo.build_state((), request.id, force=flags.force)).restoration.edits
    identities = undo.list_unused_identities(edits)
    entries = trio.run(lambda: open_state_file(facts.common, read_only=True)).entries
    request.removed_uids = {identity: entries[identity].uid for identity in identities if identity in entries}
    plan = plan_host(facts, undo.build_state(identities, request.id, force=flags.force))
    print_plan(plan)
    if flags.dry_run or not confirm_restoration(prompter, plan, "Revert the site", assume_yes=flags.yes):
        print(NOTHING_CHANGED if flags.dry_run else PLAN_NOT_APPLIED)
        return 0 if flags.dry_run else 1
    with leaving_out(places, undo.names):
        result = apply_plan(facts, plan, print_lines, ServerSession(host, request))
    print(f"\nThe site is reverted, and `sync` leaves it out. To give it HTTPS again, run `{SYNC_COMMAND} {name}`.")
    return report_confirmation(result.confirmation)
