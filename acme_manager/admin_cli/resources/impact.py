"""Asks the server what stops working after an action, and describes the answer."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, ApiClient, JsonObject
from acme_manager.admin_cli.messages.text import format_time
from acme_manager.admin_cli.parsing.object_names import format_id

DEFAULT_KEY_TYPE = "ec256"  # of a certificate that sets no key type
_MAX_OBJECTS_PER_REQUEST = 1000
_MAX_UPDATES_PER_REQUEST = 20  # each has lists of names, and a request can have 1 MiB
_MAX_PRINTED_DEPENDENTS = 20


def post_impact_request(client: ApiClient, body: JsonObject) -> list[JsonObject]:
    """Return the impacts of an action. Raises ApiError."""
    return list(client.post("/impact", body, timeout_seconds=ORDER_TIMEOUT_SECONDS)["impacts"])


def fetch_impacts(client: ApiClient, action: str, **objects_by_field: Sequence[object]) -> list[JsonObject]:
    """Return the impact of an action on each object. Raises ApiError."""
    impacts: list[JsonObject] = []
    batch_size = _MAX_UPDATES_PER_REQUEST if action == "update" else _MAX_OBJECTS_PER_REQUEST
    for field, objects in objects_by_field.items():
        for start in range(0, len(objects), batch_size):
            body = {"action": action, field: objects[start : start + batch_size]}
            impacts += post_impact_request(client, body)
    return impacts


def fetch_impacts_after_deletions(
    client: ApiClient, field: str, names: Sequence[str], certificate_ids: Sequence[str]
) -> list[JsonObject]:
    """Return the impact of deleting issuers or DNS credentials, once these certificates are deleted. Raises ApiError.

    Certificates that don't fit into the request still count as dependents.
    """
    body = {"action": "delete", field: names, "certificates": certificate_ids[: _MAX_OBJECTS_PER_REQUEST - len(names)]}
    return [impact for impact in client.post("/impact", body)["impacts"] if impact["kind"] != "certificate"]


def get_previewed_revocation(impact: JsonObject | None) -> bool | None:
    """Return the server's decision whether a deletion revokes a certificate; None if there is no preview.

    A deletion sends this value, so that exactly what the user has confirmed happens.
    """
    return bool(impact.get("revokes")) if impact and impact["exists"] else None


def is_noteworthy(impact: JsonObject) -> bool:
    """Return True if an impact has dependents or warnings."""
    return bool(impact["in_use"] or impact.get("warnings"))


def describe_impact(impact: JsonObject) -> list[str]:
    """Return the summary of an impact, one line for each of the most urgent dependents, and the warnings."""
    dependents = impact["dependents"][:_MAX_PRINTED_DEPENDENTS]
    lines = [impact["summary"], *(f"  {_describe_dependent(dependent)}" for dependent in dependents)]
    if impact["dependent_count"] > len(dependents):
        lines.append(f"  and {impact['dependent_count'] - len(dependents)} more")
    return [*lines, *(f"Warning: {warning}" for warning in impact.get("warnings", ()))]


def _describe_dependent(dependent: JsonObject) -> str:
    details = ", ".join(filter(None, (dependent["service"], format_id(dependent["certificate"] or ""))))
    name = f"{dependent['name']} ({details})" if details else dependent["name"]
    outage = f" Outage: {format_time(dependent['outage_at'])}." if dependent["outage_at"] else ""
    return f"{name}: {dependent['effect']}{outage}"
