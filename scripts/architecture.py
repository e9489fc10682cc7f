"""The tree of the package in docs/internals/architecture.md, as the code and its import contracts have it.

`python -m scripts.architecture` says whether the page is right, `scripts/manuals` writes it.
"""

from __future__ import annotations

import ast
import re
import sys
import tomllib
from collections.abc import Iterator

from scripts.manual import ROOT, Rows, with_tables

PAGE = "docs/internals/architecture.md"
_PACKAGE = ROOT / "acme_manager"
_FILES = "Files that many use. Each opens with a line that says what it is"


def tree(_present: Rows) -> Rows:
    """Return a row for each place: its layer, what it is, and by which modules others enter it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    contracts = {contract["type"]: contract for contract in project["tool"]["importlinter"]["contracts"]}
    order = contracts["layers"]
    rooms = contracts["protected"]
    rows = [["", "place", "is", "doors"]]
    for number, layer in enumerate(order["layers"], 1):
        names = layer.split(" | ")
        if len(names) > 1 and not any((_PACKAGE / name).is_dir() for name in names):
            rows.append([str(number), ", ".join(f"`{one}`" for one in names), _FILES, ""])
            continue
        for place in (place for name in names for place in _places(name)):
            module = f"acme_manager.{place.replace('/', '.')}"
            inside = [one.partition(f"-> {module}.")[2] for one in rooms["ignore_imports"]]
            doors = [f"`{one}`" for one in inside if one and module in rooms["protected_modules"]]
            rows.append([str(number) if place in names else "", f"`{place}`", _what(place), ", ".join(doors)])
    return rows


def _places(name: str) -> Iterator[str]:
    """Yield a module or package, and the rooms in it that others see."""
    yield name
    if name in {"services", "storage"}:
        yield from sorted(f"{name}/{one.parent.name}" for one in (_PACKAGE / name).glob("*/__init__.py"))


def _what(place: str) -> str:
    """Return the first sentence of a module."""
    module = _PACKAGE / place
    text = (module / "__init__.py" if module.is_dir() else module.with_suffix(".py")).read_text(encoding="utf-8")
    said = (ast.get_docstring(ast.parse(text)) or "").partition("\n\n")[0]
    return re.split(r"\.(?:\s|$)", " ".join(said.split()))[0]


TABLES = {PAGE: {"The tree": tree}}

if __name__ == "__main__":
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    sys.exit(None if text == with_tables(text, TABLES[PAGE]) else f"{PAGE} does not have the tree: run scripts/manuals")
