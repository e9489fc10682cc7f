"""The table of audit actions agrees with the actions that the source code uses."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import acme_manager
from acme_manager.domain.audit.actions import AUDIT_ACTIONS
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.subjects import build_requested_subject
from acme_manager.domain.audit.text import format_audit_title
from acme_manager.domain.refs import ObjectKind

# These groups have no single kind of object, or their refused requests were released with the kind `request-target`.
GROUPS_WITHOUT_KIND = {
    "access",
    "acme_order",
    "api_key",
    "approval",
    "audit",
    "backup",
    "checklist",
    "config",
    "dns",
    "finding",
    "login",
    "logout",
    "notification",
    "problem",
    "ring",
    "storage",
    "user",
}

_ACTION = re.compile(r"[a-z_]+\.[a-z_]+|login|logout")
_CARRIER = re.compile(r"action$|audit|record|runs_on_leader|form_handler|^run$", re.IGNORECASE)


def find_actions(source: str) -> Iterator[str]:
    """Yield the actions that are passed to a recording function, or to a parameter or variable for an action."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=values):
                pass
            case (
                ast.keyword(arg=str(name), value=value)
                | ast.Assign(targets=[ast.Name(id=name) | ast.Attribute(attr=name)], value=value)
            ):
                values = [value]
            case ast.Dict():
                name = "action"
                pairs = zip(node.keys, node.values, strict=True)
                values = [value for key, value in pairs if isinstance(key, ast.Constant) and key.value == name]
            case _:
                continue
        if _CARRIER.search(name):
            yield from filter(_ACTION.fullmatch, list_literals(*values))


def list_literals(*expressions: ast.expr) -> Iterator[str]:
    for expression in expressions:
        match expression:
            case ast.Constant(value=str(text)):
                yield text
            case ast.IfExp():
                yield from list_literals(expression.body, expression.orelse)


@pytest.mark.exhaustive
def test_every_audit_action_has_a_label_and_every_label_is_used() -> None:
    sources = [path.read_text() for path in Path(acme_manager.__file__).parent.rglob("*.py")]
    has_candidate = re.compile(f'"({_ACTION.pattern})"').search  # parsing every module would take seconds
    used = {action for source in filter(has_candidate, sources) for action in find_actions(source)}
    used.add("team.answer")  # only stored entries have this action
    assert used - {"audit.verify"} == AUDIT_ACTIONS.keys()  # the last row of an export is not in the log


def test_title_of_a_refused_action_never_says_that_it_happened() -> None:
    titles = {name: format_audit_title(AuditRecord(at=0, actor="", action=name, status=403)) for name in AUDIT_ACTIONS}
    assert [title for title in titles.values() if not title.startswith(("Tried to ", "Failed to "))] == []
    assert titles["team.change"] == "Tried to create or edit a team"
    assert format_audit_title(AuditRecord(at=0, actor="", action="token.revoke", status=200)) == "Revoked a token"


def test_every_group_of_actions_has_an_object_kind_for_refused_requests() -> None:
    groups_without_kind = {
        action.partition(".")[0]
        for action in AUDIT_ACTIONS
        if build_requested_subject(action, "name").kind is ObjectKind.REQUEST_TARGET
    }
    assert groups_without_kind == GROUPS_WITHOUT_KIND, "add the group to domain/audit/subjects.py"
