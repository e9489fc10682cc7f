"""`setup --migrate`: prints this host's proposal, waits for a person's decision, and prints the results."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from textwrap import indent

from acme_manager.agent.automatic_sync.settings import AutomaticSyncSettings
from acme_manager.agent.cli.setup_dialogue import (
    EXIT_NOT_SERVED,
    NO_SERVICE_NOTICE,
    RETRY_COMMAND,
    ask_for_server,
    build_agent_tls_flags,
    confirm,
    print_agent_problems,
    print_lines,
    print_plan,
)
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_pending import waiting_for_person
from acme_manager.agent.setup.apply.model import Unlock
from acme_manager.agent.setup.automatic.switch import describe_automatic_sync, turn_on
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.renewals import advise_stopping
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.left_out import list_left_out_names, list_names_awaiting_automatic_sync
from acme_manager.agent.setup.migration.proposal import describe_overridden_reasons, describe_proposal
from acme_manager.agent.setup.migration.results import CertificateOutcome, list_outcomes, report_outcomes
from acme_manager.agent.setup.migration.session import MigrationSession
from acme_manager.agent.setup.obtain.results import RequestResult
from acme_manager.agent.setup.obtain.runner import obtain_and_deploy
from acme_manager.agent.setup.renewal_check import describe_renewal_failures, fetch_renewal_failures
from acme_manager.agent.setup.server_address import plan_server_address_change
from acme_manager.agent.setup.sites.switching import describe_displaced_files
from acme_manager.agent.site_changes.exclusions import EXCLUSION_COMMENT
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.hosts.automatic_sync import AUTOMATIC_SYNC_COMMAND
from acme_manager.domain.hosts.migration import MigrationState, MigrationStatus, SwitchOutcome
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.text.name_lists import format_truncated_name_list

_CONTINUE_ADVICE = f"To continue, run `{RETRY_COMMAND}`."
_UNDO_ADVICE = "To undo these changes, run `sudo acme-manager-client setup --undo`."
_HEARTBEAT_ADVICE = (
    "Renewals now depend on the server, and a stopped server can't notify anybody. To have an external monitor alert "
    "you, add a notification receiver, and run `sudo acme-manager-server init --heartbeat` on each server node."
)


def migrate_host(
    places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags, retried: HostRequest | None, unlock: Unlock
) -> int:
    """Start or continue a migration, and return the exit code. Raises AcmeManagerError."""
    enrollment_token = ""
    tls = build_agent_tls_flags(flags, places)
    if retried:
        session = MigrationSession(places, retried, tls)
    else:
        url, enrollment_token = ask_for_server(prompter, flags)
        session = MigrationSession.start(places, url, enrollment_token, tls)
        session.request.turns_on_automatic_sync |= flags.automatic_sync
    status = session.find_status(is_retry=bool(retried)) or _propose(session, enrollment_token, prompter, flags)
    if flags.dry_run:
        _print_dry_run(session, status)
        return 0
    if status.state is MigrationState.PROPOSED:
        print(f"\nConfirm the proposal at {status.confirmation_url}\nor with `acme-manager host confirm {status.id}`.")
        if flags.no_wait:
            print(f"After the confirmation, run `{RETRY_COMMAND}`.")
            return EXIT_NOT_SERVED
    status = _wait_for_confirmation(session, status, unlock)
    address_change = plan_server_address_change(session.host) if enrollment_token else None
    if address_change:
        print_lines(address_change.describe())
        address_change.apply(session.host)
    try:
        outcomes = _migrate(session, status) if session.request.candidates else _enroll(session, status)
    except (AcmeManagerError, OSError) as error:
        raise Conflict(f"{error}\n{_CONTINUE_ADVICE}\n{_UNDO_ADVICE}") from None
    except KeyboardInterrupt:
        print(f"\n{_CONTINUE_ADVICE}\n{_UNDO_ADVICE}")
        raise
    _print_next_steps(session, status, outcomes)
    _offer_automatic_sync(session, prompter, flags)
    return 0 if session.request.is_finished and not status.warnings else EXIT_NOT_SERVED


def _propose(
    session: MigrationSession, enrollment_token: str, prompter: SettingPrompter, flags: SetupFlags
) -> MigrationStatus:
    """Print the proposal. Unless this is a dry run, submit the proposal."""
    draft = session.prepare_draft(enrollment_token)
    status = draft.status
    if draft.candidates:
        source = f"from the issuer {status.issuer}, with the owner {status.owner}"
        print(f"\nThis host proposes these certificates {source}:")
    else:
        print(
            f"\nThis host has no site that needs a certificate, and proposes to enroll with the owner {status.owner}."
        )
    print_lines(describe_proposal(draft.proposal, draft.candidates, status))
    if flags.dry_run:
        return status
    # Whoever gives the names in advance has not seen these consequences.
    has_consequences = draft.has_consequences or (prompter.is_interactive and bool(status.unselected_reasons))
    if status.given_names and has_consequences and not confirm(prompter, "Continue?", assume_yes=flags.yes):
        raise Conflict("The proposal was not submitted. You can run the same command again.")
    return session.submit(enrollment_token, draft)


def _print_dry_run(session: MigrationSession, status: MigrationStatus) -> None:
    facts = HostFacts(session.host.places, session.host.tls)
    plan = session.plan_preview(facts, session.list_wanted(session.expect_default_selection(status)))
    print_plan(plan)
    print_lines(f"\n{advice}" for advice in describe_displaced_files(facts.places, plan.bindings.switches))
    print()
    for item in plan.bindings.items:
        result = f"can't be migrated: {item.refusal}" if item.refusal else "would be migrated"
        print(f"  {item.binding.enrollment.title}: {result}")
    print("Nothing was changed, and no enrollment token was used.")


def _wait_for_confirmation(session: MigrationSession, status: MigrationStatus, unlock: Unlock) -> MigrationStatus:
    if status.state is MigrationState.PROPOSED:
        print(f"Waiting for the confirmation. If you stop this command, continue with `{RETRY_COMMAND}`.", flush=True)
        with waiting_for_person(session.host.places, unlock):
            status = session.client.wait_for_decision()
        status = session.catch_up(status)
    if status.state is MigrationState.PROPOSED:
        raise Conflict(f"nobody has confirmed the proposal yet, so nothing was changed. {_CONTINUE_ADVICE}")
    print_lines(f"Warning: {warning}" for warning in status.warnings)
    print_lines(describe_overridden_reasons(status))
    only_enrolls = not session.request.candidates and status.state is not MigrationState.DECLINED
    if not (status.certificates or only_enrolls):
        session.forget()
        reason = (
            "the proposal was declined" if status.state is MigrationState.DECLINED else "no certificate is selected"
        )
        raise Conflict(f"{reason}, so nothing was changed. To start again, run a new install command")
    return status


def _enroll(session: MigrationSession, status: MigrationStatus) -> Sequence[CertificateOutcome]:
    if not session.request.is_finished:
        print_agent_problems(session.enroll_without_certificate(status, print_lines))
    print("\nThis host is enrolled.")
    if not session.host.places.has_systemd_service:
        print(NO_SERVICE_NOTICE)
    return ()


def _migrate(session: MigrationSession, status: MigrationStatus) -> Sequence[CertificateOutcome]:
    places = session.host.places
    wanted = session.list_wanted(status)
    session.save()
    result = RequestResult()
    if wanted:
        facts = HostFacts(places, session.host.tls)
        result = obtain_and_deploy(facts, session.plan_preview(facts, wanted), wanted, session, print_lines)
    outcomes = list_outcomes(places, session.request, result)
    # A manual step has its own, exact instructions.
    if all(outcome.result.outcome != SwitchOutcome.MANUAL_STEP for outcome in outcomes):
        print_agent_problems(result.deployed.agent_problems)
    heading = "Migrated" if any(outcome.candidate.file for outcome in outcomes) else "Installed"
    print(f"\n{heading} certificates: {sum(outcome.is_migrated for outcome in outcomes)} of {len(outcomes)}")
    print_lines(map(_describe_outcome, outcomes))
    report_outcomes(session, outcomes)
    return outcomes


def _print_next_steps(
    session: MigrationSession, status: MigrationStatus, outcomes: Sequence[CertificateOutcome]
) -> None:
    migrated = [outcome for outcome in outcomes if outcome.is_migrated]
    renewable = _test_renewals(session.host, migrated)
    print()
    if migrated:
        if not session.host.places.has_systemd_service:
            print(NO_SERVICE_NOTICE)
        elif renewable:
            print(f"The {'' if renewable == migrated else 'other '}certificates renew automatically.")
        if status.lacks_heartbeat:
            print(_HEARTBEAT_ADVICE)
        print_lines(advise_stopping(renewal for outcome in renewable for renewal in outcome.candidate.renewals))
    if not session.request.is_finished:
        print(f"Follow the advice above. Then finish with `{RETRY_COMMAND}`.")
    print(_UNDO_ADVICE)


def _offer_automatic_sync(session: MigrationSession, prompter: SettingPrompter, flags: SetupFlags) -> None:
    """Turn automatic sync on if the command or the user says so, and say how further sites get their certificates."""
    places = session.host.places
    is_wanted = session.request.turns_on_automatic_sync
    if not places.config.exists():
        if is_wanted:
            print("\nAutomatic sync stays off, because the agent is not set up.")
        return
    candidates = session.request.candidates.values()
    has_web_server = not candidates or any(candidate.web_servers for candidate in candidates)
    plain_names = sorted(list_names_awaiting_automatic_sync(HostFacts(places)))
    if plain_names:
        print(
            f"\nThese names still have no HTTPS: {format_truncated_name_list(plain_names)}. Automatic sync gives them "
            f"certificates too, if they point to this host. To redirect them to HTTPS then, run `{SYNC_COMMAND}`. To "
            f"keep a site on HTTP, add the comment `{EXCLUSION_COMMENT}` first."
        )
    if has_web_server and prompter.is_interactive and not (is_wanted or flags.yes or places.has_automatic_sync):
        sites = "these and all further" if plain_names else "all further"
        question = f"Give {sites} sites and names of this host HTTPS automatically?"
        print()
        with suppress(EOFError):  # Ctrl-D declines the offer; the installation has already succeeded
            is_wanted = confirm(prompter, question, assume_yes=False)
    if is_wanted and not places.has_automatic_sync:
        turn_on(places, AutomaticSyncSettings())
    if places.has_automatic_sync:
        print_lines(["", *describe_automatic_sync(session.host)])
        left_out_names = sorted(list_left_out_names(HostFacts(places)))
        if left_out_names:
            print(
                f"Automatic sync skips the names that were left out: {format_truncated_name_list(left_out_names)}. "
                f"To give such a name HTTPS, run `{SYNC_COMMAND} NAME`."
            )
    else:
        print(f"After you add or remove a site or a name, run `{SYNC_COMMAND}`.")
        if plain_names:
            print(f"To turn automatic sync on, run `{AUTOMATIC_SYNC_COMMAND}`.")


def _test_renewals(host: HostEnroller, outcomes: Sequence[CertificateOutcome]) -> Sequence[CertificateOutcome]:
    """Print the failures of the server's renewal test, and return the certificates without a failure."""
    results = fetch_renewal_failures(host, [outcome.selection.entry for outcome in outcomes])
    renewable = []
    for outcome, failures in zip(outcomes, results, strict=True):
        if failures:
            print_lines(
                describe_renewal_failures(outcome.name, failures, has_route=bool(outcome.binding.route_listener))
            )
        else:
            renewable.append(outcome)
    return renewable


def _describe_outcome(outcome: CertificateOutcome) -> str:
    renewals = outcome.candidate.renewals
    verb = "migrated" if outcome.candidate.file else "installed"
    if outcome.is_migrated:
        result = verb
    elif outcome.result.outcome == SwitchOutcome.MANUAL_STEP:
        result = "installed, but needs a manual step"
    else:
        result = f"not migrated, and stays with {renewals[0].client}" if renewals else f"not {verb}"
    detail = "\n".join(filter(None, [outcome.detail, *outcome.describe_lost_settings()]))
    return f"  {outcome.name}: {result}\n{indent(detail, '    ')}".rstrip()
