"""Compares responses and records, to detect leaks between owners."""

from __future__ import annotations

import re
from collections.abc import Mapping

from tests.unit.server.api.harness import Api
from tests.unit.server.web.browser import Page

SECRETS = {"zqhidden"}  # values of variables, keys and hashes, which are never shown
NONEXISTENT_NAMES = {
    "owner": "zqnobody",
    "name": "zqnone",
    "alert": "0123456789ab",
    "domain": "zqnowhere.example",
    "token": "zqnotoken",
    "operation": "99",
    "host": "nobodys-host",
    "machine": "zqnomachine",
    "seen": "zqnothing",
    "endpoint": "zqnoendpoint",
}


def snapshot(api: Api) -> dict[str, bytes]:
    """Return all shared and stored records, except the audit log."""
    kept = {key: value for key, value in api.harness.cluster.items("") if not key.startswith(("audit/", "session-"))}
    versions = {key: b"%d" % len(found) for key, found in api.harness.storage._histories.items() if "audit" not in key}
    return kept | versions


def dump_response(page: Page) -> str:
    return page.body + "\n".join(f"{name}: {value}" for name, value in page.headers.items())


def normalize_response(page: Page, things: Mapping[str, str]) -> tuple[int, str]:
    text = re.sub(r"after=[\w-]+", "", page.body.replace(page.headers["X-Request-ID"], ""))
    for name in ("owner", "name", "domain", "token", "host", "alert"):
        text = text.replace(things[name], "…")
    return page.status, text
