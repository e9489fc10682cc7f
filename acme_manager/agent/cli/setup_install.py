"""The questions and the result of the install command for one certificate.

All questions and checks come before the enrollment token is used up, and before anything changes.
"""

from __future__ import annotations

from contextlib import nullcontext

from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import (
    EXIT_NOT_SERVED,
    NO_SERVICE_NOTICE,
    PLAN_NOT_APPLIED,
    RETRY_COMMAND,
    confirm,
    print_agent_problems,
    print_lines,
    print_plan,
    print_port_80_conflict,
)
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_web_server import (
    OTHER_TARGETS_ADVICE,
    ask_for_sites,
    describe_sites,
    format_site_question,
)
from acme_manager.agent.setup.apply.model import HostResult
from acme_manager.agent.setup.apply.runner import apply_plan, list_recorded_files
from acme_manager.agent.setup.desired.install import build_state_with_service, plan_target
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.install_session import InstallSession
from acme_manager.agent.setup.inventory.renewals import advise_stopping
from acme_manager.agent.setup.plan.planner import HostPlan, plan_host
from acme_manager.agent.setup.renewal_check import RenewalOutlook, predict_renewal
from acme_manager.agent.setup.sites.switching import describe_displaced_files
from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.targets.model import TargetPlan, TargetRequest, TargetResult
from acme_manager.agent.setup.targets.trust import plan_trust_target
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID
from acme_manager.domain.targets.model import Target, TargetGroup


def run_install_command(session: InstallSession, target: Target, prompter: SettingPrompter, flags: SetupFlags) -> int:
    """Run or retry the install command, and return the exit code. Raises AcmeManagerError."""
    facts = HostFacts(session.host.places, session.host.tls)
    with nullcontext() if flags.dry_run else session.reporting_errors():
        if target.id == DEFAULT_TARGET_ID:
            plan = ask_for_sites(facts, session, prompter, yes=flags.yes)
        else:
            plan = _ask_for_service(facts, session, target, prompter, flags)
        print_plan(plan)
        print_lines(f"\n{advice}" for advice in describe_displaced_files(facts.places, plan.bindings.switches))
        address_change = session.plan_address_change()
        if address_change:
            print_lines(address_change.describe())
        if flags.dry_run:
            _print_dry_run(facts, session, plan)
            return 0
        question = _format_question(session, plan)
        if question and not confirm(prompter, question, assume_yes=flags.yes):
            print(f"{PLAN_NOT_APPLIED} You can run the same command again.")
            if target.id == DEFAULT_TARGET_ID:
                print(f"{OTHER_TARGETS_ADVICE}.")
            return 1
    if address_change:
        address_change.apply(session.host)
    try:
        result = apply_plan(facts, plan, print_lines, session)
        if result.failure:
            raise Conflict(result.failure)
    except (AcmeManagerError, OSError) as error:
        if not session.is_enrolled:
            raise
        raise Conflict(f"{error}\nTo try again, run `{RETRY_COMMAND}`.") from None
    return _print_result(session, plan, result)


def _ask_for_service(
    facts: HostFacts, session: InstallSession, target: Target, prompter: SettingPrompter, flags: SetupFlags
) -> HostPlan:
    request = session.request
    enrollment = request.enrollment
    dialogue = TargetDialogue(
        target=target, prompter=prompter, flag_values=flags.answers, earlier_values=request.answers
    )
    service: TargetPlan
    if target.group is TargetGroup.TRUST:
        issuer = enrollment.trusted_issuer
        service = plan_trust_target(
            session.host, dialogue, issuer, request.service_key, replaces_issuer=request.replace
        )
    else:
        target_request = TargetRequest(
            target=target,
            dialogue=dialogue,
            host=session.host,
            enrollment=enrollment,
            entry=facts.choose_entry(enrollment),
            existing_key=request.service_key,
            replaces_certificate=request.replace,
        )
        service = plan_target(target_request)
    session.request = replace(request, target=target.id, answers=dialogue.retry_values)
    return plan_host(facts, build_state_with_service(facts, enrollment, service))


def _format_question(session: InstallSession, plan: HostPlan) -> str:
    enrollment = session.request.enrollment
    if plan.bindings.switches:
        return format_site_question(plan, plan.bindings.switches[0])
    if enrollment.trusted_issuer:
        return f"Install the roots and CRLs of {enrollment.trusted_issuer} as described?"
    return f"Install the certificate for {enrollment.names[0]} as described?"


def _print_dry_run(facts: HostFacts, session: InstallSession, plan: HostPlan) -> None:
    certificate_files = [path for switch in plan.bindings.switches for path in switch.certificate.paths]
    heading = f"\nThe setup for {session.request.enrollment.title} would create or update these files:"
    print(heading, *list_recorded_files(facts.places, plan.desired), *certificate_files, sep="\n  ")
    print("Nothing was changed, and no enrollment token was used.")


def _print_result(session: InstallSession, plan: HostPlan, result: HostResult) -> int:
    """Test the renewal, print the result, and return the exit code."""
    places = session.host.places
    enrollment = session.request.enrollment
    target_result = _describe_target(session, result)
    headline = f"The settings for {enrollment.title} are saved."
    outlook = RenewalOutlook()
    for binding in result.bindings:
        outlook = predict_renewal(session.host, enrollment, binding.certificate, result.route)
        headline = f"The certificate for {enrollment.title} is installed{outlook.clause}."
    if not places.has_systemd_service:
        print(f"\n{NO_SERVICE_NOTICE}")
    print_agent_problems(result.agent_problems)
    print_port_80_conflict(result)
    print_lines([*target_result.notes, f"\n{headline}", *target_result.lines])
    if result.service and not result.service.is_complete:
        print(f"To finish the setup, run `{RETRY_COMMAND}`. To change an answer, add its flag.")
    print_lines(outlook.lines)
    if outlook.needs_manual_route:
        print(f"To test the renewal again, run `{RETRY_COMMAND}`.")
    if outlook.needs_manual_route or not target_result.is_complete:
        return EXIT_NOT_SERVED
    if not outlook.has_failed:
        print_lines(advise_stopping(plan.desired.replaced_certificates))
    session.finish()
    return 0


def _describe_target(session: InstallSession, result: HostResult) -> TargetResult:
    if result.service:
        return result.service
    (binding,) = result.bindings
    (switch,) = binding.plan.switches
    return describe_sites(session.host.places, switch, binding.confirmed or {})
