"""Gets the answers to a target's questions from flags, an earlier attempt, the terminal or the defaults."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import attrs

from acme_manager.common.cli.prompts import SettingPrompter, parse_flag_value, prompt_until_valid
from acme_manager.common.config.flag_types import Flag
from acme_manager.common.errors import make_flag_error
from acme_manager.common.util.files import read_single_value_file
from acme_manager.domain.targets.catalogue import load_targets
from acme_manager.domain.targets.model import Question, Target, TargetGroup, fill_template

NO_ANSWER = "none"
"""Declines the default of an optional question."""


def list_setup_targets() -> Sequence[Target]:
    """Return the targets that the install command can set up."""
    return load_targets(TargetGroup.LOCAL, TargetGroup.REMOTE)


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
    """

    target: Target
    prompter: SettingPrompter
    flag_values: Mapping[str, str]
    earlier_values: Mapping[str, str] = attrs.field(factory=dict)
    answers: dict[str, str] = attrs.field(factory=dict, init=False)
    retry_values: dict[str, str] = attrs.field(factory=dict, init=False)

    def ask(self, question: Question, parse: Callable[[str], str] = str, default: str | None = None) -> str:
        """Return the answer as `parse` normalizes it. Raises ConfigInvalid.

        `default` replaces the question's default, which is a template over the previous answers.
        """
        if default is None:
            default = fill_template(question.default, self.answers)
        flag = f"-{question.flag}"
        validate = partial(_validate_answer, question, parse)
        has_default = bool(default) or question.optional
        given = self.flag_values.get(question.flag) or self._find_earlier_value(question, default)
        was_answered = has_default and self.earlier_values.get(question.flag) == ""
        if given:
            text = parse_flag_value(flag, _read_secret_file, given) if question.secret else given
            answer = parse_flag_value(flag, validate, text)
        elif self.prompter.is_interactive and question.asked and not was_answered:
            prompt = _format_prompt(question, default)
            answer = prompt_until_valid(
                flag, prompt, validate, default if has_default else None, hidden=question.secret
            )
        elif has_default:
            answer = parse_flag_value(flag, validate, default)
        else:
            placeholder = "FILE" if question.secret else "VALUE"
            raise make_flag_error(flag, f"is missing: add {flag}={placeholder} to answer: {_format_prompt(question)}")
        self.answers[question.name] = answer
        if answer == default:
            self.retry_values[question.flag] = ""
        elif not question.secret:
            self.retry_values[question.flag] = answer or NO_ANSWER
        elif given:
            self.retry_values[question.flag] = str(Path(given).resolve())
        return answer

    def _find_earlier_value(self, question: Question, default: str) -> str:
        """Return the earlier attempt's value. A prompt or a default replaces a secret's file that no longer exists."""
        value = self.earlier_values.get(question.flag, "")
        has_replacement = self.prompter.is_interactive or bool(default)
        if question.secret and has_replacement and not Path(value).is_file():
            return ""
        return value


def _format_prompt(question: Question, default: str = "") -> str:
    prompt = f"{question.prompt}, such as {question.example}" if question.example else question.prompt
    if not question.optional:
        return prompt
    return f"{prompt} (or '{NO_ANSWER}')" if default and not question.secret else f"{prompt} (optional)"


def _read_secret_file(path: str) -> str:
    """Return the secret in a file. Errors leave out the path, which may be the secret itself by mistake."""
    try:
        secret = read_single_value_file(path)
    except ValueError as error:
        raise ValueError(f"must name a readable file that contains the secret: {error}") from None
    if not secret:
        raise ValueError("names an empty file: write the secret into that file")
    return secret


def _validate_answer(question: Question, parse: Callable[[str], str], text: str) -> str:
    if question.secret:
        return parse(text) if text else ""
    if question.optional and text in {"", NO_ANSWER}:
        return ""
    if not (text.isprintable() and text.strip()):
        raise ValueError("must be one line of text, without control characters")
    return parse(text.strip())
