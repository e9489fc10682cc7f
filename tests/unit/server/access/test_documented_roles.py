"""Compares the permission matrix in the manual with the route table, which test_matrix.py compares with the server."""

from __future__ import annotations

import re
from pathlib import Path

import attrs
import pytest

from acme_manager.domain.access.token import Scope
from tests.unit.server.access.harness import open_scene
from tests.unit.server.access.outcomes import violations
from tests.unit.server.access.principals import Principal
from tests.unit.server.access.routes import ROUTES

PAGE = Path(__file__).parents[4] / "docs/access/roles.md"
PRINCIPALS_BY_COLUMN = {
    "Administrator": Principal.ADMINISTRATOR,
    "Auditor": Principal.AUDITOR,
    "Team member": Principal.MEMBER,
    "API token": Principal.PLAIN_TOKEN,
    "Host token": Principal.HOST_TOKEN,
}
# The exceptions have routes or objects of their own.
REFUSING_CELLS = {"No", "The token itself", "Only the team's contact", "Only alerts about enrolled certificates"}
SCOPES_BY_CELL = {
    "Any scope except `view`": set(Scope) - {Scope.VIEW},
    "Any scope except `report`": set(Scope) - {Scope.REPORT},
    **{f"`{scope}`": {scope} for scope in Scope},
}
RULES_BY_ACTION = {
    "List, search, view and export certificates, view their hosts": [
        "GET /ui/certificate",
        "GET /ui/certificates-csv",
        "GET /ui/hosts",
        "GET /api/v1/certificates",
        "GET /api/v1/certificates/details",
        "GET /api/v1/search",
        "GET /api/v1/hosts",
    ],
    "View alerts and monitored endpoints": ["GET /ui/endpoints", "GET /api/v1/alerts", "GET /api/v1/endpoints"],
    "Download certificates, list deleted certificates": [
        "GET /ui/certificate-file",
        "GET /ui/certificates-deleted",
        "GET /api/v1/certificates/download",
        "GET /api/v1/certificates/deleted",
    ],
    "Download private keys that the server generated": [
        "POST /ui/certificate-key",
        "POST /api/v1/certificates/key",
        "POST /api/v1/certificates/pkcs12",
    ],
    "Request certificates": ["POST /ui/certificate-request", "POST /api/v1/certificate"],
    "Edit and renew certificates, replace a key": [
        "POST /ui/certificate-update",
        "POST /ui/certificate-renew",
        "POST /ui/certificate-replace-key",
        "PUT /api/v1/certificate",
        "POST /api/v1/certificate/renew",
        "POST /api/v1/certificate/replace-key",
    ],
    "Revoke, delete and restore certificates": [
        "POST /ui/certificate-revoke",
        "POST /ui/certificate-delete",
        "POST /ui/certificate-restore",
        "DELETE /api/v1/certificate/<name>",
        "POST /api/v1/certificate/restore",
    ],
    "Report discovered certificates": ["POST /ui/findings-add", "POST /api/v1/discovery/import"],
    "Enroll hosts, lock hosts out": [
        "POST /ui/host-add",
        "POST /ui/host-lock-out",
        "POST /api/v1/enrollments",
        "POST /api/v1/hosts/lock-out",
    ],
    "View tokens": ["GET /ui/tokens", "GET /api/v1/token"],
    "Create, rotate and revoke tokens": [
        "POST /ui/token-create",
        "POST /ui/token-rotate",
        "POST /ui/token-revoke",
        "POST /api/v1/token",
        "POST /api/v1/token/<token_id>/rotate",
        "DELETE /api/v1/token/<token_id>",
    ],
    "Review the access of a person, token or team": ["GET /ui/user-offboard", "GET /api/v1/access-review"],
    "Add users, change their roles": ["POST /ui/users", "POST /ui/user-role", "POST /api/v1/users"],
    "Offboard users, complete the review of a restore": [
        "POST /ui/user-offboard",
        "POST /ui/user-readmit",
        "POST /ui/restore-review",
        "POST /api/v1/users/offboard",
        "POST /api/v1/users/readmit",
        "POST /api/v1/restore-review/complete",
    ],
    "View teams": ["GET /ui/team-details", "GET /api/v1/team"],
    "Create, edit and delete teams": [
        "POST /ui/team",
        "POST /ui/team-remove",
        "PUT /api/v1/team/<owner>",
        "DELETE /api/v1/team/<owner>",
    ],
    "Approve or deny approval requests": [
        "POST /ui/approval-approve",
        "POST /ui/approval-deny",
        "POST /api/v1/approvals/<id>/approve",
        "POST /api/v1/approvals/<id>/deny",
    ],
    "Read the audit log": ["GET /ui/audit", "GET /api/v1/audit"],
    "Verify the audit log, view the compliance report": [
        "GET /ui/audit-verify",
        "GET /ui/readiness",
        "GET /api/v1/audit/verify",
        "GET /api/v1/reports/compliance",
    ],
    "View bulk operations and notification receivers": [
        "GET /ui/operations",
        "GET /ui/notifications",
        "GET /api/v1/operations",
        "GET /api/v1/receivers",
    ],
    "Run bulk operations, transfer certificates": [
        "POST /ui/operation-start",
        "POST /ui/certificates-transfer",
        "POST /api/v1/operations/renew",
        "POST /api/v1/operations/transfer",
    ],
    "Add, change and delete issuers and DNS credentials": [
        "PUT /api/v1/issuers/<name>",
        "DELETE /api/v1/issuers/<name>",
        "PUT /api/v1/dns/credentials/<name>",
        "DELETE /api/v1/dns/credentials/<name>",
    ],
    "Approve ACME clients": ["POST /ui/acme-client-approve", "POST /api/v1/acme-account/approve"],
    "Manage roots of the private CA, revoke by serial number": [
        "POST /ui/root-add",
        "POST /ui/private-ca",
        "POST /api/v1/issuers/<name>/roots",
        "POST /api/v1/issuers/<name>/revocations",
    ],
    "Remove nodes, test DNS providers, manage and test notification receivers": [
        "POST /ui/cluster-forget",
        "POST /ui/dns-test",
        "POST /ui/receiver-edit",
        "POST /ui/notifications-test",
        "DELETE /api/v1/cluster/nodes/<name>",
        "POST /api/v1/dns/test",
        "PUT /api/v1/receivers/<name>",
        "POST /api/v1/receivers/<name>/test",
    ],
}


