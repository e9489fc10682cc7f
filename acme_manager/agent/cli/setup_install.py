"""The sequence of the install command, for every target: plan, confirm, enroll, get the files, and apply the plan.

All questions and checks come before the enrollment token is consumed, and before anything changes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import confirm, print_lines
from acme_manager.agent.cli.setup_session import (
    EXIT_NOT_SERVED,
    NO_SERVICE_NOTICE,
    RETRY_COMMAND,
    SetupSession,
    find_server_certificate,
    install_certificate_files,
    require_installed,
)
from acme_manager.agent.setup.agent_files import AgentInstallation, HostSetupMetadata, record_changes_for_undo
from acme_manager.agent.setup.agent_service import is_agent_service_enabled, start_agent_service
from acme_manager.agent.setup.certificate_route import CertificateRoute, build_route_record
from acme_manager.agent.setup.enroller import UnfinishedSetup
from acme_manager.agent.setup.inventory import renewals
from acme_manager.agent.setup.inventory.survey import HostSurvey
from acme_manager.agent.setup.new_host import EnrolledEntry
from acme_manager.agent.setup.renewal_check import RenewalOutlook, predict_renewal
from acme_manager.agent.setup.service_permissions import read_service_permissions
from acme_manager.agent.setup.targets.model import TargetResult
from acme_manager.agent.setup.transaction.interruption import Interruption, defer_interruption
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import AcmeManagerError, Conflict


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InstallPlan:
    """What the install command does for one target.

    `begin` makes and verifies the target's changes once the certificate's files exist. The agent's service starts
    inside its block, so that a web server is rolled back if nothing would renew its certificate.
    """

    entry: EnrolledEntry | None  # None: the target gets no certificate
    summary: Sequence[str]
    question: str  # empty: no confirmation is needed
    config: str  # the agent's configuration for getting the certificate's files
    setup: UnfinishedSetup  # with the answers that a retry needs
    begin: Callable[[Interruption], AbstractContextManager[TargetResult]]
    advice_if_declined: Sequence[str] = ()
    own_files: Sequence[Path] = ()  # further files of the agent, which an undo reverts
    certificate_files: Sequence[str] = ()  # that the target reads directly
    reloaded_web_server: str = ""
    web_server_files: Sequence[Path] = ()  # that are edited
    switches_local_service: bool = False  # with a verification, so that another client's certificate is replaced
    route: CertificateRoute | None = None  # is added after the target's changes


def run_install_command(session: SetupSession, prompter: SettingPrompter, make_plan: Callable[[], InstallPlan]) -> int:
    """Run or retry the install command, and return the exit code. Raises AcmeManagerError."""
    places = session.host.places
    with session.reporting_errors():
        plan = make_plan()
        names = plan.setup.enrollment.names
        replaced = renewals.find_replaced_certificates(HostSurvey(places), names) if plan.switches_local_service else ()
        record = _build_plan_record(plan, places, renewals.list_renewal_files(replaced))
        print_lines(plan.summary)
        address_change = session.plan_address_change()
        if address_change:
            print_lines(address_change.describe())
        if session.flags.dry_run:
            _print_dry_run(record)
            return 0
        if plan.question and not confirm(prompter, plan.question, assume_yes=session.flags.yes):
            print("Nothing was changed. You can run the same command again.", *plan.advice_if_declined, sep="\n")
            return 1
    if address_change:
        address_change.apply(session.host)
    with defer_interruption() as interruption, record_changes_for_undo(places.undo_records, record):
        session.enroll()
        plan.setup.save(places)
        try:
            certificate = None
            if plan.entry:
                outcome = install_certificate_files(session.host, [plan.entry], plan.config)
                require_installed(session.host, outcome, plan.entry, plan.certificate_files)
                certificate = find_server_certificate(outcome, plan.entry.identity)
            with plan.begin(interruption) as result:
                start_agent_service(places)
            route = plan.route.add(interruption) if plan.route else None
        except (AcmeManagerError, OSError) as error:
            raise Conflict(f"{error}\nTo try again, run `{RETRY_COMMAND}`.") from None
    outlook = predict_renewal(session.host, plan.setup.enrollment, certificate, route)
    _print_result(plan, places, result, outlook)
    if outlook.needs_manual_route or not result.is_complete:
        return EXIT_NOT_SERVED
    if not outlook.has_failed:
        print_lines(renewals.advise_stopping(replaced))
    places.unfinished_setup.unlink()
    return 0


def build_undo_record(places: AgentInstallation, name: str, own_files: Sequence[Path] = ()) -> HostSetupMetadata:
    """Return the record of a setup that changes only the agent's files, which include `own_files`."""
    return HostSetupMetadata(
        name=name,
        web_server="",
        own=[str(path.absolute()) for path in (places.config, places.token, places.defaults, *own_files)],
        edited=(),
        uses=(),
        was_enabled=is_agent_service_enabled(places),
        permissions=read_service_permissions(places.load_config(pull_only=True)),
    )


def _build_plan_record(plan: InstallPlan, places: AgentInstallation, renewal_files: Sequence[str]) -> HostSetupMetadata:
    route = build_route_record(places, plan.setup.enrollment, plan.entry.identity, plan.route) if plan.entry else None
    return replace(
        build_undo_record(places, plan.setup.enrollment.title, plan.own_files),
        web_server=plan.reloaded_web_server,
        edited=[str(path) for path in plan.web_server_files],
        uses=plan.certificate_files,
        renewal_files=renewal_files,
        route=route,
    )


def _print_result(plan: InstallPlan, places: AgentInstallation, result: TargetResult, outlook: RenewalOutlook) -> None:
    name = plan.setup.enrollment.title
    headline = f"The settings for {name} are saved."
    if plan.entry:
        headline = f"The certificate for {name} is installed{outlook.clause}."
    if not places.has_systemd_service:
        print(f"\n{NO_SERVICE_NOTICE}")
    print(*result.notes, f"\n{headline}", *result.lines, *outlook.lines, sep="\n")
    if outlook.needs_manual_route:
        print(f"To test the renewal again, run `{RETRY_COMMAND}`.")


def _print_dry_run(record: HostSetupMetadata) -> None:
    heading = f"\nThe setup for {record.name} would create or update these files:"
    print(heading, *record.own, *record.uses, sep="\n  ")
    print("Nothing was changed, and no enrollment token was used.")
