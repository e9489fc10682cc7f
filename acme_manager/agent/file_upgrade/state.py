"""Completes a state file of an earlier release. The next write stores the result."""

from __future__ import annotations

from typing import Any


def upgrade_state_document(document: dict[str, Any]) -> None:
    """Add the fields that a release before 0.6.0 did not write, as far as their defaults would be wrong."""
    document.setdefault("commands", {})
    deployments = document.setdefault("deliveries", {})
    for identity in document["commands"]:
        deployments.setdefault(identity, {})
    for section in document.get("hosts", {}).values():
        for identity in section["commands"]:
            section["deliveries"].setdefault(identity, {})
    for delivery in document.get("handovers", {}).values():
        delivery.setdefault("offered", {"fingerprint": delivery.get("version", "")})
        delivery.setdefault("received", {"fingerprint": delivery.get("has", "")})
    document["targets"] = _derive_targets(document) | document.get("targets", {})


def _derive_targets(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the targets of deliveries that recorded none. Those used the entry's own identity and domain."""
    targets: dict[str, dict[str, Any]] = {}
    for key, delivery in document.get("handovers", {}).items():
        destination_name, _, identity = key.partition(" ")
        entry = document["certificates"].get(identity)
        if delivery.get("has") and entry is not None:
            target = {"identity": identity, "domain": entry["domain"], "names": [entry["domain"]]}
            targets.setdefault(destination_name, {})[identity] = target
    return targets
