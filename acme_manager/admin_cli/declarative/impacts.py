"""Adds to a plan what its changes do to hosts and clients, and keeps `apply --yes` from cutting them off."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.declarative.changes import Change
from acme_manager.admin_cli.declarative.model import CERTIFICATE, DNS_CREDENTIALS, ENDPOINT, ISSUER, TOKEN
from acme_manager.admin_cli.messages.errors import CliError
from acme_manager.admin_cli.messages.text import format_count
from acme_manager.admin_cli.resources.impact import (
    DEFAULT_KEY_TYPE,
    fetch_impacts,
    fetch_impacts_after_deletions,
    get_previewed_revocation,
)
from acme_manager.common.portable.object_ids import strip_default_owner

_NARROWING_KEYS = {
    CERTIFICATE.noun: {"issuer", "domain", "san", "key_type", "reuse_key"},
    TOKEN.noun: {"scope", "domains", "issuers", "installs"},
    DNS_CREDENTIALS.noun: {"zones", "owners"},
}
_UPDATE_FIELDS = {
    CERTIFICATE.noun: "certificate_updates",
    TOKEN.noun: "token_updates",
    DNS_CREDENTIALS.noun: "dns_credentials_updates",
}


def add_impacts(client: ApiClient, changes: Sequence[Change]) -> list[Change]:
    """Return the changes with their impacts."""
    objects_by_request = defaultdict[tuple[str, str], dict[str, object]](dict)  # by action and field, then by ID
    for change in changes:
        action = _get_analyzed_action(change)
        object_id = _get_object_id(change)
        if action == "update":
            objects_by_request[action, _UPDATE_FIELDS[change.kind.noun]][object_id] = _describe_update(change)
        elif action:
            objects_by_request[action, change.kind.section][object_id] = object_id
    impacts: dict[tuple[str, str, str], JsonObject] = {}
    deleted_ids = [change.name for change in changes if change.kind is CERTIFICATE and change.action == "delete"]
    for (action, field), objects in objects_by_request.items():
        if field in {ISSUER.section, DNS_CREDENTIALS.section}:
            fetched = fetch_impacts_after_deletions(client, field, list(objects), deleted_ids)
        else:
            fetched = fetch_impacts(client, action, **{field: list(objects.values())})
        for impact in fetched:
            impacts[action, impact["kind"], impact["id"]] = impact
    return [
        _add_impact(change, impacts.get((_get_analyzed_action(change), change.kind.noun, _get_object_id(change))))
        for change in changes
    ]


def _add_impact(change: Change, impact: JsonObject | None) -> Change:
    if change.kind is CERTIFICATE and change.action == "delete":
        note = "is revoked, as a client certificate" if get_previewed_revocation(impact) else "is not revoked"
        return change._replace(impact=impact, note=note)
    return change._replace(impact=impact)


def list_disruptive_changes(changes: Sequence[Change]) -> list[Change]:
    """Return the changes that take away something that is in use, or whose use is unknown."""
    return [
        change
        for change in changes
        if change.confirmation_reason
        or (_get_analyzed_action(change) and (not change.impact or change.impact["in_use"]))
    ]


def needs_confirmation(change: Change) -> bool:
    """Return True if the server refuses a certificate's update, or a new issuer, without `allow_in_use`."""
    if change.confirmation_reason:
        return True
    impact = change.impact or {}
    return bool(impact.get("needs_confirmation") or impact.get("lost_names"))  # 0.7.0 has only `lost_names`


def reject_disruptive_changes(changes: Sequence[Change]) -> None:
    """Raise CliError if a change deletes or renames something that is in use, or whose use is unknown.

    An update counts only for DNS credentials, or if the server asks for a confirmation.
    Existing jobs rely on other updates, for example to narrow a token.
    """
    disruptive = [
        change
        for change in list_disruptive_changes(changes)
        if change.action in {"delete", "rename"} or change.kind is DNS_CREDENTIALS or needs_confirmation(change)
    ]
    if not disruptive:
        return
    lines = [f"the plan has {format_count(len(disruptive), 'change')} to resources in use. Nothing was changed."]
    for change in disruptive:
        summary = change.impact["summary"] if change.impact else "The server can't tell whether it is in use."
        summary = change.confirmation_reason or summary
        lost_names = change.impact["lost_names"] if change.impact else ()
        if lost_names:
            summary = f"Loses {', '.join(lost_names)}. {summary}"
        name = strip_default_owner(change.old_name or change.name)
        lines.append(f"  - {change.action} {change.kind.noun} {name}: {summary}")
    raise CliError(
        "\n".join(lines),
        "Correct the files, or move the hosts and clients to other resources first. To apply these changes anyway, "
        "add --allow-in-use.",
    )


def _get_analyzed_action(change: Change) -> str:
    """Return the action of the impact analysis, or an empty string for a change that takes nothing away.

    A renamed token keeps its secret.
    """
    if change.kind is ENDPOINT:
        return ""
    if change.action == "rename" and change.kind is CERTIFICATE:
        return "rename" if _get_object_id(change).partition("/")[0] == change.settings["owner"] else "transfer"
    if change.action == "delete":
        return "delete"
    if change.action == "replace" and change.kind is TOKEN:
        return "replace"
    may_narrow = not _NARROWING_KEYS.get(change.kind.noun, set()).isdisjoint(change.changed_keys)
    return "update" if change.action in {"update", "replace"} and may_narrow else ""


def _describe_update(change: Change) -> JsonObject:
    settings = change.settings
    if change.kind is CERTIFICATE:
        update: JsonObject = {"id": _get_object_id(change), "names": [settings["domain"], *settings.get("san", ())]}
        if "issuer" in change.changed_keys:
            update["issuer"] = settings["issuer"]
        if "key_type" in change.changed_keys:
            update["key_type"] = settings.get("key_type") or DEFAULT_KEY_TYPE
        if "reuse_key" in change.changed_keys and not settings.get("reuse_key"):
            update["reuse_key"] = False
        return update
    keys = _NARROWING_KEYS[change.kind.noun]
    if "installs" not in change.changed_keys:
        keys = keys - {"installs"}
    return {"id": _get_object_id(change), **{key: settings.get(key, []) for key in keys}}


def _get_object_id(change: Change) -> str:
    if change.existing is None:
        return ""
    return str(change.existing.record["id"]) if change.kind is TOKEN else change.existing.name
