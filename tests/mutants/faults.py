"""Generates mutations of source code, such as an inverted comparison, an omitted call or an off-by-one number."""

from __future__ import annotations

import ast
import copy
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import attrs

_Table = Mapping[type[ast.AST], type[ast.AST]]
_OPPOSITES: _Table = {
    ast.Eq: ast.NotEq,
    ast.Lt: ast.Gt,
    ast.LtE: ast.GtE,
    ast.In: ast.NotIn,
    ast.Is: ast.IsNot,
    ast.Add: ast.Sub,
    ast.And: ast.Or,
}
_OTHERS: _Table = {**_OPPOSITES, **{opposite: operator for operator, opposite in _OPPOSITES.items()}}
_EDGES: _Table = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef
_SILENT = {"annotation", "returns", "decorator_list"}  # AST fields whose mutation has no effect


@attrs.frozen
class Fault:
    """A span of code in a file, and its replacement."""

    file: Path
    kind: str
    before: str
    after: str
    line: int
    function: int  # the first line of the outermost function around it, decorators included; 0 if there is none
    _start: int  # bytes from the beginning of the file
    _end: int

    @property
    def name(self) -> str:
        """An identifier that stays the same when the code moves within its file."""
        return " ".join(f"{self.file}: {self.before} => {self.after}".split())

    def planted(self, code: bytes) -> bytes:
        """Return the file's content with this fault applied."""
        return code[: self._start] + self.after.encode() + code[self._end :]


def faults(root: Path, file: Path) -> Iterator[Fault]:
    """Yield every fault that can be injected into a file."""
    code = (root / file).read_bytes()
    lines = [0]
    for line in code.splitlines(keepends=True):
        lines.append(lines[-1] + len(line))
    for node, function in _nodes(ast.parse(code)):
        for kind, old, new in _generate_mutations(node):
            start = lines[old.lineno - 1] + old.col_offset
            end = lines[(old.end_lineno or 0) - 1] + (old.end_col_offset or 0)
            before = code[start:end].decode(errors="replace")
            # Inside f-strings, Python 3.11 has wrong places.
            if isinstance(old, ast.expr) and not _parses_to(before, old):
                continue
            after = f"({ast.unparse(new)})" if isinstance(old, ast.expr) else ast.unparse(new)
            yield Fault(file, kind, before, after, old.lineno, function, start, end)


def first_line(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Return the first line as the code object records it: the line of the first decorator, if any."""
    return min(node.lineno for node in (function, *function.decorator_list))


def _parses_to(text: str, node: ast.expr) -> bool:
    try:
        return ast.dump(ast.parse(f"({text})", mode="eval").body) == ast.dump(node)
    except SyntaxError:
        return False


def _nodes(node: ast.AST, function: int = 0) -> Iterator[tuple[ast.AST, int]]:
    if isinstance(node, FUNCTIONS) and not function:
        function = first_line(node)
    for name, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and name not in _SILENT:
                yield child, function
                yield from _nodes(child, function)


def _generate_mutations(node: Any) -> Iterator[tuple[str, Any, ast.AST]]:
    match node:
        case ast.Compare(ops=[*_, op]):
            for table in (_OTHERS, _EDGES):
                if type(op) in table:
                    yield "comparison", node, _copy_with_fields(node, ops=[*node.ops[:-1], table[type(op)]()])
        case ast.BinOp(op=op) | ast.AugAssign(op=op) | ast.BoolOp(op=op) if type(op) in _OTHERS:
            yield "operator", node, _copy_with_fields(node, op=_OTHERS[type(op)]())
        case ast.Constant(value=int() | float() as value) if not isinstance(value, bool):
            yield "number", node, ast.Constant(value + 1)
        case ast.Return(value=ast.expr() as value) if ast.unparse(value) != "None":
            nothing = isinstance(value, ast.Constant) and not value.value
            yield "result", node, ast.Return(ast.Constant(True if nothing else None))
        case ast.Expr(value=ast.Call() | ast.Await()):
            yield "step", node, ast.Pass()
        case ast.Call(keywords=[*others, ast.keyword(arg=str())]):
            yield "argument", node, _copy_with_fields(node, keywords=others)
        case ast.If(test=test) | ast.IfExp(test=test) | ast.comprehension(ifs=[test, *_]):
            yield "condition", test, ast.Constant(False)
            yield "condition", test, ast.Constant(True)


def _copy_with_fields(node: ast.AST, **fields: Any) -> ast.AST:
    new = copy.copy(node)
    for name, value in fields.items():
        setattr(new, name, value)
    return new
