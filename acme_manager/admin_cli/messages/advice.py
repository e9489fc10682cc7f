"""Formats the server's advice for a terminal."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


def format_remedy(
    problem: Mapping[str, Any], *, separator: str = " ", complete_command: Callable[[str], str] = str
) -> str:
    """Return the `steps` of an API object, with their commands instead of their actions in the web UI."""
    if not problem.get("steps"):  # some remedies are only a text
        return str(problem["remedy"])
    sentences = []
    for step in problem["steps"]:
        if step.get("command"):
            sentences.append(f"{step['text']}: `{complete_command(step['command'])}`.")
        elif step.get("action"):
            sentences.append(f"{step['text']} {step['action']}.")
        else:
            sentences.append(step["text"])
    return separator.join(sentences)
