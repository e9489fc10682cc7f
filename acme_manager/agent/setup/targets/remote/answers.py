"""Validates the answers about another system, and turns them into the variables of a destination program."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from ipaddress import IPv6Address
from os.path import expanduser
from pathlib import Path
from urllib.parse import urlsplit

from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.targets.remote.existing import fill_answers
from acme_manager.common.cli.prompts import parse_flag_value
from acme_manager.common.config.dotenv import read_dotenv
from acme_manager.common.config.readers import parse_port, read_http_url
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.target import parse_probe_target
from acme_manager.common.util.files import read_single_value_file
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.targets.destination_questions import CHECK, NAME, VARIABLES
from acme_manager.domain.targets.model import Question, list_placeholders

_ADDRESS_PATTERN = re.compile(
    r"(?:(?P<scheme>\w+)://)?(?:(?P<user>[^:/]+)@)?"
    r"(?:(?P<name>\w[\w.-]*)|(?P<ipv6>\[[^]]+\]|(?:[0-9A-Fa-f]*:){2,}[\w.%-]*))"
    r"(?::(?P<port>[0-9]+))?(?:/(?:#.*)?)?",
    re.ASCII,
)
_HTTPS_PORT = 443
_PROXMOX_HOOKS = ("proxmoxve", "proxmoxbs")
_UNUSABLE_SSH_KEY_STARTS = ("ssh-", "ecdsa-", "sk-", "---- BEGIN SSH2 PUBLIC", "PuTTY-")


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
    parsers: dict[str, Callable[[str], str]] = {**_PARSERS, "address": partial(_parse_address, dialogue)}
    if dialogue.target.acmesh_hook in _PROXMOX_HOOKS:
        parsers["user"] = partial(_parse_proxmox_user, dialogue)
        parsers["token-name"] = partial(_parse_proxmox_token_name, dialogue)
        parsers["api-token"] = _parse_proxmox_secret
    for question in questions:
        if question.name not in dialogue.answers:
            default_parser: Callable[[str], str] = _parse_local_file if question.local_file else str
            dialogue.ask(question, parsers.get(question.name, default_parser))


def _parse_address(dialogue: TargetDialogue, text: str) -> str:
    """Return a host as URLs spell it, with an IPv6 address in brackets. A user and a port answer their questions."""
    match = _ADDRESS_PATTERN.fullmatch(text)
    if not match:
        raise ValueError("must be a host name or an IP address, as [USER@]HOST[:PORT] or a URL without a path")
    login_url = urlsplit(fill_answers(dialogue.target.login_url, {"address": "host"}))
    if match["scheme"] and match["scheme"].lower() != login_url.scheme:
        raise ValueError(f"must start with {login_url.scheme}://, which this target uses, or with the host name")
    host = f"[{IPv6Address(match['ipv6'].strip('[]'))}]" if match["ipv6"] else match["name"].lower()
    implied = {name: match[name] for name in ("user", "port") if match[name]}
    question_names = {question.name for question in dialogue.target.questions}
    if "port" in implied:
        port = parse_port(implied["port"])
        if "port" not in question_names and port == (login_url.port or _HTTPS_PORT):
            del implied["port"]
    for name, value in implied.items():
        if name not in question_names:
            raise ValueError(f"has a {name} that this target can't use: remove the {name}")
        if (dialogue.flag_values.get(name) or value) != value:
            raise ValueError(f"has another {name} than --{name}: remove one of the two")
    dialogue.implied_values.update(implied)
    return host


def _parse_proxmox_user(dialogue: TargetDialogue, text: str) -> str:
    """Return a user without the realm, which acme.sh appends."""
    user = text.removesuffix("@pam")
    if "!" in user or user.endswith(("@pve", "@pbs")):
        variable = f"DEPLOY_{dialogue.target.acmesh_hook.upper()}_USER_REALM"
        raise ValueError(f"must be only the user's name. For a realm other than pam, set {variable} with --variables")
    return user


def _parse_proxmox_token_name(dialogue: TargetDialogue, text: str) -> str:
    """Return a token's name, also from the full ID that Proxmox shows."""
    name = text.removeprefix(f"{dialogue.answers['user']}@pam!")
    if "!" in name or "=" in name:
        raise ValueError("must be only the NAME in USER@REALM!NAME. Give the token's user with --user")
    return name


def _parse_proxmox_secret(text: str) -> str:
    if "!" in text:
        raise ValueError("must be only the token's secret, without USER@REALM!NAME")
    return text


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
    path = Path(expanduser(text)).absolute()  # noqa: PTH111 never raises
    if not path.is_file():
        raise ValueError("must be the full path of a file on this host")
    return str(path)


def _parse_ssh_key_file(text: str) -> str:
    path = _parse_local_file(text)
    key = read_single_value_file(path)
    if not key:
        raise ValueError("is an empty file: give the file with the private key")
    if key.startswith(_UNUSABLE_SSH_KEY_STARTS):
        raise ValueError("is a public key or a PuTTY key: give the private key in OpenSSH's format, without .pub")
    return path


_PARSERS: Mapping[str, Callable[[str], str]] = {  # by the name of the question
    "port": lambda text: str(parse_port(text)),
    "url": read_http_url,
    "ssh-key": _parse_ssh_key_file,
    "pfx-path": lambda text: text.strip('"'),  # Windows copies a path with quotes
    CHECK.name: _parse_check,
    NAME.name: _parse_name,
}
