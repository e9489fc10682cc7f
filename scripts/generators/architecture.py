"""Generates the table of packages in docs/internals/architecture.md from the code and its import contracts.

`python -m scripts.generators.architecture` checks that the page is current, and `scripts/generate` updates the page.
"""

from __future__ import annotations

import ast
import re
import sys
import tomllib

from scripts.support.markdown_pages import ROOT, Rows, with_tables

PAGE = "docs/internals/architecture.md"
_PACKAGE = ROOT / "acme_manager"


def build_package_table(_current_rows: Rows) -> Rows:
    """Return a row for each package: its layer, its purpose, and the public modules that other packages may import."""
    contracts = tomllib.loads((ROOT / "importlinter.toml").read_text(encoding="utf-8"))["contracts"]
    layers_by_package = {
        contract["containers"][0]: contract["layers"] for contract in contracts if contract.get("exhaustive")
    }
    layers = [
        [f"{package}/{name}" for name in layer.split(" | ")]
        for package in ("server", "common")
        for layer in layers_by_package[f"acme_manager.{package}"]
    ]
    protection = next(contract for contract in contracts if contract["type"] == "protected")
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


def _read_summary(path: str) -> str:
    """Return the first sentence of the docstring of a module or package."""
    module = _PACKAGE / path
    file = module / "__init__.py" if module.is_dir() else module.with_suffix(".py")
    docstring = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
    first_paragraph = docstring.partition("\n\n")[0]
    return re.split(r"\.(?:\s|$)", " ".join(first_paragraph.split()))[0]


TABLES = {PAGE: {"Packages": build_package_table}}

if __name__ == "__main__":
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    if text != with_tables(text, TABLES[PAGE]):
        sys.exit(f"the table of packages in {PAGE} is outdated: run scripts/generate")
