"""Saves a plan in a file, and verifies that a saved plan still describes what `apply` would do.

The file has the declarations, not requests to replay. `apply` computes the plan again from these declarations, and
continues only if the changes, and the versions of the resources that they concern, are the saved ones.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.contexts import Context
from acme_manager.admin_cli.declarative.changes import Change, Plan, PlanRequest
from acme_manager.admin_cli.declarative.mistakes import InvalidFile
from acme_manager.admin_cli.declarative.model import FORMAT_VERSION, MOVED_FROM
from acme_manager.admin_cli.declarative.parser import MAX_FILE_CHARACTERS, Declaration, parse_resource_file
from acme_manager.admin_cli.declarative.report import change_to_json
from acme_manager.admin_cli.declarative.server_state import omit_defaults
from acme_manager.admin_cli.local_io.files import MAX_INPUT_BYTES, read_text_file, write_file
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput

_PLAN_VERSION = 1
_TYPE_BY_KEY = {"url": str, "cluster_id": str, "prune": bool, "owners": list, "changes": list, "resources": dict}
_MAX_LISTED_DIFFERENCES = 20
_NEW_PLAN_ADVICE = "Save a new plan with 'acme-manager diff -f FILE --out PLAN', and review it."


class SavedPlan(NamedTuple):
    """The content of a plan file. `url` and `cluster_id` identify the server."""

    file_name: str
    url: str
    cluster_id: str
    request: PlanRequest
    changes: Sequence[JsonObject]

    def check_server(self, context: Context, cluster_id: str) -> None:
        """Raise InvalidInput for another server. The URL decides only if a cluster ID is unknown."""
        has_ids = bool(self.cluster_id and cluster_id)
        is_same_server = self.cluster_id == cluster_id if has_ids else self.url in context.urls
        if not is_same_server:
            raise InvalidInput(
                f"{self.file_name} was saved for another server, which had the URL {self.url}. Nothing was changed",
                f"Select that server with --context or ACME_MANAGER_URL. Otherwise: {_NEW_PLAN_ADVICE}",
            )

    def check_changes(self, plan: Plan) -> None:
        """Raise CliError unless a newly computed plan has exactly the saved changes."""
        differences = list(_list_differences(self.changes, [_record_change(change) for change in plan.changes]))
        if differences:
            raise self.describe_outdated(differences)

    def describe_outdated(self, differences: Sequence[str]) -> CliError:
        """Return the error for a plan that no longer fits the server."""
        lines = [f"the server has changed since {self.file_name} was saved. Nothing was changed."]
        lines += (f"  - {difference}" for difference in differences[:_MAX_LISTED_DIFFERENCES])
        if len(differences) > _MAX_LISTED_DIFFERENCES:
            lines.append(f"  - and {len(differences) - _MAX_LISTED_DIFFERENCES} more")
        return CliError("\n".join(lines), _NEW_PLAN_ADVICE)


def save_plan(path: Path, context: Context, request: PlanRequest, plan: Plan) -> None:
    """Write a plan file, which has no secrets. Raises InvalidInput, also if the file could not be read again."""
    sections = {
        section: [_get_written_keys(declaration) for declaration in declarations]
        for section, declarations in request.sections.items()
    }
    document = {
        "plan_version": _PLAN_VERSION,
        "url": context.urls[0],
        "cluster_id": plan.cluster_id,
        "prune": request.prune,
        "owners": list(request.owners),
        "changes": [_record_change(change) for change in plan.changes],
        "resources": {"version": FORMAT_VERSION, **sections},
    }
    if path.is_file() and not _is_saved_plan(path):
        raise InvalidInput(f"{path} exists, and is not a saved plan", "Give --out another name, or remove the file.")
    content = (json.dumps(document, indent=1) + "\n").encode()
    if len(content) > MAX_INPUT_BYTES or len(json.dumps(document["resources"])) > MAX_FILE_CHARACTERS:
        raise InvalidInput(
            f"the plan is too large: the limits are {MAX_FILE_CHARACTERS // 2**20} MiB for its resources, and "
            f"{MAX_INPUT_BYTES // 2**20} MiB in total",
            "Save a plan for each team's files, with --owner.",
        )
    write_file(path, content, private=False)


def _get_written_keys(declaration: Declaration) -> JsonObject:
    """Return the keys that a resource has in its file. For an issuer, `false` differs from an omitted key."""
    values = {**declaration.settings, MOVED_FROM.key: declaration.moved_from}
    return {key: value for key, value in values.items() if key in declaration.key_lines}


def _is_saved_plan(path: Path) -> bool:
    """Return False for a file that `--out` must not overwrite, such as a resource file. An empty file is replaced."""
    text = read_text_file(str(path))
    return not text or '"plan_version"' in text


def read_saved_plan(file_name: str) -> SavedPlan:
    """Read a plan file. Raises InvalidInput."""
    try:
        document = json.loads(read_text_file(file_name))
    except (ValueError, RecursionError):
        document = None
    if not isinstance(document, dict) or "plan_version" not in document:
        raise InvalidInput(
            f"{file_name} is not a saved plan, or is incomplete",
            f"{_NEW_PLAN_ADVICE} To apply a resource file, use -f.",
        )
    if document["plan_version"] != _PLAN_VERSION:
        raise InvalidInput(f"{file_name} was saved by a later version of acme-manager", "Upgrade acme-manager.")
    damaged = InvalidInput(f"the saved plan {file_name} is damaged", _NEW_PLAN_ADVICE)
    if not _has_valid_types(document):
        raise damaged
    try:
        sections = parse_resource_file(json.dumps(document["resources"]), file_name)
    except InvalidFile:
        raise damaged from None
    request = PlanRequest(sections, document["prune"], document["owners"])
    return SavedPlan(file_name, document["url"], document["cluster_id"], request, document["changes"])


def _has_valid_types(document: JsonObject) -> bool:
    return (
        all(isinstance(document.get(key), value_type) for key, value_type in _TYPE_BY_KEY.items())
        and all(isinstance(owner, str) for owner in document["owners"])
        and all(
            isinstance(change, dict) and isinstance(change.get("impact"), dict | None) for change in document["changes"]
        )
    )


def _record_change(change: Change) -> JsonObject:
    """Return a change with the state that it starts from. Of the server's record, only the version is included."""
    before: dict[str, Any] = {}
    if change.existing is not None:
        version = {key: change.existing.record.get(key) for key in ("id", "fingerprint", "updated_at")}
        before = omit_defaults({**change.existing.settings, **version})
    return change_to_json(change) | {"before": before}


