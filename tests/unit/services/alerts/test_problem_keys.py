"""Silences and the notification history store the keys of problems, so the fixed text of a key must not change."""

from __future__ import annotations

import ast
import importlib
from collections.abc import Iterator
from pathlib import Path

from acme_manager.domain.alerts.runbook import find_runbook_entry
from acme_manager.domain.endpoints.status import build_endpoint_alert_key

ROOT = Path(__file__).parents[4]
VARIABLE = "…"
RELEASED_KEYS = {
    "ACME clients",
    "account at …",
    "answer …",
    "backup",
    "config.yml",
    "damaged records",
    "failed DNS credentials …",
    "failed rule …",
    "forecast limits of …",
    "identities",
    "identities … …",
    "issuer …",
    "leader",
    "leader elsewhere",
    "limits of …",
    "locked out",
    "log …",
    "lost credentials …",
    "lost names …",
    "more hosts",
    "name … of … in …",
    "node …",
    "offboarding",
    "operation …",
    "other CA of …",
    "plain callers",
    "plain http",
    "question …",
    "renewal blocked",
    "restart",
    "restore review",
    "restored",
    "storage",
    "storage of …",
    "token …",
    "unknown {} for your domains since yesterday …",
    "unrestricted CA …",
    "voters",
    "windows of …",
    "worker …",
}


def iter_rule_nodes() -> Iterator[tuple[ast.AST, dict[str, object]]]:
    """Yield the syntax nodes of the services that use problems, each with the globals of its module."""
    for path in (ROOT / "acme_manager/services").rglob("*.py"):
        source = path.read_text()
        if "domain.problems.problem import" in source:
            module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
            yield from ((node, vars(module)) for node in ast.walk(ast.parse(source)))


def render(node: ast.AST, constants: dict[str, object]) -> str:
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.Name(id=name) if isinstance(constants.get(name), str):
            return constants[name]
        case ast.FormattedValue(value=value):
            return render(value, constants)
        case ast.JoinedStr(values=parts):
            return "".join(render(part, constants) for part in parts)
        case ast.BinOp(left=left, right=right):
            return render(left, constants) + render(right, constants)
    return VARIABLE


def collect_keys() -> set[str]:
    keys = set()
    for node, constants in iter_rule_nodes():
        match node:
            case ast.keyword(arg="key", value=value) | ast.Assign(targets=[ast.Name(id="key")], value=value):
                keys.add(render(value, constants))
    return {key for key in keys if key.strip(f"{VARIABLE} ")}


def test_keys_are_unchanged():
    assert collect_keys() == RELEASED_KEYS, "add a new key to RELEASED_KEYS, and never change a key"
    assert build_endpoint_alert_key("endpoint_outdated", "alice") == "endpoint_outdated alice"


def test_problem_without_its_own_text_has_a_runbook_entry():
    codes = set()
    for node, constants in iter_rule_nodes():
        if isinstance(node, ast.Call):
            arguments = {keyword.arg: keyword.value for keyword in node.keywords}
            if {"key", "code"} <= arguments.keys() and "title" not in arguments:
                codes.add(render(arguments["code"], constants))
    assert "backup" in codes
    assert [code for code in codes - {VARIABLE} if not find_runbook_entry(code)] == []
