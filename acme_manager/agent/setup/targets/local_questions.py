"""Validates the answers for a target on this host, and turns the answers into a service's settings."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import attrs

from acme_manager.agent.config.model import (
    CertificateExport,
    CertificateFileFormat,
    parse_check_addresses,
    parse_service_name,
)
from acme_manager.agent.config.services import LocalService, ServiceSettings, derive_service_name
from acme_manager.agent.config_file.refusals import is_misread_password
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.agent.hooks.command import HookCommand
from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.targets.local_existing import (
    PASSWORD_QUESTION,
    find_existing_service,
    get_unit_or_container,
    has_default_hook,
    read_service_answers,
)
from acme_manager.agent.setup.targets.local_owners import find_container_user, find_unit_user, read_key_owner
from acme_manager.agent.setup.targets.model import TargetRequest
from acme_manager.common.installation.host_commands import find_executable
from acme_manager.domain.targets.model import Question, fill_template, list_placeholders

_DEFAULT_HOOK_ANSWER = "default"
CONTAINER_ENGINES = ("docker", "podman")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]*")
_FOLDER = re.compile(r"(/[\w.@+-]+)+")  # needs no quotes in any service's configuration


def ask_for_service(
    request: TargetRequest, services: Sequence[LocalService]
) -> tuple[LocalService | None, ServiceSettings]:
    """Ask the target's questions. Return the existing service, if any, and the new settings. Raises ConfigInvalid."""
    dialogue = request.dialogue
    existing = None
    for question in request.target.questions:
        existing = existing or find_existing_service(request, services)
        if existing:
            dialogue.current.update(read_service_answers(existing, request.target))
        ask_local_question(dialogue, question, _find_default(question, request, existing))
    return existing, _build_settings(dialogue, existing)


def ask_local_question(dialogue: TargetDialogue, question: Question, default: str | None) -> None:
    """Ask a question about a service on this host, and validate the answer. Raises ConfigInvalid."""
    parsers = dict(_PARSERS)
    parsers["reload-command"] = partial(_parse_reload_command, dialogue)
    dialogue.ask(question, parsers.get(question.name, _parse_name), default)


def _build_settings(dialogue: TargetDialogue, existing: LocalService | None) -> ServiceSettings:
    answers = dialogue.current | dialogue.answers
    settings = existing.settings if existing else CertificateExport(folder=Path(answers["folder"]))
    if isinstance(settings, CertificateExport):
        settings = attrs.evolve(settings, folder=Path(answers["folder"]))
    ownership = FileOwnership.parse(answers.get("owner", ""))
    settings = attrs.evolve(
        settings,
        formats=tuple(dict.fromkeys([*settings.formats, *map(CertificateFileFormat, dialogue.target.formats)])),
        format_password=answers.get(PASSWORD_QUESTION, ""),
        owner=ownership.owner,
        group=ownership.group,
        post_cmd_run=answers["reload-command"],
        check=answers["check"],
    )
    name = answers.get("name", "")  # stays, although the folder or the hook from which it was derived may change
    if dialogue.has_changed("service", "container") and not dialogue.has_changed("name"):
        name = get_unit_or_container(answers)
    if name != (settings.service or derive_service_name(settings)):
        with suppress(ValueError):  # a derived name can have characters that `service` does not allow
            return attrs.evolve(settings, service=parse_service_name(name))
    return settings


def _find_default(question: Question, request: TargetRequest, existing: LocalService | None) -> str | None:
    """Return a default that depends on the target or on this host; None for the dialogue's default."""
    dialogue = request.dialogue
    match question.name:
        case "engine" if "engine" not in dialogue.current:
            return next(filter(find_executable, CONTAINER_ENGINES), None)
        case "folder" if existing:  # the service may use the folder already
            return existing.key
        case "owner" if not dialogue.known_values.get("owner"):
            return dialogue.current.get("owner") or _propose_owner(request, existing)
        case "reload-command" if existing is None or has_default_hook(existing, request.target):
            if request.is_install or dialogue.has_changed(*list_placeholders(request.target.hook)):
                return build_default_hook(dialogue)
        case "check" if existing is None:
            return fill_template(request.target.check, dialogue.answers)
    return None


def _propose_owner(request: TargetRequest, existing: LocalService | None) -> str:
    """Return an owner for a service without a configured owner. Whoever can read the existing key keeps that right."""
    dialogue = request.dialogue
    answers = dialogue.answers
    if existing and existing.export:
        key_owner = read_key_owner(existing.export)
        if key_owner:
            return key_owner if dialogue.has_changed("folder") else ""
    if not (request.is_install or dialogue.has_changed("service", "container")):
        return ""
    if "container" in answers:
        return find_container_user(answers["engine"], answers["container"])
    return find_unit_user(answers["service"]) if "service" in answers else ""


def build_default_hook(dialogue: TargetDialogue) -> str:
    """Return the target's hook for the answers so far."""
    return fill_template(dialogue.target.hook, {name: shlex.quote(text) for name, text in dialogue.answers.items()})


def _parse_name(text: str) -> str:
    if not _NAME.fullmatch(text):
        raise ValueError("must start with a letter or digit, and contain only letters, digits and the characters _.@-")
    return text


def _parse_engine(text: str) -> str:
    if text not in CONTAINER_ENGINES:
        raise ValueError(f"must be {' or '.join(CONTAINER_ENGINES)}")
    return text


def _parse_folder(text: str) -> str:
    folder = os.path.normpath(text)
    if not _FOLDER.fullmatch(folder):
        raise ValueError("must be an absolute path with only letters, digits and the characters /_.@+-")
    return folder


def _parse_owner(text: str) -> str:
    try:
        FileOwnership.parse(text).resolve_uid_and_gid()
    except LookupError:
        raise ValueError(f"'{text}' is unknown on this host: enter USER or USER:GROUP, as names or IDs") from None
    return text


def _parse_password(text: str) -> str:
    if not (text.isascii() and text.isprintable()):
        raise ValueError("must be one line of ASCII characters, because Java can't open the keystore otherwise")
    if is_misread_password(text):
        raise ValueError("is a placeholder, which the agent would refuse: enter the password itself")
    return text


def _parse_reload_command(dialogue: TargetDialogue, text: str) -> str:
    """Return a hook that does what the text does in a shell, whatever the agent's `cmd_shell` setting is."""
    if text == _DEFAULT_HOOK_ANSWER:
        text = build_default_hook(dialogue)
        if not text:
            raise ValueError("has no default for this service: enter the command")
    shlex.split(text)  # rejects an unclosed quote
    command = HookCommand(text=text, timeout=0)
    if command.first_typographic_character:
        raise ValueError(f"contains the typographic character {command.first_typographic_character}: type it again")
    if command.first_shell_syntax:
        return shlex.join(["sh", "-c", text])
    if "/" in command.arguments[0] and not command.arguments[0].startswith("/"):
        raise ValueError("must name its program with an absolute path, because the agent runs in another folder")
    problem = command.explain_why_unrunnable()
    if problem:
        raise ValueError(problem)
    return text


_PARSERS: Mapping[str, Callable[[str], str]] = {
    "engine": _parse_engine,
    "folder": _parse_folder,
    "owner": _parse_owner,
    PASSWORD_QUESTION: _parse_password,
    "name": parse_service_name,
    "check": parse_check_addresses,
}
