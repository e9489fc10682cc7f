"""Asks for a destination. The place comes first, so that an existing destination there supplies the other defaults."""

from __future__ import annotations

from collections.abc import Mapping

import attrs
import trio

from acme_manager.agent.config.destination_checks import get_certificate_slots
from acme_manager.agent.config.model import AgentConfig, Destination
from acme_manager.agent.destinations.program import PROGRAMS_NEEDING_LIBRARIES
from acme_manager.agent.setup.targets.model import TargetRequest
from acme_manager.agent.setup.targets.remote.answers import ask_for_variables, ask_open_questions, read_extra_variables
from acme_manager.agent.setup.targets.remote.draft import DestinationDraft, choose_destination_name
from acme_manager.agent.setup.targets.remote.existing import (
    derive_remote_target,
    is_same_place,
    list_delivered_entries,
    read_destination_answers,
    share_slot,
)
from acme_manager.agent.setup.targets.remote.trial import require_prerequisites
from acme_manager.common.cli.prompts import is_secret_variable
from acme_manager.common.errors import Conflict, make_flag_error
from acme_manager.domain.targets.destination_questions import CHECK, NAME, VARIABLES
from acme_manager.domain.targets.model import ACMESH_HOOK_VARIABLE, list_placeholders
from acme_manager.domain.times import parse_prometheus_duration

_SDK_PROGRAM_FOLDER = "opt/acme-manager-sdk/bin"  # the programs' advice for a missing library creates this folder


def ask_for_destination(request: TargetRequest, config: AgentConfig) -> DestinationDraft:
    """Return a new destination, or an existing destination with the changed answers. Raises AcmeManagerError."""
    target = request.target
    dialogue = request.dialogue
    extra_variables = read_extra_variables(dialogue)
    new = Destination(name=target.id, program=target.program, env=_build_program_variables(request))
    existing = _find_named_destination(request, config)
    has_sibling = any(destination.program == target.program for destination in config.destinations.values())
    if not has_sibling:  # fail before any question, unless an existing destination may know where the software is
        trio.run(require_prerequisites, _add_variables(new, extra_variables))
    elif not (existing or dialogue.known_values.get(NAME.flag)):
        existing = _ask_for_place(request, config, _add_variables(new, extra_variables))
    if existing:
        dialogue.current.update(read_destination_answers(existing, target))
    ask_open_questions(dialogue, target.questions)

    changed = {
        name
        for name, template in target.env.items()
        if not existing or dialogue.has_changed(*list_placeholders(template))
    }
    variables = ask_for_variables(dialogue, changed)
    for name in extra_variables.keys() & variables.keys():
        if extra_variables[name] != variables[name]:
            raise make_flag_error(f"--{VARIABLES.flag}", f"sets {name}, which the setup sets itself: remove that line")
    base = existing or new
    kept_variables = {name: value for name, value in base.env.items() if name not in changed}
    check = dialogue.answers[CHECK.name]
    apply_within = base.apply_within
    if target.apply_within and not base.check:
        apply_within = parse_prometheus_duration(target.apply_within)
    destination = attrs.evolve(
        base,
        name=_choose_name(request, config, existing),
        env={**kept_variables, **extra_variables, **variables},
        check=check,
        apply_within=apply_within if check else 0.0,
    )
    if has_sibling:
        trio.run(require_prerequisites, destination)
    secrets = target.secret_variables.intersection([*variables, *extra_variables])
    secrets.update(filter(is_secret_variable, extra_variables))
    return DestinationDraft(
        destination=destination, secret_variables=secrets, apply_within=target.apply_within, existing=existing
    )


def _find_named_destination(request: TargetRequest, config: AgentConfig) -> Destination | None:
    name = request.existing_key or request.dialogue.known_values.get(NAME.flag, "")
    existing = config.destinations.get(name)
    if existing and derive_remote_target(existing).id != request.target.id:
        raise Conflict(
            f"the destination '{name}' has another target than {request.target.id}: choose another --name, or first "
            f"run `acme-manager-client service remove {name}`"
        )
    return existing


def _ask_for_place(request: TargetRequest, config: AgentConfig, new: Destination) -> Destination | None:
    """Ask where the certificate goes, and return the destination that already delivers to that place."""
    target = request.target
    new = _add_variables(new, ask_for_variables(request.dialogue, [*target.slot_variables, *target.scope_variables]))
    if not get_certificate_slots(new):
        new = _add_variables(new, ask_for_variables(request.dialogue, target.env.keys() - target.secret_variables))
    for destination in config.destinations.values():
        identities = [entry.identity for entry in list_delivered_entries(config, destination.name)]
        is_own = request.entry.identity in identities or request.replaces_certificate
        if share_slot(destination, new) or (is_own and is_same_place(destination, new)):
            return destination
    return None


def _choose_name(request: TargetRequest, config: AgentConfig, existing: Destination | None) -> str:
    answers = request.dialogue.answers
    if existing and answers[NAME.name] != existing.name:
        message = f"can't rename {existing.name}, because the server knows the destination by its name: remove the flag"
        raise make_flag_error(f"--{NAME.flag}", message)
    suggestion = f"{request.target.id}-{answers.get('address', request.enrollment.names[0])}"
    return answers[NAME.name] or choose_destination_name(config, suggestion)


def _add_variables(destination: Destination, variables: Mapping[str, str]) -> Destination:
    return attrs.evolve(destination, env={**destination.env, **variables})


def _build_program_variables(request: TargetRequest) -> Mapping[str, str]:
    """Return the variables that depend on no answer."""
    target = request.target
    sdk_folder = request.host.places.path.absolute() / _SDK_PROGRAM_FOLDER
    if target.acmesh_hook:
        return {ACMESH_HOOK_VARIABLE: target.acmesh_hook}
    if target.program in PROGRAMS_NEEDING_LIBRARIES and sdk_folder.is_dir():
        return {"PATH": f"{sdk_folder}:/usr/local/bin:/usr/bin:/bin"}
    return {}
