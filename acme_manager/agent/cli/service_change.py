"""`acme-manager-client service update`: applies the install command's plan to an existing service or destination."""

from __future__ import annotations

from collections.abc import Mapping

import trio

from acme_manager.agent.cli.service_flags import ServiceChangeFlags
from acme_manager.agent.cli.setup_dialogue import (
    EXIT_NOT_SERVED,
    NOTHING_CHANGED,
    PLAN_NOT_APPLIED,
    confirm,
    lock_setup,
    print_lines,
    print_plan,
    print_port_80_conflict,
)
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_install import run_install_command
from acme_manager.agent.cli.setup_pending import require_finished_changes
from acme_manager.agent.config.model import TrustExport
from acme_manager.agent.config.services import LocalService
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.apply.model import ServerSession
from acme_manager.agent.setup.apply.runner import apply_plan
from acme_manager.agent.setup.desired.install import plan_target
from acme_manager.agent.setup.desired.service_change import (
    build_state_with_changed_service,
    find_switchable_web_server,
    get_certificate_identity,
    require_shared_name,
    select_certificate,
)
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.install_session import InstallSession, follow_service_change
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.service_lookup import (
    describe_next_verification,
    find_service,
    get_service_key,
)
from acme_manager.agent.setup.journal.requests import InstallRequest
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.agent.setup.targets.dialogue import CHANGE_MARK, TargetDialogue, describe_setting
from acme_manager.agent.setup.targets.local_existing import derive_local_target
from acme_manager.agent.setup.targets.model import TargetPlan, TargetRequest
from acme_manager.agent.setup.targets.remote.existing import derive_remote_target
from acme_manager.agent.setup.targets.trust import plan_trust_target
from acme_manager.common.cli.goflags import exit_with_usage_error
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import Conflict
from acme_manager.domain.hosts.service_snippets import get_entry_file_stem
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID, require_target
from acme_manager.domain.targets.model import Target, TargetGroup


def change_service(places: AgentInstallation, name: str, flags: ServiceChangeFlags) -> int:
    """Change the answers that the flags give, or ask for each answer. Return the exit code. Raises AcmeManagerError."""
    with lock_setup(places, is_dry_run=flags.dry_run):
        require_finished_changes(places, is_dry_run=flags.dry_run)
        return _change_service(places, name, flags)


def _change_service(places: AgentInstallation, name: str, flags: ServiceChangeFlags) -> int:
    config = places.load_config(pull_only=True)
    service = find_service(config, name, includes_unlisted=True)
    if isinstance(service, TrustExport):
        return _change_trust_export(places, name, service, flags)
    target = derive_local_target(service) if isinstance(service, LocalService) else derive_remote_target(service)
    _reject_foreign_flags(name, target, flags)
    host = HostEnroller.for_enrolled_host(places)
    enrollments = trio.run(host.fetch_installed_enrollments)
    current_identity = get_certificate_identity(service, config)
    identity = select_certificate(flags.certificate or current_identity, enrollments)
    enrollment = enrollments[identity]
    if isinstance(service, LocalService) and not service.export and identity != current_identity:
        return _switch_web_server(host, service, identity, enrollments, flags)
    dialogue = _create_dialogue(target, flags)
    certificate_key = f"{enrollment.owner}/{get_entry_file_stem(enrollment.entry)}"
    request = TargetRequest(
        target=target,
        dialogue=dialogue,
        host=host,
        enrollment=enrollment,
        entry=EnrolledEntry(identity=identity, certificate_key=certificate_key),
        existing_key=get_service_key(service),
        replaces_certificate=identity != current_identity,
        is_install=False,
    )
    return _confirm_and_apply(
        host, name, plan_target(request), dialogue, flags, key=request.existing_key, enrollment=enrollment
    )


