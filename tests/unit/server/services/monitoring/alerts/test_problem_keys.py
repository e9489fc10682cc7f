"""Silences and the notification history store the keys of problems, so the fixed text of a key must not change."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import textwrap
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.runbook import find_runbook_entry
from acme_manager.domain.endpoints.status import build_endpoint_alert_key
from acme_manager.server.services.features.dane import tlsa_monitor
from acme_manager.server.services.monitoring.alerts.causes.orders import OrderCauses
from acme_manager.server.services.monitoring.alerts.health import blocked_renewals
from acme_manager.server.services.monitoring.alerts.rules import discovery_alerts, proposal_alerts
from acme_manager.server.services.monitoring.alerts.system import build_dependency_problem

pytestmark = pytest.mark.exhaustive

ROOT = Path(__file__).parents[6]
VARIABLE = "…"
KEY_FIELDS = {"key", "group", "notified_as"}
CALLS_WITH_OTHER_KEYS = {"max", "min", "sort", "sorted", "DaneSummary"}
RELEASED_KEYS = {
    "ACME clients",
    "account at …",
    "answer …",
    "backup",
    "backup failed … …",
    "backups off",
    "backups on same disk",
    "certificates\0…",
    "config.yml",
    "damaged records",
    "revocation …",
    "revocations …",
    "deleted client certificates",
    "deploying after expiry",
    "failed DNS credentials …",
    "failed deliveries",
    "failed delivery …",
    "failed rule …",
    "follow-up …",
    "follow-ups … …",
    "forecast limits of …",
    "format blocked",
    "hosts … …",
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
    "no key holder … …",
    "no key holder … … …",
    "node …",
    "offboarding",
    "operation …",
    "other CA of …",
    "outdated copy … … …",
    "proposals …",
    "outdated … …",
    "plain callers",
    "plain http refused",
    "question …",
    "refused agents",
    "renewal blocked",
    "renewal loop … …",
    "renewal test … …",
    "renewal test … … at …",
    "missing names …",
    "name at other host …",
    "reserved owner …",
    "restart",
    "restore review",
    "restored",
    "storage",
    "storage of …",
    "token …",
    "unanswered CSR …",
    "unanswered CSR … …",
    "unknown {} for your domains since yesterday …",
    "blocked fallback …",
    "kept key rights",
    "voters",
    "windows of …",
    "worker …",
    "workers …",
}
COMPUTED_KEYS = {
    # Asserted in `test_computed_keys_are_unchanged`.
    "blocked_renewals: _build_key(blocker, first.owner)",
    "blocked_renewals: _build_key(blocker, owner='')",
    "discovery_alerts: f'{key} {monday:%Y-%m-%d}'",
    "endpoint_alerts: build_endpoint_alert_key(code, endpoint.owner)",
    "endpoint_alerts: f'{group} {endpoint.key}'",
    "linker: orders.find_shared_group(case) or problem.group",
    "proposal_alerts: build_proposal_problem_key(proposal)",
    "system: part",
    "tlsa_monitor: f'{_RUNBOOK_ENTRIES[status]} {certificate.key}'",
    # Compared with the data of earlier releases, in ../notifications/test_upgrade.py.
    "certificate_alerts: build_certificate_notification_key(case)",
    "certificate_alerts: key",
    "host_alerts: build_host_problem_key(facts)",
    "host_alerts: get_host_notification_key(facts, alert_key)",
    # Copies of other keys.
    "endpoint_alerts: ' '.join((group, *addresses))",
    "crl_expiry: build_crl_alert_key(outage.obstacle, outage.crl_issuer)",
    "forecasts: key or outage.certificate",
    "forecasts: outage.obstacle",
    "node_alerts: alert.key",
    "notified_alerts: key",
    # No key: the problem belongs to no group.
    "failed_renewal_tests: ''",
}


def iter_rule_nodes() -> Iterator[tuple[ast.AST, dict[str, object]]]:
    """Yield the syntax nodes of the services that use problems, each with the globals of its module."""
    for path in (ROOT / "acme_manager/server/services").rglob("*.py"):
        source = path.read_text()
        if "domain.alerts.problem import" in source:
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
        case ast.IfExp(body=body, orelse=ast.Constant(value="")):
            return render(body, constants)
        case ast.Call(
            func=ast.Attribute(value=ast.Constant(value=str(text)), attr="join"), args=[ast.Tuple(elts=parts)]
        ):
            return text.join(render(part, constants) for part in parts)
    return VARIABLE


def iter_key_expressions(scope: ast.AST) -> Iterator[ast.expr]:
    """Yield the arguments that may be stored keys. A variable stands for the values that the scope assigns to it."""
    assigned = defaultdict(list)
    arguments = []
    for node in ast.walk(scope):
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                assigned[name].append(value)
            case ast.Call(func=function) if ast.unparse(function).rpartition(".")[2] not in CALLS_WITH_OTHER_KEYS:
                arguments += [keyword.value for keyword in node.keywords if keyword.arg in KEY_FIELDS]
    for argument in arguments:
        yield from assigned.get(ast.unparse(argument), [argument])


def collect_keys() -> tuple[set[str], set[str]]:
    """Return the fixed texts of keys, and the source code of the keys that have no fixed text."""
    texts = set()
    computed = set()
    for node, constants in iter_rule_nodes():
        for statement in node.body if isinstance(node, ast.Module) else ():
            for expression in iter_key_expressions(statement):
                text = render(expression, constants)
                if text.strip(f"{VARIABLE} "):
                    texts.add(text)
                else:
                    computed.add(f"{constants['__name__'].rpartition('.')[2]}: {ast.unparse(expression)}")
    return texts, computed


def test_keys_are_unchanged():
    texts, computed = collect_keys()
    assert texts == RELEASED_KEYS, "add a new key to RELEASED_KEYS, and never change a key"
    assert computed == COMPUTED_KEYS, "assert the value of a computed key, and then add the key to COMPUTED_KEYS"


def test_computed_keys_are_unchanged():
    blocker = Problem(key="backup", code="backup")
    assert blocked_renewals._build_key(blocker, "alice") == "renewal blocked 901f531ef9fd alice"
    assert build_endpoint_alert_key("endpoint_outdated", "alice") == "endpoint_outdated alice"
    assert build_dependency_problem("dns route53").key == "dns route53"
    proposal = SimpleNamespace(migration=SimpleNamespace(id="7"))
    assert proposal_alerts.build_proposal_problem_key(proposal) == "proposal 7"
    assert set(tlsa_monitor._RUNBOOK_ENTRIES.values()) == {"TLSA mismatch", "TLSA next key", "TLSA next certificate"}
    discovery_keys = [key for key, _title in discovery_alerts._KEYS_AND_TITLES.values()]
    assert discovery_keys == ["{} seen elsewhere will end soon", "expired {} still served elsewhere"]
    function = ast.parse(textwrap.dedent(inspect.getsource(OrderCauses.find_shared_group)))
    groups = {render(node.value, {}) for node in ast.walk(function) if isinstance(node, ast.Return)}
    assert groups == {"", "certificates\0missing DNS credentials", "certificates\0DNS provider\0…"}


def test_problem_without_its_own_text_has_a_runbook_entry():
    codes = set()
    for node, constants in iter_rule_nodes():
        if isinstance(node, ast.Call):
            arguments = {keyword.arg: keyword.value for keyword in node.keywords}
            if {"key", "code"} <= arguments.keys() and "title" not in arguments:
                codes.add(render(arguments["code"], constants))
    assert "backup" in codes
    assert [code for code in codes - {VARIABLE} if not find_runbook_entry(code)] == []


def test_only_one_module_constructs_alerts():
    paths = (ROOT / "acme_manager").rglob("*.py")
    constructing = [path.name for path in paths if re.search(r"(?<!class )\bAlert\(", path.read_text())]
    assert constructing == ["active_alert.py"], "return a Problem from a rule, or call summarize_problem"
