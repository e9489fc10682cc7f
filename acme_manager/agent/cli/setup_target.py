"""Plans the install command with `--target`, for a local service or a destination of the catalogue."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.cli.setup_install import InstallPlan
from acme_manager.agent.cli.setup_session import (
    RETRY_COMMAND,
    SetupSession,
)
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.enroller import UnfinishedSetup
from acme_manager.agent.setup.service_lookup import describe_unused_certificates
from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.targets.local import LocalTargetPlan, plan_local_target
from acme_manager.agent.setup.targets.model import TargetPlan, TargetRequest, TargetResult
from acme_manager.agent.setup.targets.remote.plan import plan_destination
from acme_manager.agent.setup.targets.trust import plan_trust_target
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import Conflict
from acme_manager.domain.targets.model import Target, TargetGroup

_PLANNERS: Mapping[TargetGroup, Callable[[TargetRequest], TargetPlan]] = {
    TargetGroup.LOCAL: plan_local_target,
    TargetGroup.REMOTE: plan_destination,
}


def plan_target_install(session: SetupSession, target: Target, prompter: SettingPrompter) -> InstallPlan:
    """Ask the target's questions, and plan its changes. Raises AcmeManagerError."""
    host = session.host
    enrollment = session.setup.enrollment
    dialogue = TargetDialogue(
        target=target, prompter=prompter, flag_values=session.flags.answers, earlier_values=session.setup.answers
    )
    if target.group is TargetGroup.TRUST:
        return _plan_trust_install(session, dialogue)
    entry = host.choose_entry(enrollment)
    request = TargetRequest(
        target=target,
        dialogue=dialogue,
        host=host,
        enrollment=enrollment,
        entry=entry,
        existing_key=session.setup.service_key,
        replaces_certificate=session.setup.replace,
    )
    plan = plan_target(request)
    return InstallPlan(
        entry=entry,
        summary=["", *plan.summary],
        question=f"Install the certificate for {enrollment.names[0]} as described?",
        config=host.places.render_config_with_certificates([{"install": entry.identity}], {}),
        setup=replace(session.setup, target=target.id, answers=dialogue.retry_values),
        begin=partial(_apply_plan, plan, host.places),
        own_files=plan.own_files,
        switches_local_service=isinstance(plan, LocalTargetPlan) and bool(plan.settings.check),
    )


def _plan_trust_install(session: SetupSession, dialogue: TargetDialogue) -> InstallPlan:
    setup = session.setup
    issuer = setup.enrollment.trusted_issuer
    plan = plan_trust_target(session.host, dialogue, issuer, setup.service_key, replaces_issuer=setup.replace)
    return InstallPlan(
        entry=None,
        summary=["", *plan.summary],
        question=f"Install the roots and CRLs of {issuer} as described?",
        config="",
        setup=replace(setup, target=dialogue.target.id, answers=dialogue.retry_values),
        begin=partial(_apply_plan, plan, session.host.places),
        own_files=plan.own_files,
    )


def plan_target(request: TargetRequest) -> TargetPlan:
    """Ask the questions for a new or existing service or destination, and plan the changes. Raises AcmeManagerError."""
    if request.is_install or request.replaces_certificate:
        _require_supported_key_type(request.target, request.enrollment.key_type)
    return _PLANNERS[request.target.group](request)


def apply_target_plan(plan: TargetPlan, places: AgentInstallation, interruption: Interruption) -> TargetResult:
    """Apply a plan. After an error, the agent's files are restored. Raises AcmeManagerError and OSError."""
    interruption.check()
    before = places.load_config(pull_only=True)
    with _restoring_on_error([places.config, *plan.own_files]):
        result = plan.apply(interruption)
    advice = describe_unused_certificates(before, places.load_config(pull_only=True))
    return attrs.evolve(result, lines=[*result.lines, *advice])


@contextmanager
def _apply_plan(plan: TargetPlan, places: AgentInstallation, interruption: Interruption) -> Iterator[TargetResult]:
    result = apply_target_plan(plan, places, interruption)
    replace(UnfinishedSetup.load(places), service_key=plan.key).save(places)
    if not result.is_complete:
        advice = f"To finish the setup, run `{RETRY_COMMAND}`. To change an answer, add its flag."
        result = attrs.evolve(result, lines=[*result.lines, advice])
    yield result


def _require_supported_key_type(target: Target, key_type: str) -> None:
    if key_type and not target.accepts_key_type(key_type):
        raise Conflict(
            f"{target.name} does not support this certificate's {key_type} key, so nothing was changed. Change the "
            f"certificate's key type to {target.key_types[0]}, and run the command again"
        )


@contextmanager
def _restoring_on_error(paths: Sequence[Path]) -> Iterator[None]:
    contents = {path: path.read_bytes() for path in paths if path.exists()}
    try:
        yield
    except BaseException:
        for path in paths:
            if path in contents:
                write_config_file_atomically(path, contents[path])
            else:
                path.unlink(missing_ok=True)
        raise
