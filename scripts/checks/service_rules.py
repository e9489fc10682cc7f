"""Finds code that reaches a service through another service, such as `self.services.orders.store`.

A service is a class in `server/services` that has methods, and an `__init__`, attrs' `eq=False` or a bundle as its
base. A collaborator that a service has received in its constructor is only for that service. Parts that a service
creates, such as the tables of the cluster state, belong to its interface. Bundles, such as `OrderServices`, exist to
hand out services.

The check follows annotations through parameters, attributes, results and variables, but not through containers.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

_SERVICES_PACKAGE = "acme_manager.server.services."
# The endings of the names of classes that only carry services to their users
_BUNDLE_SUFFIXES = ("Services", "Deps", "Context", "Sources", "BackgroundTasks", "NodeState", "HealthReport")
_PORTS_PACKAGE = "acme_manager.common.ports."

Function = ast.FunctionDef | ast.AsyncFunctionDef
Scope = dict[str, str]  # the qualified name of each name's class or function; empty if unknown


class _Program:
    """The declared types of all modules."""

    def __init__(self, modules: Mapping[str, ast.Module]) -> None:
        self.scopes = {name: _build_module_scope(name, module) for name, module in modules.items()}
        self._types: dict[str, str] = {}  # of attributes and of the results of functions, by qualified name
        self._bases: dict[str, list[str]] = {}
        self._received: set[str] = set()  # attributes whose value comes from an argument of the constructor
        self._services: set[str] = set()  # includes adapters
        for _ in range(2):  # a constructor may read attributes of a class that is declared later
            for name, module in modules.items():
                self._declare_members(name, module, self.scopes[name])

    def infer_type(self, node: ast.expr | None, scope: Scope) -> str:
        """Return the qualified name of the class of an expression or annotation, or an empty string."""
        match node:
            case ast.Name(id=name):
                qualified_name = scope.get(name, "")
                return self._types.get(qualified_name, qualified_name)
            case ast.Attribute(value=owner, attr=name):
                return self._types.get(self._find_member(self.infer_type(owner, scope), name), "")
            case ast.Call(func=inner) | ast.Await(value=inner) | ast.IfExp(body=inner) | ast.BinOp(left=inner):
                return self.infer_type(inner, scope)
        return ""

    def build_function_scope(self, function: Function, outer: Scope) -> Scope:
        """Return the outer scope with the annotated parameters of a function."""
        parameters = [*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs]
        return outer | {
            parameter.arg: self.infer_type(parameter.annotation, outer)
            for parameter in parameters
            if parameter.annotation
        }

    def is_collaborator(self, owner: str, attribute: str) -> bool:
        """Return whether an attribute holds a service, adapter or bundle that the service `owner` has received."""
        member = self._find_member(owner, attribute)
        if not owner.startswith(_SERVICES_PACKAGE) or owner not in self._services or member not in self._received:
            return False
        held = self._types[member]
        is_port = held.startswith(_PORTS_PACKAGE) and "typing.Protocol" in self._bases.get(held, ())
        return held in self._services or held.endswith(_BUNDLE_SUFFIXES) or is_port

    def _find_member(self, owner: str, name: str) -> str:
        if f"{owner}.{name}" in self._types:
            return f"{owner}.{name}"
        inherited = (self._find_member(base, name) for base in self._bases.get(owner, ()))
        return next(filter(None, inherited), "")

    def _declare_members(self, owner: str, definition: ast.Module | ast.ClassDef, scope: Scope) -> None:
        for node in definition.body:
            match node:
                case ast.ClassDef():
                    name = f"{owner}.{node.name}"
                    self._bases[name] = [self.infer_type(base, scope) for base in node.bases]
                    if _is_service(node):
                        self._services.add(name)
                    self._declare_members(name, node, scope)
                case ast.AnnAssign(target=ast.Name(id=name)):
                    self._types[f"{owner}.{name}"] = self.infer_type(node.annotation, scope)
                    if not _is_created_by_default(node.value):
                        self._received.add(f"{owner}.{name}")
                case ast.FunctionDef(name="__init__"):
                    self._declare_attributes(owner, node, self.build_function_scope(node, scope))
                case ast.FunctionDef() | ast.AsyncFunctionDef():
                    self._types[f"{owner}.{node.name}"] = self.infer_type(node.returns, scope)
                    if self._returns_received_attribute(owner, node):
                        self._received.add(f"{owner}.{node.name}")

    def _declare_attributes(self, owner: str, constructor: Function, scope: Scope) -> None:
        for statement in constructor.body:
            if isinstance(statement, ast.Assign):
                targets = statement.targets
                declared_type = self.infer_type(statement.value, scope)
            elif isinstance(statement, ast.AnnAssign):
                targets = [statement.target]
                declared_type = self.infer_type(statement.annotation, scope)
            else:
                continue
            for target in targets:
                if isinstance(target, ast.Attribute) and _is_self(target.value):
                    self._types[f"{owner}.{target.attr}"] = declared_type
                    if isinstance(statement.value, ast.Name | ast.Attribute):
                        self._received.add(f"{owner}.{target.attr}")

    def _returns_received_attribute(self, owner: str, function: Function) -> bool:
        statement = function.body[-1]
        value = statement.value if isinstance(statement, ast.Return) else None
        while isinstance(value, ast.Attribute):
            if _is_self(value.value):
                return self._find_member(owner, value.attr) in self._received
            value = value.value
        return False


def _is_self(node: ast.expr) -> bool:
    return isinstance(node, ast.Name) and node.id == "self"


def _is_created_by_default(default: ast.expr | None) -> bool:
    """Return True if a class creates the value of a field itself, given the right side of the field's declaration."""
    if not isinstance(default, ast.Call):
        return False
    if ast.unparse(default.func) != "attrs.field":
        return True
    options = {keyword.arg: keyword.value for keyword in default.keywords}
    return "factory" in options or "init" in options or _is_created_by_default(options.get("default"))


