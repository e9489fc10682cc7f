"""Generates the manual's tables of targets from the catalogue in acme_manager/domain/targets."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from functools import partial

from acme_manager.domain.targets.catalogue import list_offered_targets
from acme_manager.domain.targets.model import Target, TargetGroup, list_placeholders
from scripts.support.markdown_pages import Rows, Table


def _build_command_rows(group: TargetGroup, _present: Rows) -> Rows:
    rows = []
    for target in list_offered_targets(group):
        flags = ", ".join(f"`--{question.flag}`" for question in target.questions if question.asked)
        rows.append([f"`{target.id}`", target.name, target.tested, flags])
    return [["Target", "Used by", "Tested", "Flags"], *rows]


def _build_download_rows(_present: Rows) -> Rows:
    rows = [[f"`{target.id}`", target.name, target.summary] for target in list_offered_targets(TargetGroup.DOWNLOAD)]
    return [["Target", "Used by", "Description"], *rows]


def _build_acme_client_rows(_present: Rows) -> Rows:
    rows = []
    for target in list_offered_targets(TargetGroup.ACME):
        anchor = re.sub(r"[^\w -]", "", target.name).lower().replace(" ", "-")
        name = f"[{target.name}](acme-clients.md#{anchor})" if target.steps else target.name
        notes = "; ".join(filter(None, (target.summary, _format_limits(target))))
        rows.append([name, f"`{target.id}`", target.tested, notes])
    return [["Device or client", "Target", "Tested", "Notes"], *rows]


def _build_destination_program_rows(_present: Rows) -> Rows:
    rows = []
    for target in list_offered_targets(TargetGroup.REMOTE):
        if not target.acmesh_hook:
            program = f"[`{target.program}`](../reference/destination-programs.md#{target.program})"
            rows.append([target.name, target.tested, program, _format_limits(target)])
    return [["Device", "Tested", "`program`", "Limits"], *rows]


def _build_deploy_hook_rows(_present: Rows) -> Rows:
    rows = [
        [
            target.name,
            target.tested,
            f"`{target.acmesh_hook}`",
            _format_variables(target),
            target.side_effects,
            _format_limits(target),
        ]
        for target in list_offered_targets(TargetGroup.REMOTE)
        if target.acmesh_hook
    ]
    return [["Device", "Tested", "`ACMESH_HOOK`", "Variables", "Each delivery", "Limits"], *rows]


def _format_limits(target: Target) -> str:
    key_types = f"key types: {', '.join(target.key_types)}" if target.key_types else ""
    return "; ".join(filter(None, (target.limitations, key_types)))


def _format_variables(target: Target) -> str:
    """Return a target's variables, with the values that don't depend on an answer."""
    return ", ".join(
        f"`{name}`" if list_placeholders(value) else f"`{name}: {json.dumps(value)}`"
        for name, value in target.env.items()
    )


TABLES: Mapping[str, Mapping[str, Table]] = {
    "docs/deployment/targets.md": {
        "Targets on a Linux host": partial(_build_command_rows, TargetGroup.LOCAL),
        "Targets on another system": partial(_build_command_rows, TargetGroup.REMOTE),
        "Targets that check client certificates": partial(_build_command_rows, TargetGroup.TRUST),
        "Targets without an install command": _build_download_rows,
    },
    "docs/deployment/devices.md": {
        "Devices with an ACME client": _build_acme_client_rows,
        "Devices with a destination program": _build_destination_program_rows,
        "Devices with an acme.sh deploy hook": _build_deploy_hook_rows,
    },
}
