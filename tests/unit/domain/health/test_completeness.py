"""Fails for a forgotten step of "Add a health reason" in docs/internals/common-changes.md."""

from __future__ import annotations

import ast
import inspect
import re
from pathlib import Path

from acme_manager.domain.health import condition_rules
from acme_manager.domain.health.condition import ConditionCode, ConditionInputs
from acme_manager.domain.health.condition_traits import CONDITION_TRAITS
from acme_manager.domain.health.reasons import REASON_LABELS, ReasonCode
from acme_manager.server.services.monitoring.catalogue import catalogue

REFERENCE_PAGE = Path(__file__).parents[4] / "docs/reference/health-reasons.md"
CONDITIONS_WITHOUT_REASON = {
    ConditionCode.REQUEST_FAILED,
    ConditionCode.REMOVED,
    ConditionCode.DUE,
    ConditionCode.RENEWING,
    ConditionCode.ARRIVING,
    ConditionCode.ISSUED,
    ConditionCode.UNSEEN,
    ConditionCode.FINE,
}


def test_every_condition_rule_is_used():
    module = ast.parse(inspect.getsource(condition_rules))
    functions = {node.name for node in module.body if isinstance(node, ast.FunctionDef) and node.name.startswith("_")}
    used_names = {node.id for node in ast.walk(module) if isinstance(node, ast.Name)}
    assert functions - used_names == set(), "add the rule to _RULES"


def test_catalogue_sets_every_condition_input():
    module = ast.parse(inspect.getsource(catalogue))
    calls = (node for node in ast.walk(module) if isinstance(node, ast.Call))
    [constructor_call] = (call for call in calls if ast.unparse(call.func) == ConditionInputs.__name__)
    arguments = {keyword.arg for keyword in constructor_call.keywords}
    set_from_places = {"is_observed", "is_served_elsewhere", "hosts_with_removed_site"}
    assert arguments | set_from_places == set(ConditionInputs.__struct_fields__), "see _collect_condition_inputs"


def test_every_condition_has_traits():
    assert list(CONDITION_TRAITS) == list(ConditionCode), "add a row to CONDITION_TRAITS, in the order of urgency"


def test_condition_that_stops_renewals_has_the_renewal_key_unless_released_otherwise():
    stopping = {code for code, traits in CONDITION_TRAITS.items() if traits.stops_renewals}
    with_renewal_key = {code for code, traits in CONDITION_TRAITS.items() if traits.has_renewal_key}
    assert stopping - with_renewal_key == {ConditionCode.HELD, ConditionCode.NO_ISSUER}, "set has_renewal_key"
    assert with_renewal_key - stopping == {ConditionCode.EXPIRED, ConditionCode.LATE, ConditionCode.WAITING}


def test_every_reason_has_a_label():
    assert set(ReasonCode) - REASON_LABELS.keys() == set(), "add the code to REASON_LABELS"


def test_reference_lists_every_reason():
    section = REFERENCE_PAGE.read_text(encoding="utf-8").partition("## Reasons and delays")[2].partition("\n## ")[0]
    first_column = " ".join(line.split("|")[1] for line in section.splitlines() if line.startswith("|"))
    documented_codes = set(re.findall(r"`(\w+)`", first_column))
    codes = {*ReasonCode, *ConditionCode} - CONDITIONS_WITHOUT_REASON
    assert documented_codes == codes, f"update 'Reasons and delays' in {REFERENCE_PAGE.name}"