def _list_differences(saved: Sequence[JsonObject], current: Sequence[JsonObject]) -> Iterator[str]:
    saved_by_title = {_format_title(change): change for change in saved}
    current_by_title = {_format_title(change): change for change in current}
    for title, change in saved_by_title.items():
        if title not in current_by_title:
            yield f"{title}: no longer applies"
        elif any(change.get(key) != current_by_title[title][key] for key in ("old_name", "fields", "before")):
            yield f"{title}: the resource has changed"
        elif _has_new_dependents(change, current_by_title[title]):
            yield f"{title}: further hosts or clients now use the resource"
    for title in current_by_title:
        if title not in saved_by_title:
            yield f"{title}: is now needed, but is not in the plan"


def _has_new_dependents(saved: JsonObject, current: JsonObject) -> bool:
    """Return True if a change affects more than the reviewer has seen. The dates in an impact may differ."""
    saved_impact = saved.get("impact") or {}
    current_impact = current["impact"] or {}
    has_new_hosts = any(host not in saved_impact.get("hosts", ()) for host in current_impact.get("hosts", ()))
    return has_new_hosts or current_impact.get("dependent_count", 0) > saved_impact.get("dependent_count", 0)


def _format_title(change: JsonObject) -> str:
    return " ".join(str(change.get(key)) for key in ("action", "kind", "name"))
