"""Validates the answers for a target on this host, and turns the answers into an export."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.config.model import CertificateExport, CertificateFileFormat, parse_check_addresses
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.agent.hooks.command import HookCommand
from acme_manager.agent.setup.agent_service import read_unit_properties
from acme_manager.agent.setup.targets.model import TargetRequest
from acme_manager.common.installation.host_commands import HostCommandFailed, find_executable
from acme_manager.domain.targets.model import Question, fill_template

PASSWORD_QUESTION = "keystore-password"  # noqa: S105 a name
_ENGINES = ("docker", "podman")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]*")
_FOLDER = re.compile(r"(/[\w.@+-]+)+")  # needs no quotes in any service's configuration


def ask_for_export(request: TargetRequest, existing: Mapping[Path, CertificateExport]) -> CertificateExport:
    """Ask the target's questions. `existing` has the certificate's exports by folder. Raises ConfigInvalid."""
    dialogue = request.dialogue
    for question in request.target.questions:
        dialogue.ask(question, _PARSERS.get(question.name, _parse_name), _find_default(question, request, existing))
    answers = dialogue.answers
    owner, _, group = answers.get("owner", "").partition(":")
    return CertificateExport(
        folder=Path(answers["folder"]),
        formats=tuple(map(CertificateFileFormat, request.target.formats)),
        format_password=answers.get(PASSWORD_QUESTION, ""),
        owner=owner,
        group=group,
        post_cmd_run=answers["reload-command"],
        check=answers["check"],
    )


def _find_default(question: Question, request: TargetRequest, existing: Mapping[Path, CertificateExport]) -> str | None:
    """Return a default that depends on the target or on this host; None for the question's own default."""
    answers = request.dialogue.answers
    match question.name:
        case "engine":
            return next(filter(find_executable, _ENGINES), None)
        case "owner" if "service" in answers:
            return _find_service_user(answers["service"])
        case "reload-command":
            return fill_template(request.target.hook, {name: shlex.quote(text) for name, text in answers.items()})
        case "check":
            return fill_template(request.target.check, answers)
    if question.name == PASSWORD_QUESTION and Path(answers["folder"]) in existing:
        return existing[Path(answers["folder"])].format_password or None
    return None


def _find_service_user(service: str) -> str | None:
    """Return the user of a systemd service; None, with a printed notice, if systemd does not know the service."""
    with suppress(HostCommandFailed):
        properties = read_unit_properties(service, "LoadState", "User")
        if properties.get("LoadState") == "loaded":
            return properties.get("User") or "root"
        notice = f"systemd can't load the service '{service}'. Check the name, or give an owner and a reload command."
        print(notice, flush=True)  # noqa: T201 part of the dialogue
    return None


def _parse_name(text: str) -> str:
    if not _NAME.fullmatch(text):
        raise ValueError("must start with a letter or digit, and contain only letters, digits and the characters _.@-")
    return text


def _parse_engine(text: str) -> str:
    if text not in _ENGINES:
        raise ValueError(f"must be {' or '.join(_ENGINES)}")
    return text


def _parse_folder(text: str) -> str:
    folder = os.path.normpath(text)
    if not _FOLDER.fullmatch(folder):
        raise ValueError("must be an absolute path with only letters, digits and the characters /_.@+-")
    return folder


def _parse_owner(text: str) -> str:
    owner, _, group = text.partition(":")
    try:
        FileOwnership(owner=owner, group=group).resolve_uid_and_gid()
    except LookupError:
        raise ValueError(f"'{text}' is unknown on this host: enter USER or USER:GROUP, as names or IDs") from None
    return text


def _parse_password(text: str) -> str:
    if not (text.isascii() and text.isprintable()):
        raise ValueError("must be one line of ASCII characters, because Java can't open the keystore otherwise")
    return text


def _parse_reload_command(text: str) -> str:
    """Return a hook that does what the text does in a shell, whatever the agent's `cmd_shell` setting is."""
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
    "reload-command": _parse_reload_command,
    "check": parse_check_addresses,
}
