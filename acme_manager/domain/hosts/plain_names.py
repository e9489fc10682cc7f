"""Keeps the names in a host's report from being shown as commands.

The server puts reported names into its own messages, where backticks mark a command.
"""

from __future__ import annotations

from typing import Any

import attrs
import msgspec

from acme_manager.domain.hosts.host_report import AgentHostReport

# The agent's own sentences, with its commands.
_MESSAGE_FIELDS = frozenset({"detail", "error", "message", "undone", "unseen", "why"})


def remove_markup_from_names(report: AgentHostReport) -> AgentHostReport:
    """Return the report with `?` for each backtick outside of the agent's messages."""
    if b"`" not in msgspec.json.encode(report):  # much faster than visiting every field
        return report
    plain_report: AgentHostReport = _replace_backticks(report)
    return plain_report


def _replace_backticks(value: Any) -> Any:
    if isinstance(value, str):
        return value.replace("`", "?")
    if isinstance(value, tuple):
        return tuple(map(_replace_backticks, value))
    if attrs.has(type(value)):
        fields = attrs.asdict(value, recurse=False, filter=lambda field, _: field.name not in _MESSAGE_FIELDS)
        return attrs.evolve(value, **{name: _replace_backticks(item) for name, item in fields.items()})
    return value