def read_permission_matrix() -> dict[str, dict[str, str]]:
    """Return the cells of the manual's table, by action and column heading."""
    section = PAGE.read_text().partition("## Permission matrix")[2].partition("\n#")[0]
    section = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", section)
    head, *rows = (line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| "))
    return {action: dict(zip(head[1:], cells, strict=True)) for action, *cells in rows}


def test_every_documented_action_has_routes() -> None:
    assert list(read_permission_matrix()) == list(RULES_BY_ACTION)


@pytest.mark.parametrize("action", RULES_BY_ACTION)
def test_documented_roles_are_those_that_the_routes_allow(action: str) -> None:
    cells = read_permission_matrix()[action]
    documented = {PRINCIPALS_BY_COLUMN[column]: cell not in REFUSING_CELLS for column, cell in cells.items()}
    documented[Principal.READ_TOKEN] = Scope.READ in SCOPES_BY_CELL.get(cells["API token"], ())
    documented[Principal.VIEW_TOKEN] = Scope.VIEW in SCOPES_BY_CELL.get(cells["API token"], ())
    for rule in RULES_BY_ACTION[action]:
        route = next(route for route in ROUTES if route.rule == rule)
        is_api = " /api/" in rule  # team members use only the web UI
        expected = documented | {Principal.MEMBER: False} if is_api else documented
        assert {principal: principal in route.allowed for principal in expected} == expected, rule


def list_documented_scopes():
    for action, cells in read_permission_matrix().items():
        if cells["API token"] not in REFUSING_CELLS:
            for rule in RULES_BY_ACTION.get(action, ()):
                yield pytest.param(rule, SCOPES_BY_CELL[cells["API token"]], id=rule)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("rule", "scopes"), list(list_documented_scopes()))
async def test_documented_scope_is_necessary_and_sufficient(rule, scopes, tmp_path):
    route = next(route for route in ROUTES if route.rule == rule)
    if " /api/" in rule:  # a token with only `report` can't log in
        assert (Principal.REPORT_TOKEN in route.allowed) == (Scope.REPORT in scopes)
    other_scopes = sorted(set(Scope) - scopes - {Scope.VIEW})
    sufficient_scopes = sorted(scopes - {Scope.REPORT})
    async with open_scene(tmp_path, route.given) as scene:
        if len(scopes) == 1:
            await scene.replace_plain_token(*other_scopes)
            assert not await violations(scene, attrs.evolve(route, allowed=Principal(0)), Principal.PLAIN_TOKEN)
        for scope in sufficient_scopes[:1] if route.is_write else sufficient_scopes:
            await scene.replace_plain_token(scope)
            assert not await violations(scene, route, Principal.PLAIN_TOKEN), scope


async def test_token_whose_patterns_exclude_nothing_can_silence_alerts(tmp_path):
    route = next(route for route in ROUTES if route.rule == "POST /api/v1/alerts/<id>/silence")
    async with open_scene(tmp_path, route.given) as scene:
        await scene.replace_plain_token(Scope.UPDATE, issuers=("*", "other"))
        assert not await violations(scene, route, Principal.PLAIN_TOKEN)
