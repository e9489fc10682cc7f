"""Finds the destination that a setup changes, and reads its answers from the agent's configuration."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from acme_manager.agent.config.destination_checks import find_catalogue_entry, get_certificate_slots
from acme_manager.agent.config.model import AgentConfig, ConfiguredCertificate, Destination
from acme_manager.domain.targets.destination_questions import CHECK, NAME, add_destination_questions
from acme_manager.domain.targets.model import Target, TargetGroup, fill_template, list_placeholders

# A manually written variable may lack the user or the port.
_OPTIONAL_PARTS = {"{user}@": "(?:(.*)@)?", ":{port}": r"(?::(\d+))?/?"}


def derive_remote_target(destination: Destination) -> Target:
    """Return a destination's target. A program that the catalogue lacks has only the shared questions."""
    program = destination.program
    own_program = Target(id="destination", group=TargetGroup.REMOTE, name=program, program=program)
    return find_catalogue_entry(destination) or add_destination_questions(own_program)


def list_delivered_entries(config: AgentConfig, name: str) -> Sequence[ConfiguredCertificate]:
    """Return the entries of the certificates that a destination gets."""
    return [entry for entry in config.certificates if name in entry.destinations]


def read_destination_answers(destination: Destination, target: Target) -> Mapping[str, str]:
    """Return the answers that lead to a destination's settings. A secret's answer may be a `file:` reference."""
    answers = {NAME.name: destination.name, CHECK.name: destination.check}
    for variable, template in target.env.items():
        for name, value in _match_template(template, destination.env.get(variable, "")).items():
            answers[name] = answers.get(name) or value
    if "SSH_HOST" in target.env and ":" in answers["address"]:  # ssh takes an IPv6 address without brackets
        answers["address"] = f"[{answers['address']}]"
    return answers


def share_slot(first: Destination, second: Destination) -> bool:
    """Return True if two destinations would overwrite each other's certificate."""
    return not set(get_certificate_slots(first).values()).isdisjoint(get_certificate_slots(second).values())


def is_same_place(existing: Destination, new: Destination) -> bool:
    """Return True if two destinations share a slot, or differ in none of the catalogue's variables except secrets."""
    target = find_catalogue_entry(new)
    if target is None or target != find_catalogue_entry(existing):
        return False
    public_variables = target.env.keys() - target.secret_variables
    return share_slot(existing, new) or all(existing.env.get(name) == new.env.get(name) for name in public_variables)


def fill_answers(template: str, answers: Mapping[str, str]) -> str:
    """Fill a variable's template, and leave out an empty user or port with its separator."""
    for part in _OPTIONAL_PARTS:
        if not any(map(answers.get, list_placeholders(part))):
            template = template.replace(part, "")
    return fill_template(template, answers)


def _match_template(template: str, text: str) -> Mapping[str, str]:
    """Return the value of each placeholder in a text. The values are empty if the text has another form."""
    names = list_placeholders(template)
    pattern = re.escape(template)
    for part, part_pattern in _OPTIONAL_PARTS.items():
        pattern = pattern.replace(re.escape(part), part_pattern)
    for name in names:
        pattern = pattern.replace(re.escape(f"{{{name}}}"), "(.*?)")
    match = re.fullmatch(pattern, text, re.DOTALL)
    return dict(zip(names, match.groups(""), strict=True)) if match else dict.fromkeys(names, "")
