"""Advice as data: steps, which the web UI, the CLI and the manual each present in their own way."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from functools import lru_cache
from typing import Literal

import msgspec
from msgspec.structs import replace

_PLACEHOLDER = re.compile(r"(?<![^\s=:])[A-Z_]{2,}(?![^\s=:])")


class AdviceStep(msgspec.Struct, frozen=True, omit_defaults=True):
    """A step of a fix. A step with neither `action` nor `command` consists of complete sentences.

    - `text`: what to do, and under which condition. Has no final period if `action` or `command` follows.
    - `action`: the end of the sentence, which says where to take the step, such as "on the Hosts page".
    - `command`: takes the step in a terminal. Words in capitals are placeholders.
    - `edits`: the kind of object that the step changes, if a file can define such objects.
    """

    text: str
    action: str = ""
    command: str = ""
    edits: Literal["issuer", "dns_credentials"] | None = None


Steps = tuple[AdviceStep, ...]


def build_text_steps(text: str) -> Steps:
    """Return advice that has no action and no command. An empty text has no steps."""
    return (AdviceStep(text),) if text else ()


def fill_argument(steps: Steps, placeholder: str, value: str) -> Steps:
    """Return the steps with a value in place of a placeholder in their commands."""
    return tuple(replace(step, command=step.command.replace(placeholder, value)) for step in steps)


def fill_arguments(steps: Steps, arguments: Mapping[str, str]) -> Steps:
    """Return the steps with quoted values in place of those placeholders in their commands that have a value."""

    def fill(placeholder: re.Match[str]) -> str:
        value = arguments.get(placeholder[0])
        return shlex.quote(value) if value else placeholder[0]

    return tuple(replace(step, command=_PLACEHOLDER.sub(fill, step.command)) for step in steps)


@lru_cache(maxsize=512)  # thousands of certificates can share one text
def format_advice(steps: Steps) -> str:
    """Return the steps as a paragraph for the web UI, notifications and logs."""
    return " ".join(map(_format_step, steps))


def add_commands(text: str, steps: Steps) -> str:
    """Return a text that quotes the steps, with each command after its action, for a reader outside the web UI."""
    for step in steps:
        if step.action and step.command:
            text = text.replace(_format_step(step), f"{step.text} {step.action}, or with `{step.command}`.")
    return text


def _format_step(step: AdviceStep) -> str:
    if step.action:
        return f"{step.text} {step.action}."
    return f"{step.text}: `{step.command}`." if step.command else step.text
