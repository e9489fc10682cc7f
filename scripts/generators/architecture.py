"""Generates the tables of packages in docs/internals from the code and its import contracts.

`python -m scripts.generators.architecture` checks that the pages are current, and `scripts/generate` updates them.
"""

from __future__ import annotations

import ast
import re
import sys
import tomllib
from typing import Any

from scripts.support.markdown_pages import ROOT, Rows, with_tables

_PACKAGE = ROOT / "acme_manager"


def build_package_table(_current_rows: Rows) -> Rows:
    """Return a row for each package: its layer, its purpose, and the public modules that other packages may import."""
    layers = [
        [f"{package}/{name}" for name in layer]
        for package in ("server", "agent", "common")
        for layer in _read_layers(package)
    ]
    protection = next(contract for contract in _read_contracts() if "public modules" in contract["name"])
    rows = [["Layer", "Package", "Purpose", "Public modules"]]
    for number, layer in enumerate(layers, 1):
        for path in layer:
            module = f"acme_manager.{path.replace('/', '.')}"
            public_modules = []
            if module in protection["protected_modules"]:
                imported = (rule.partition(f"-> {module}.")[2] for rule in protection["ignored_imports"])
                public_modules = [f"`{name}`" for name in imported if name]
            rows.append([str(number), f"`{path}`", _read_summary(path), ", ".join(public_modules)])
    return rows


def build_agent_table(_current_rows: Rows) -> Rows:
    """Return a row for each part of the agent in the order of the layers, each followed by its subpackages."""
    agent = _PACKAGE / "agent"
    rows = [["Package", "Purpose"]]
    for layer in _read_layers("agent"):
        for name in layer:
            folders = sorted(file.parent for file in (agent / name).rglob("__init__.py"))
            paths = [folder.relative_to(agent).as_posix() for folder in folders] or [name]
            rows += [[f"`{path}`", _read_summary(f"agent/{path}")] for path in paths]
    return rows


def _read_contracts() -> list[dict[str, Any]]:
    return tomllib.loads((ROOT / "importlinter.toml").read_text(encoding="utf-8"))["contracts"]


def _read_layers(package: str) -> list[list[str]]:
    """Return the names in each layer of a package, from the top."""
    containers = [f"acme_manager.{package}"]
    contract = next(contract for contract in _read_contracts() if contract.get("containers") == containers)
    return [layer.split(" | ") for layer in contract["layers"]]


def _read_summary(path: str) -> str:
    """Return the first sentence of the docstring of a module or package."""
    module = _PACKAGE / path
    file = module / "__init__.py" if module.is_dir() else module.with_suffix(".py")
    docstring = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
    first_paragraph = docstring.partition("\n\n")[0]
    return re.split(r"\.(?:\s|$)", " ".join(first_paragraph.split()))[0]


TABLES = {
    "docs/internals/architecture.md": {"Packages": build_package_table},
    "docs/internals/agent.md": {"Packages": build_agent_table},
}

if __name__ == "__main__":
    for page, tables in TABLES.items():
        text = (ROOT / page).read_text(encoding="utf-8")
        if text != with_tables(text, tables):
            sys.exit(f"the table of packages in {page} is outdated: run scripts/generate")