def _change_trust_export(places: AgentInstallation, name: str, export: TrustExport, flags: ServiceChangeFlags) -> int:
    if flags.certificate:
        raise Conflict(
            f"{name} has no certificate. For another issuer, run that issuer's install command with --replace"
        )
    target = require_target(export.target)
    _reject_foreign_flags(name, target, flags)
    dialogue = _create_dialogue(target, flags)
    host = HostEnroller.for_enrolled_host(places)
    plan = plan_trust_target(host, dialogue, export.issuer, export.key)
    enrollment = HostEnrollment(owner="", names=(), entry={}, token="", trusted_issuer=export.issuer)
    return _confirm_and_apply(host, name, plan, dialogue, flags, key=export.key, enrollment=enrollment)


def _create_dialogue(target: Target, flags: ServiceChangeFlags) -> TargetDialogue:
    has_answers = flags.yes or flags.certificate or any(flags.answers.values())
    return TargetDialogue(
        target=target, prompter=SettingPrompter(), flag_values=flags.answers, asks_questions=not has_answers
    )


def _confirm_and_apply(
    host: HostEnroller,
    name: str,
    service: TargetPlan,
    dialogue: TargetDialogue,
    flags: ServiceChangeFlags,
    *,
    key: str,
    enrollment: HostEnrollment,
) -> int:
    """Change the service or destination that has `key` so far, and return the exit code."""
    facts = HostFacts(host.places)
    local_key = "" if dialogue.target.group is TargetGroup.REMOTE else key
    plan = plan_host(facts, build_state_with_changed_service(name, enrollment.title, service, local_key=local_key))
    print_plan(plan)
    if flags.dry_run or not confirm(dialogue.prompter, f"Change {name} as described?", assume_yes=flags.yes):
        print(NOTHING_CHANGED if flags.dry_run else PLAN_NOT_APPLIED)
        return 0 if flags.dry_run else 1
    result = apply_plan(facts, plan, print_lines, ServerSession(host))
    follow_service_change(host.places, dialogue.target, enrollment, key, service.key)
    print_port_80_conflict(result)
    assert result.service is not None
    saved_name = dialogue.answers.get("name") or name
    print_lines([*result.service.notes, f"\nThe settings of {saved_name} are saved.", *result.service.lines])
    if result.service.is_complete:
        return 0
    print(describe_next_verification(service.key))
    if any(line.startswith(CHANGE_MARK) for line in service.summary):
        print("To revert this change, run `sudo acme-manager-client setup --undo`.")
    return EXIT_NOT_SERVED


def _reject_foreign_flags(name: str, target: Target, flags: ServiceChangeFlags) -> None:
    own_flags = [question.flag for question in target.questions]
    if target.group is not TargetGroup.TRUST:
        own_flags.insert(0, "certificate")
    for flag, value in flags.answers.items():
        if value and flag not in own_flags:
            exit_with_usage_error(
                f"acme-manager-client service update: --{flag} does not apply to {name}: use --{', --'.join(own_flags)}"
            )


def _switch_web_server(
    host: HostEnroller,
    service: LocalService,
    identity: str,
    enrollments: Mapping[str, HostEnrollment],
    flags: ServiceChangeFlags,
) -> int:
    """Give a web server's sites another certificate, with the install command's transaction."""
    web_server = find_switchable_web_server(service, identity)
    if any(flags.answers.values()):
        raise Conflict("a web server's --certificate can't be combined with other answers: run two commands")
    enrollment = enrollments[identity]
    require_shared_name(enrollments, service.identity, identity)
    print(f"This switches the sites of {service.name} for which {identity} is valid:")
    print(describe_setting("certificate", service.identity, identity))
    request = InstallRequest(
        url=host.url,
        pinned_key=host.tls.tls_pinned_key,
        web_server=web_server,
        replace=True,
        keeps_other_key_type=True,
        enrollment=enrollment,
    )
    setup_flags = SetupFlags(yes=flags.yes, dry_run=flags.dry_run)
    return run_install_command(
        InstallSession(host, request), require_target(DEFAULT_TARGET_ID), SettingPrompter(), setup_flags
    )
