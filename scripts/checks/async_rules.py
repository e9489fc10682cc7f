"""Check files with flake8-async, without its concrete syntax trees: scripts/checks/async_rules.py [options] FILE...

flake8-async traverses a concrete syntax tree several times for each file. That takes ten times as long as everything
else, and serves only rules that are disabled here or that ruff has. This script also calls only the rules that handle
each node's type.
"""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Iterable

import flake8_async
from flake8_async.base import Error, Options
from flake8_async.runner import Flake8AsyncRunner
from flake8_async.visitors.flake8asyncvisitor import Flake8AsyncVisitor


def run(plugin: flake8_async.Plugin) -> Iterable[Error]:
    """Yield the errors in one file, except for errors that a `noqa` comment suppresses."""
    tree = plugin._tree  # noqa: SLF001 this function replaces a method of Plugin
    for error in FastAsyncRuleRunner.run(tree, plugin.options):
        if error.code not in linecache.getline(plugin.filename, error.line).partition("noqa:")[2]:
            yield error


class FastAsyncRuleRunner(Flake8AsyncRunner):
    """Visits a tree with all rules at once."""

    def __init__(self, options: Options) -> None:
        super().__init__(options)
        self._all = (*self.utility_visitors, *self.visitors)
        self._visitors_by_node_type: dict[type[ast.AST], list[Flake8AsyncVisitor]] = {}

    def visit(self, node: ast.AST) -> None:
        """Pass the node and its descendants to the rules.

        Rules that set `novisit` traverse the descendants themselves.
        """
        kind = type(node)
        method = f"visit_{kind.__name__}"
        if kind not in self._visitors_by_node_type:
            default_method = getattr(ast.NodeVisitor, method, None)
            self._visitors_by_node_type[kind] = [
                rule for rule in self._all if getattr(type(rule), method, default_method) is not default_method
            ]
        active_rules = [
            rule for rule in self._visitors_by_node_type[kind] if rule in self.visitors or rule in self.utility_visitors
        ]
        for rule in active_rules:
            getattr(rule, method)(node)
        self_traversing = {rule for rule in active_rules if rule.novisit}
        self.visitors -= self_traversing
        self.generic_visit(node)
        for rule in self_traversing:
            rule.novisit = False
        self.visitors |= self_traversing
        for rule in active_rules:
            rule.set_state(rule.outer.pop(node, {}))


flake8_async.Plugin.run = run
flake8_async.cst_parse_module_native = lambda _source: None
sys.exit(flake8_async.main())
