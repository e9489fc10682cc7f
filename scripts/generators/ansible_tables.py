"""Builds the manual's tables of Ansible variables from the roles' argument specifications."""

from __future__ import annotations

import json
import re
from functools import partial
from typing import Any

import yaml

from scripts.packages.collection import SOURCE
from scripts.support.markdown_pages import ROOT, Rows


def read_role_options(role: str) -> dict[str, Any]:
    """Return the specification of each variable of a role."""
    text = (ROOT / SOURCE / "roles" / role / "meta/argument_specs.yml").read_text(encoding="utf-8")
    return yaml.safe_load(text)["argument_specs"]["main"]["options"]


def _build_variable_table(role: str, prefix: str, _current_rows: Rows) -> Rows:
    rows = [["Variable", "Default", "Meaning"]]
    for name, option in read_role_options(role).items():
        if not name.startswith(prefix):
            continue
        default = "required" if option.get("required") else ""
        if "default" in option:
            default = f"`{json.dumps(option['default'])}`"
        rows.append([f"`{name}`", default, re.sub(r"C\((.*?)\)", r"`\1`", option["description"])])
    return rows


TABLES = {
    "docs/reference/ansible.md": {
        "Variables of both roles": partial(_build_variable_table, "server", "acme_manager_"),
        "Variables of the role `server`": partial(_build_variable_table, "server", "server_"),
        "Variables of the role `agent`": partial(_build_variable_table, "agent", "agent_"),
    }
}
