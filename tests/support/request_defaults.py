"""Builds certificate requests with the defaults that a user of the CLI gets, which differ from those of the API."""

from __future__ import annotations

from typing import Any

from acme_manager.admin_cli.declarative.model import NEW_CERTIFICATE_DEFAULTS


def with_cli_defaults(**fields: Any) -> dict[str, Any]:
    """Return the body of an API request, or an entry for the agent's configuration. `fields` override the defaults."""
    return {**NEW_CERTIFICATE_DEFAULTS, **fields}
