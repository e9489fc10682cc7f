"""Checks that the package never mixes monotonic time and Unix time, which mypy can't tell apart: both are floats.

A float named `now` is monotonic, and `unix_now` is Unix time. The check follows both names, and the calls that read a
clock, through the variables of each function. Times under other names are not followed from one function to another.
To convert a time on purpose, add a value whose name ends with `clock_offset`.
"""

from __future__ import annotations

import ast
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

Function = ast.FunctionDef | ast.AsyncFunctionDef
ParameterClocks = Mapping[tuple[str, int], set[str | None]]
"""The clocks that the functions of a name expect at a position. None stands for any other parameter."""

MONOTONIC = "monotonic"
UNIX = "Unix"
_CLOCK_BY_NAME = {"now": MONOTONIC, "unix_now": UNIX}
_CLOCK_BY_CALL = {"current_time": MONOTONIC, "monotonic": MONOTONIC, "timestamp": UNIX, "unix_now": UNIX}
_LIBRARY_PARAMETERS = {"sleep_until": MONOTONIC, "move_on_at": MONOTONIC, "fail_at": MONOTONIC, "fromtimestamp": UNIX}


class _FunctionChecker(ast.NodeVisitor):
    """Collects the numbers of the lines in which one function mixes the clocks."""

    def __init__(self, parameter_clocks: ParameterClocks) -> None:
        self.lines: set[int] = set()
        self._parameter_clocks = parameter_clocks
        self._variable_clocks: dict[str, str | None] = {}

    def visit_arg(self, node: ast.arg) -> None:
        self._variable_clocks[node.arg] = _get_parameter_clock(node)

    def visit_Assign(self, node: ast.Assign) -> None:
        self.generic_visit(node)
        clock = self._infer_clock(node.value)
        for target in node.targets:
            self._require_one_clock(node, clock, _CLOCK_BY_NAME.get(_get_name(target)))
            if isinstance(target, ast.Name):
                self._variable_clocks[target.id] = clock

    def visit_BinOp(self, node: ast.BinOp) -> None:
        self.generic_visit(node)
        self._require_one_clock(node, self._infer_clock(node.left), self._infer_clock(node.right))

    def visit_Compare(self, node: ast.Compare) -> None:
        self.generic_visit(node)
        self._require_one_clock(node, *map(self._infer_clock, (node.left, *node.comparators)))

    def visit_Call(self, node: ast.Call) -> None:
        self.generic_visit(node)
        name = _get_name(node.func)
        if name in {"min", "max"}:
            self._require_one_clock(node, *map(self._infer_clock, node.args))
        for position, argument in enumerate(node.args):
            expected = self._parameter_clocks.get((name, position), set())
            if len(expected) == 1:
                self._require_one_clock(argument, self._infer_clock(argument), *expected)
        for keyword in node.keywords:
            self._require_one_clock(keyword.value, self._infer_clock(keyword.value), _CLOCK_BY_NAME.get(keyword.arg))

    def _infer_clock(self, node: ast.expr) -> str | None:
        """Return the clock of a point in time. Return None for a difference, which may be a duration."""
        if _get_name(node) == "unix_now":
            return UNIX
        if isinstance(node, ast.Name):
            return self._variable_clocks.get(node.id)
        if isinstance(node, ast.Call):
            return _CLOCK_BY_CALL.get(_get_name(node.func))
        if (
            isinstance(node, ast.BinOp)
            and isinstance(node.op, ast.Add)
            and not _get_name(node.right).endswith("clock_offset")
        ):
            return self._infer_clock(node.left) or self._infer_clock(node.right)
        return None

    def _require_one_clock(self, node: ast.expr | ast.stmt, *clocks: str | None) -> None:
        if MONOTONIC in clocks and UNIX in clocks:
            self.lines.add(node.lineno)


def _get_name(node: ast.expr) -> str:
    """Return the name of a variable or an attribute without leading underscores, or an empty string."""
    if isinstance(node, ast.Attribute):
        return node.attr.lstrip("_")
    return node.id.lstrip("_") if isinstance(node, ast.Name) else ""


def _get_parameter_clock(parameter: ast.arg) -> str | None:
    if parameter.arg in _CLOCK_BY_NAME and parameter.annotation and "float" in ast.unparse(parameter.annotation):
        return _CLOCK_BY_NAME[parameter.arg]
    return None


def _iter_functions(scope: ast.Module | ast.ClassDef) -> Iterator[Function]:
    for node in scope.body:
        if isinstance(node, Function):
            yield node
        elif isinstance(node, ast.ClassDef):
            yield from _iter_functions(node)


def find_mixed_clocks(sources: Mapping[str, str]) -> Iterator[str]:
    """Yield `path:line` for each mix-up. `sources` maps paths to source code."""
    functions = [(path, function) for path, code in sources.items() for function in _iter_functions(ast.parse(code))]
    parameter_clocks = defaultdict(set, {(name, 0): {clock} for name, clock in _LIBRARY_PARAMETERS.items()})
    for _, function in functions:
        parameters = [parameter for parameter in function.args.args if parameter.arg not in {"self", "cls"}]
        for position, parameter in enumerate(parameters):
            parameter_clocks[function.name.lstrip("_"), position].add(_get_parameter_clock(parameter))
    for path, function in functions:
        checker = _FunctionChecker(parameter_clocks)
        checker.visit(function)
        for line in sorted(checker.lines):
            yield f"{path}:{line}"


def main() -> int:
    """Print the mix-ups in the package, and return the exit code."""
    sources = {str(path): path.read_text() for path in sorted(Path("acme_manager").rglob("*.py"))}
    locations = list(find_mixed_clocks(sources))
    for location in locations:
        print(f"{location}: mixes two clocks. Use `now` for monotonic time, and `unix_now` for Unix time.")
    return 1 if locations else 0


if __name__ == "__main__":
    sys.exit(main())