def _is_service(definition: ast.ClassDef) -> bool:
    methods = {node.name for node in definition.body if isinstance(node, Function)}
    if not methods or definition.name.endswith(_BUNDLE_SUFFIXES):
        return False
    if any(ast.unparse(base).endswith(_BUNDLE_SUFFIXES) for base in definition.bases):
        return True
    return "__init__" in methods or any("eq=False" in ast.unparse(node) for node in definition.decorator_list)


def _build_module_scope(name: str, module: ast.Module | ast.If) -> Scope:
    scope = {}
    for node in module.body:
        if isinstance(node, ast.ImportFrom):
            scope.update({alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names})
        elif isinstance(node, ast.ClassDef | Function):
            scope[node.name] = f"{name}.{node.name}"
        elif isinstance(node, ast.If):  # such as `if TYPE_CHECKING`
            scope.update(_build_module_scope(name, node))
    return scope


def _iter_reaches(program: _Program, node: ast.AST, scope: Scope) -> Iterator[ast.Attribute]:
    match node:
        case ast.ClassDef():
            scope = scope | {"self": scope.get(node.name, "")}
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            scope = program.build_function_scope(node, scope)
        case ast.Attribute(value=owner) if not _is_self(owner):
            if program.is_collaborator(program.infer_type(owner, scope), node.attr):
                yield node
    for child in ast.iter_child_nodes(node):
        yield from _iter_reaches(program, child, scope)
    match node:
        case ast.Assign(targets=[ast.Name(id=name)], value=source) | ast.NamedExpr(ast.Name(id=name), source):
            scope[name] = program.infer_type(source, scope)
        case ast.AnnAssign(target=ast.Name(id=name), annotation=source):
            scope[name] = program.infer_type(source, scope)


def find_reaches(sources: Mapping[str, str]) -> Iterator[str]:
    """Yield `path:line: expression` for each violation. `sources` maps paths to source code."""
    names = {path: path.removesuffix(".py").replace("/", ".") for path in sources}
    modules = {names[path]: ast.parse(code) for path, code in sources.items()}
    program = _Program(modules)
    for path, name in names.items():
        for node in _iter_reaches(program, modules[name], program.scopes[name]):
            yield f"{path}:{node.lineno}: {ast.unparse(node)}"


def main() -> int:
    """Print the violations in the server, and return the exit code."""
    paths = sorted([*Path("acme_manager/server").rglob("*.py"), *Path("acme_manager/common/ports").rglob("*.py")])
    reaches = list(find_reaches({str(path): path.read_text() for path in paths}))
    for reach in reaches:
        print(f"{reach} reaches through a service. Take the dependency as an argument, or from its bundle.")
    return 1 if reaches else 0


if __name__ == "__main__":
    sys.exit(main())
