"""Gets the answers to a target's questions from flags, an earlier attempt, the terminal, or the defaults."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from os.path import expanduser
from pathlib import Path
from textwrap import indent

import attrs

from acme_manager.common.cli.prompts import SettingPrompter, parse_flag_value, prompt_until_valid
from acme_manager.common.config.flag_types import Flag
from acme_manager.common.errors import make_flag_error
from acme_manager.common.util.files import read_single_value_file
from acme_manager.domain.hosts.service_snippets import SetupStep
from acme_manager.domain.targets.catalogue import load_targets
from acme_manager.domain.targets.model import Question, Target, TargetGroup, fill_template, list_placeholders

NO_ANSWER = "none"
"""Declines the default of an optional question."""
CHANGE_MARK = "  * "
"""Starts a plan's line for a setting that changes."""


def list_setup_targets() -> Sequence[Target]:
    """Return the targets that the install command can set up."""
    return load_targets(TargetGroup.LOCAL, TargetGroup.REMOTE, TargetGroup.TRUST)


def declare_question_flags() -> Sequence[Flag]:
    """Return one flag for each question in the catalogue. Targets share the flag of questions with the same name."""
    target_ids: dict[str, dict[str, list[str]]] = {}  # by flag, then by description
    for target in list_setup_targets():
        for question in target.questions:
            description = question.prompt.rstrip(".") + (", read from this file" if question.secret else "")
            target_ids.setdefault(question.flag, {}).setdefault(description, []).append(target.id)
    flags = []
    for name, ids_by_description in target_ids.items():
        sentences = (f"For {', '.join(ids)}: {description}." for description, ids in ids_by_description.items())
        flags.append(Flag(name=name, default="", help=" ".join(sentences)))
    return flags


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TargetDialogue:
    """Asks one target's questions, and collects the `answers` by question name.

    `flag_values` and `earlier_values` are keyed by flag. `retry_values` becomes the `earlier_values` of a retry, and
    has the path of a secret's file, never the secret. A retry derives defaults again, because they can depend on a
    corrected answer.

    `current` has the answers of the service or destination that is being changed, by question name. These answers are
    the defaults, and are not validated, because a manually written configuration may use more than the setup offers.
    """

    target: Target
    prompter: SettingPrompter
    flag_values: Mapping[str, str]
    earlier_values: Mapping[str, str] = attrs.field(factory=dict)
    asks_questions: bool = True  # False: even in a terminal, only flags change the defaults
    current: dict[str, str] = attrs.field(factory=dict, init=False)
    answers: dict[str, str] = attrs.field(factory=dict, init=False)
    implied_values: dict[str, str] = attrs.field(factory=dict, init=False)  # by flag, as the port in an address
    retry_values: dict[str, str] = attrs.field(factory=dict, init=False)

    @property
    def known_values(self) -> Mapping[str, str]:
        """The answers so far, and the unvalidated values that later questions will get."""
        flag_values = {flag: value for flag, value in self.flag_values.items() if value}
        return {**self.earlier_values, **flag_values, **self.answers}

    def has_changed(self, *names: str) -> bool:
        """Return True if one of these questions has got an answer other than its current answer."""
        return any(self.answers[name] != self.current.get(name) for name in names if name in self.answers)

    def describe_answers(self) -> Iterator[str]:
        """Yield a line for each current answer, with its new value."""
        for question in self.target.questions:
            old = self.current.get(question.name)
            new = self.answers[question.name]
            if old is not None and (old or new):
                yield describe_setting(question.name, old, new, is_secret=question.secret)

    def ask(self, question: Question, parse: Callable[[str], str] = str, default: str | None = None) -> str:
        """Return the answer as `parse` normalizes it. Raises ConfigInvalid.

        `default` replaces the question's default, which is a template over the previous answers.
        """
        if default is None:
            default = self._find_default(question)
        flag = f"--{question.flag}"
        validate = partial(_validate_answer, question, parse, self.current.get(question.name))
        has_default = bool(default) or question.optional or question.name in self.current
        given = self.flag_values.get(question.flag) or self.implied_values.get(question.flag)
        given = given or self._find_earlier_value(question, default)
        was_answered = has_default and self.earlier_values.get(question.flag) == ""
        if given == NO_ANSWER and question.optional:
            answer = ""
        elif given:
            text = parse_flag_value(flag, _read_secret_file, given) if question.secret else given
            answer = parse_flag_value(flag, validate, text)
        elif self.prompter.is_interactive and self.asks_questions and question.asked and not was_answered:
            prompt = _format_prompt(question, default)
            if question.secret and self.current.get(question.name):
                prompt = f"{question.prompt} (Enter keeps the current value)"
            answer = prompt_until_valid(
                flag, prompt, validate, default if has_default else None, hidden=question.secret
            )
        elif has_default:
            answer = parse_flag_value(flag, validate, default)
        else:
            placeholder = "FILE" if question.secret else "VALUE"
            raise make_flag_error(flag, f"is missing: add {flag}={placeholder} to answer: {_format_prompt(question)}")
        self.answers[question.name] = answer
        if answer == default and not (given and self.current):  # a given value may identify the service
            self.retry_values[question.flag] = ""
        elif not (question.secret and answer):
            self.retry_values[question.flag] = answer or NO_ANSWER
        elif given:
            self.retry_values[question.flag] = str(Path(given).expanduser().resolve())
        return answer

    def _find_default(self, question: Question) -> str:
        """Return the current answer, unless that answer was derived from another answer that has changed."""
        current = self.current.get(question.name)
        sources = list_placeholders(question.default)
        if current is None or (
            self.has_changed(*sources) and current == fill_template(question.default, self.answers | self.current)
        ):
            return fill_template(question.default, self.answers)
        return current

    def _find_earlier_value(self, question: Question, default: str) -> str:
        """Return the earlier attempt's value. A prompt or a default replaces a secret's file that no longer exists."""
        value = self.earlier_values.get(question.flag, "")
        has_replacement = self.prompter.is_interactive or bool(default)
        if question.secret and has_replacement and value != NO_ANSWER and not Path(value).is_file():
            return ""
        return value


