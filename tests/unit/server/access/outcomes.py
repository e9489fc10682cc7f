"""Sends the request of a route, and compares the outcome with the route table."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch
from urllib.parse import urlencode

from acme_manager.domain.audit.actions import AUDIT_ACTIONS
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.refs import ObjectKind
from tests.unit.server.access.harness import ACME_DOMAIN, CONFIDENTIAL, Reply, Scene
from tests.unit.server.access.principals import KEY_DOWNLOADERS, KEY_READERS, OTHER_TEAM, OUTSIDERS, Principal
from tests.unit.server.access.routes import NO_BODY, Route, fill_placeholders

_UNAUDITED_WRITES = {  # periodic reports of agents
    "POST /api/v1/certificate/report",
    "POST /api/v1/discovery",
    "POST /api/v1/endpoint-checks/<id>",
}


def is_success(route: Route, reply: Reply) -> bool:
    if route.status:
        return reply.status == route.status
    sent_to_login = reply.location.startswith("login") and "ended" not in reply.location
    return reply.status < 400 and not sent_to_login and route.shows in reply.text + reply.location


def is_refusal(route: Route, reply: Reply) -> bool:
    if is_success(route, reply):
        return route.skips_silently
    if route.acme is not NO_BODY:  # RFC 8555 answers a wrong signature with 400
        return reply.status in {400, 401, 403, 404}
    return reply.status < 400 or reply.status in {401, 403, 404, route.refused_with}


def build_request(scene: Scene, route: Route) -> tuple[str, str, Any]:
    """Return the path of a route's request, the kind of its body, and the body."""
    path = fill_placeholders(route.path, scene.values) or route.rule.partition(" ")[2]
    if route.query:
        path += "?" + urlencode(fill_placeholders(route.query, scene.values))
    kind = next((kind for kind in ("json", "form", "acme") if getattr(route, kind) is not NO_BODY), "")
    body = fill_placeholders(getattr(route, kind), scene.values) if kind else None
    return path, kind, body


async def violations(scene: Scene, route: Route, principal: Principal) -> list[str]:
    """Send a route's request as a principal, and return how the outcome differs from the matrix."""
    path, kind, body = build_request(scene, route)
    await scene.harness.base.collections.flush()  # or the request would store the observations of the set-up
    before = scene.snapshot()
    audit = scene.services.audit
    log_entry = audit._log_and_count_entry
    entries: list[AuditRecord] = []

    def record_and_log_entry(entry: AuditRecord) -> None:
        entries.append(entry)
        log_entry(entry)

    with patch.object(audit, "_log_and_count_entry", record_and_log_entry):
        reply = await scene.send(principal, "HEAD" if route.head else route.method, path, kind, body)
    after = scene.snapshot()
    changed = sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))

    failures = [*_outcome_violations(route, principal, reply, changed)]
    failures += _disclosures(route, principal, reply, request=path + json.dumps(body))
    if route.is_write and principal in route.allowed:
        failures += _audit_violations(route, entries)
    return [f"{route.rule} as {principal.name}: {violation}" for violation in failures]


def _outcome_violations(route: Route, principal: Principal, reply: Reply, changed: list[str]) -> Iterator[str]:
    summary = f"{reply.status} {reply.location} {reply.text[:200] if reply.text.startswith('{') else ''}"
    if principal not in route.allowed:
        if not is_refusal(route, reply):
            yield f"not refused: {summary}"
        if changed:
            yield f"not allowed, but changed {changed}"
    elif not is_success(route, reply):
        yield f"not allowed: {summary}"
    elif route.is_write and not changed:
        yield "allowed, but changed nothing"
    elif route.method == "GET" and changed:
        yield f"a GET changed {changed}"
    elif principal in OTHER_TEAM and any("/shop/" in f"{key}/" for key in changed):
        yield f"changed records of another team: {changed}"


def _audit_violations(route: Route, entries: list[AuditRecord]) -> Iterator[str]:
    if not entries and route.rule not in _UNAUDITED_WRITES:
        yield "wrote no audit entry: give the route an action"
    # The summary of a bulk change needs no subject, because each object has its own entry.
    with_subject = {
        entry.action for entry in entries if entry.object and entry.object_kind != ObjectKind.REQUEST_TARGET
    }
    for entry in entries:
        if entry.action not in AUDIT_ACTIONS:
            yield f"the audit action {entry.action} has no label: add it to AUDIT_ACTIONS"
        elif (entry.object or AUDIT_ACTIONS[entry.action].object) and entry.action not in with_subject:
            yield f"the audit entry {entry.action} has no subject: call set_audit_subject"


def _disclosures(route: Route, principal: Principal, reply: Reply, request: str) -> Iterator[str]:
    is_key_download = route.rule in {"POST /ui/certificate-key", "POST /api/v1/certificates/key"}
    if "PRIVATE KEY-----" in reply.text and principal not in (KEY_DOWNLOADERS if is_key_download else KEY_READERS):
        yield "got a private key"
    if reply.has_keys and not route.sends_keys:
        yield "got a private key or a backup: set sends_keys, which tests the route over plain HTTP"
    if principal in OUTSIDERS and not route.discloses:
        secrets = CONFIDENTIAL if principal is Principal.ACME_ACCOUNT else (*CONFIDENTIAL, ACME_DOMAIN)
        for text in secrets:
            if text in reply.text + reply.location and text not in request:
                yield f"learned {text}"
