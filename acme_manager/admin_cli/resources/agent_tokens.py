"""Tells from a token's record in the API what an agent token without names can access."""

from __future__ import annotations

from acme_manager.admin_cli.api.client import JsonObject


def is_agent_with_implied_names(token: JsonObject) -> bool:
    """Return True if an agent token has kept all names from an earlier release, or from its time as an API token."""
    return _is_agent_without_names(token) and not token.get("certificates")


def is_agent_without_certificates(token: JsonObject) -> bool:
    """Return True if an agent token can access no certificate."""
    return _is_agent_without_names(token) and bool(token.get("has_read_only_bindings"))


def _is_agent_without_names(token: JsonObject) -> bool:
    return token.get("machine") == "agent" and not token.get("domains") and not token.get("installs")
