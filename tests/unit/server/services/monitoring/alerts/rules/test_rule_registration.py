"""A function that finds problems has no effect until a rule calls the function."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from pathlib import Path

import pytest

from acme_manager.server.services.monitoring.alerts.rules import registry

pytestmark = pytest.mark.exhaustive


def list_used_names(definition):
    for node in ast.walk(definition):
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name):
                yield name


def test_every_finder_is_reachable_from_the_rules():
    used_names = defaultdict(set)
    finders = set()
    for path in Path(registry.__file__).parents[1].rglob("*.py"):
        for definition in ast.parse(path.read_text()).body:
            match definition:
                case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                    used_names[name].update(list_used_names(definition))
                    if re.search(r"\[Problem\b", ast.unparse(definition.returns)) and not name.startswith("_"):
                        finders.add(name)
                case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                    used_names[name].update(list_used_names(definition))
    reachable = set()
    pending = {"RULES"}
    while pending:
        reachable |= pending
        pending = {used_name for name in pending for used_name in used_names[name]} - reachable
    assert finders - reachable == {"link_problems", "link_causes"}, "add a Rule for the function to RULES"
