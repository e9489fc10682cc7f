"""Validates the answers about another system, and turns them into the variables of a destination program."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv6Address
from pathlib import Path
from urllib.parse import urlsplit

from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.targets.remote.existing import fill_answers
from acme_manager.common.cli.prompts import parse_flag_value
from acme_manager.common.config.dotenv import read_dotenv
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.target import parse_probe_target
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.targets.destination_questions import CHECK, NAME, VARIABLES
from acme_manager.domain.targets.model import Question, list_placeholders

_HOST_PATTERN = re.compile(r"\w[\w.-]*", re.ASCII)
_MAX_PORT = 65535


def read_extra_variables(dialogue: TargetDialogue) -> Mapping[str, str]:
    """Return the variables in the file that `--variables` names. Raises ConfigInvalid."""
    file = dialogue.ask(VARIABLES, _parse_local_file)
    if not file:
        return {}
    return parse_flag_value(f"--{VARIABLES.flag}", lambda path: read_dotenv(Path(path), literal=True), file)


def ask_for_variables(dialogue: TargetDialogue, names: Collection[str]) -> Mapping[str, str]:
    """Ask the open questions behind these variables, and return the variables that are not empty.

    Raises ConfigInvalid.
    """
    templates = {name: template for name, template in dialogue.target.env.items() if name in names}
    needed = {placeholder for template in templates.values() for placeholder in list_placeholders(template)}
    ask_open_questions(dialogue, [question for question in dialogue.target.questions if question.name in needed])
    variables = {name: fill_answers(template, dialogue.answers) for name, template in templates.items()}
    if "SSH_HOST" in variables:  # ssh takes an IPv6 address without brackets
        variables["SSH_HOST"] = variables["SSH_HOST"].replace("[", "").removesuffix("]")
    return {name: value for name, value in variables.items() if value}


def ask_open_questions(dialogue: TargetDialogue, questions: Iterable[Question]) -> None:
    """Ask the questions that have no answer yet. Raises ConfigInvalid."""
    for question in questions:
        if question.name not in dialogue.answers:
            dialogue.ask(question, _parse_local_file if question.local_file else _PARSERS.get(question.name, str))


def _parse_address(text: str) -> str:
    """Return a host as URLs spell it, with an IPv6 address in brackets."""
    with suppress(ValueError):
        return f"[{IPv6Address(text.strip('[]'))}]"
    if not _HOST_PATTERN.fullmatch(text):
        raise ValueError("must be a host name or an IP address, without https://, a user or a port")
    return text.lower()


def _parse_port(text: str) -> str:
    if not (text.isdecimal() and 0 < int(text) <= _MAX_PORT):
        raise ValueError(f"must be a number from 1 to {_MAX_PORT}")
    return str(int(text))


def _parse_url(text: str) -> str:
    url = urlsplit(text)
    if url.scheme not in {"http", "https"} or not url.hostname or url.port == 0 or "@" in url.netloc:
        raise ValueError("must be a URL without a login, such as https://HOST:PORT")
    return text.rstrip("/")


def _parse_check(text: str) -> str:
    try:
        parse_probe_target(text)
    except InvalidRequest as error:
        raise ValueError(str(error)) from None
    return text


def _parse_name(text: str) -> str:
    try:
        validate_host_name(text)
    except InvalidRequest:
        raise ValueError("must be like a host name, with letters, digits, '.' and '-'") from None
    return text


def _parse_local_file(text: str) -> str:
    path = Path(text).absolute()
    if not path.is_file():
        raise ValueError("must be the full path of a file on this host")
    return str(path)


_PARSERS: Mapping[str, Callable[[str], str]] = {  # by the name of the question
    "address": _parse_address,
    "port": _parse_port,
    "url": _parse_url,
    CHECK.name: _parse_check,
    NAME.name: _parse_name,
}
