"""Finds the service on this host that a setup changes, and reads its answers from the agent's configuration."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from acme_manager.agent.config.model import CertificateFileFormat
from acme_manager.agent.config.services import LocalService, derive_service_name
from acme_manager.agent.setup.targets.model import TargetRequest
from acme_manager.domain.targets.catalogue import load_targets, require_target
from acme_manager.domain.targets.model import Question, Target, TargetGroup
from acme_manager.domain.targets.restart_hooks import read_hook_answers

PASSWORD_QUESTION = "keystore-password"  # noqa: S105 a name
_NAME_QUESTION = Question(name="name", prompt="Name of the service", asked=False)
_KEYSTORE_FORMATS = frozenset({CertificateFileFormat.PKCS12, CertificateFileFormat.JKS})


def find_existing_service(request: TargetRequest, services: Sequence[LocalService]) -> LocalService | None:
    """Return the service that the request names, or that the flags and the answers so far describe."""
    by_key = {service.key: service for service in services}
    if request.existing_key in by_key:
        return by_key[request.existing_key]
    values = request.dialogue.known_values
    exports = [service for service in services if service.export]
    for service in exports:
        if service.key == os.path.normpath(values.get("folder", "")):
            return service
    name = get_unit_or_container(values)
    for service in exports:
        names = {get_unit_or_container(read_hook_answers(request.target.id, service.hook)), get_short_name(service)}
        is_same = name in names if name else bool(service.hook) and service.hook == request.target.hook
        if is_same and (service.identity == request.entry.identity or request.replaces_certificate):
            return service
    return None


def get_unit_or_container(answers: Mapping[str, str]) -> str:
    """Return the name of the systemd service or container in some answers; empty if there is none."""
    return answers.get("service") or answers.get("container", "")


def get_short_name(service: LocalService) -> str:
    """Return a service's name without the suffix that makes the name unique on this host."""
    return service.settings.service or derive_service_name(service.settings)


def read_service_answers(service: LocalService, target: Target) -> Mapping[str, str]:
    """Return the answers that lead to a service's current settings, by question name."""
    settings = service.settings
    answers = {
        "name": get_short_name(service),
        "owner": f"{settings.owner}:{settings.group}".removesuffix(":"),
        "reload-command": service.hook,
        "check": settings.check,
        **read_hook_answers(target.id, service.hook),
    }
    if service.export:
        answers["folder"] = service.key
    if settings.format_password or _KEYSTORE_FORMATS.intersection(settings.formats):
        answers[PASSWORD_QUESTION] = settings.format_password
    return answers


def has_default_hook(service: LocalService, target: Target) -> bool:
    """Return True if a service has the hook that the install command writes, or once wrote, for a target."""
    return bool(read_hook_answers(target.id, service.hook) or (service.hook and service.hook == target.hook))


def derive_local_target(service: LocalService) -> Target:
    """Return a target that asks for all of a service's settings. The hook tells which target has set the service up."""
    targets = load_targets(TargetGroup.LOCAL)
    target = next((target for target in targets if has_default_hook(service, target)), require_target("files"))
    answers = read_service_answers(service, target)
    questions: dict[str, Question] = {}
    for source in (target, *targets):
        for question in source.questions:
            if question.name in answers:
                questions.setdefault(question.name, question)
    steps_apply = service.export and set(target.formats) <= set(service.settings.formats)
    steps = target.steps if steps_apply else ()
    return replace(target, questions=(*questions.values(), _NAME_QUESTION), formats=(), steps=steps)