def describe_setting(name: str, old: str, new: str, *, is_secret: bool = False) -> str:
    """Return a plan's line with the old and the new value of a setting."""
    old_text = "(not shown)" if is_secret and old else old or NO_ANSWER
    new_text = "(new value, not shown)" if is_secret and new else new or NO_ANSWER
    return f"    {name}: {old_text}" if old == new else f"{CHANGE_MARK}{name}: {old_text} -> {new_text}"


def describe_steps(steps: Iterable[SetupStep], values: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines that the user has to add to a service's configuration."""
    for step in steps:
        yield f"\n{step.where}:"
        yield indent(fill_template(step.text, values), "    ")


def _format_prompt(question: Question, default: str = "") -> str:
    prompt = f"{question.prompt}, such as {question.example}" if question.example else question.prompt
    if not question.optional:
        return prompt
    return f"{prompt} (or '{NO_ANSWER}')" if default and not question.secret else f"{prompt} (optional)"


def _read_secret_file(path: str) -> str:
    """Return the secret in a file. Errors leave out the path, which may be the secret itself by mistake."""
    try:
        secret = read_single_value_file(expanduser(path))  # noqa: PTH111 never raises
    except ValueError as error:
        raise ValueError(f"must name a readable file that contains the secret: {error}") from None
    if not secret:
        raise ValueError("names an empty file: write the secret into that file")
    return secret


def _validate_answer(question: Question, parse: Callable[[str], str], current: str | None, text: str) -> str:
    if text == current:
        return text
    if question.secret:
        return parse(text) if text else ""
    if question.optional and text in {"", NO_ANSWER}:
        return ""
    if not (text.isprintable() and text.strip()):
        raise ValueError("must be one line of text, without control characters")
    return parse(text.strip())
