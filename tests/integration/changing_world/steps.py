"""Reads the steps in a notification as a person does: from the text alone."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

import attrs

from tests.integration.changing_world.inbox import Notification
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS, Machine

NAME = r"[\w-]+(?:\.[\w-]+)*\.example\.(?:test|com)"
_COMMAND = re.compile("`((?:sudo|acme-manager|systemctl|journalctl)[^`]*)`")
_PLACEHOLDER = re.compile(r"\b[A-Z_]{2,}\b")
_SENTENCE_END = re.compile(r"(?<=\.)\s+(?=[A-Z])|\n")
_ALTERNATIVE = re.compile(r"If\b|Unless\b|Otherwise\b|Alternatively\b")
_INSTRUCTION = re.compile(
    r"(?:On [\w -]+, )?(?:add|delete|open|reload|remove|restart|start|stop)\b|.*: start \w", re.IGNORECASE
)
_FRAME = ("An outage is", "This alert is", "Active since", "Details:", "Notification ID:", "Consequences:")
_SITE_OR_HOST = re.compile(rf"{NAME}|\b(?:site|web)\d|^Agents ")
_OVERDUE_CHECK = "No recent check of"
_UNKNOWN_VALUES = {"for each host, with the names of the host's sites": "NAMES"}  # by step: the hosts are unknown


@attrs.frozen(kw_only=True)
class Step:
    """The `sentence` that says what to do, its `command` if any, and the `paragraph` around the sentence."""

    title: str
    paragraph: str
    sentence: str
    command: str

    def search(self, pattern: str) -> tuple[str, ...]:
        """Return the groups of a pattern in the sentence, or else in its paragraph or title."""
        match = re.search(pattern, "\n".join((self.sentence, self.paragraph, self.title)))
        assert match, f"The notification does not have '{pattern}': {self}"
        return match.groups()

    def find_host_name(self, known_names: Iterable[str]) -> str:
        """Return the host that the step names, or else the host in the title."""
        (name,) = self.search(rf"\b({'|'.join(known_names)})\b")
        return name

    def run_command(self, machine: Machine, answer: str = "") -> None:
        """Run the command on a terminal. Root needs no `sudo`."""
        command = f"timeout --foreground {SETTLE_TIMEOUT_SECONDS} {self.command.removeprefix('sudo ')}"
        print(machine.run_on_terminal(command, answer))  # noqa: T201 shown after a failure


def list_paragraphs(notification: Notification) -> list[str]:
    """Return the paragraphs about the causes, without the times, the links and the list of consequences."""
    return [paragraph for paragraph in notification.text.split("\n\n") if not paragraph.startswith(_FRAME)]


def list_sentences(notification: Notification) -> list[str]:
    """Return the sentences about the causes, without their commands."""
    text = _COMMAND.sub("", "\n".join(list_paragraphs(notification)))
    return _SENTENCE_END.split(text)


def read_steps(notification: Notification) -> list[Step]:
    """Return a step for each command. In a paragraph without a command, each instruction is a step."""
    steps = []
    for paragraph in list_paragraphs(notification):
        for sentence in _SENTENCE_END.split(paragraph):
            is_manual = not _COMMAND.search(paragraph) and _INSTRUCTION.match(sentence)
            steps += (
                Step(title=notification.title, paragraph=paragraph, sentence=sentence, command=command)
                for command in ([""] if is_manual else _COMMAND.findall(sentence))
            )
    return steps


def find_unclear_steps(notifications: Iterable[Notification]) -> Iterator[str]:
    """Each cause in a notification needs exactly one step, without alternatives, and with a complete command."""
    for notification in notifications:
        if notification.is_resolution or is_caused_by_test_setup(notification.title):
            continue
        further_causes = re.search(r", and (\d+) more problems?\b", notification.title)
        cause_count = 1 + int(further_causes[1]) if further_causes else 1
        steps = read_steps(notification)
        if len(steps) != cause_count:
            yield f"{len(steps)} steps for {cause_count} causes: {notification.title}"
        for sentence in filter(_ALTERNATIVE.match, list_sentences(notification)):
            yield f"an alternative in '{notification.title}': {sentence}"
        for step in steps:
            unknown_values = {value for part, value in _UNKNOWN_VALUES.items() if part in step.sentence}
            if not unknown_values.issuperset(_PLACEHOLDER.findall(step.command)):
                yield f"a placeholder in '{notification.title}': {step.command}"


def is_caused_by_test_setup(title: str) -> bool:
    """Return True for the alerts that no person can end, because the test keeps causing them.

    Each step of the clock makes the server log a jump, and makes its workers and endpoint checks overdue for a moment.
    The server's machine also has no second disk for backups. Only the overdue checks name a site or a host.
    """
    return _OVERDUE_CHECK in title or not _SITE_OR_HOST.search(title)
