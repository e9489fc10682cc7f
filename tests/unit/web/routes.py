"""The table of all UI routes, with a sample request and the required role for each.

Tests iterate over this table, and fail if a route is missing from it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from urllib.parse import urlencode

import attrs

from tests.fakes.pki_engine import ROOT_FINGERPRINT
from tests.unit.api.world import Api


class Who(Enum):
    """The minimum role that a route requires."""

    STRANGER = "has not logged in"
    PUBLIC = "anybody, where ui.public_read is set"
    OWNER = "has logged in"
    SCOPED = "owns it, and has the scope"
    ADMIN = "administrator"


@attrs.frozen(kw_only=True)
class Get:
    """A GET route. `query` selects an object, with the placeholders of `planting.Things`; `html` is False for files."""

    who: Who
    query: Mapping[str, str] = {}
    about_one: bool = False  # belongs to an owner, and is not found for other owners
    html: bool = True


@attrs.frozen(kw_only=True)
class Post:
    """A POST route. `fields` are the values that the form's page would submit."""

    who: Who
    fields: Mapping[str, str] = {}


_NAMED = {"owner": "{owner}", "name": "{name}"}
_ROOT = {"issuer": "private", "fingerprint": ROOT_FINGERPRINT}
_PLAIN = {"owner": "{owner}", "issuer": "test", "domain": "{domain}"}

GETS: Mapping[str, Get] = {
    "ui_home.home": Get(who=Who.PUBLIC),
    "ui_find.find": Get(who=Who.PUBLIC, query={"q": "{domain}"}),
    "ui_login.login_page": Get(who=Who.STRANGER, query={"next": "certificates?q={name}"}),
    "ui_login.begin": Get(who=Who.STRANGER),
    "ui_login.finish": Get(who=Who.STRANGER, query={"state": "x", "code": "{token}"}),
    "ui_events.events": Get(who=Who.PUBLIC, html=False),
    "ui_audit.audit": Get(who=Who.OWNER),
    "ui_readiness.readiness": Get(who=Who.ADMIN),
    "ui_readiness.as_csv": Get(who=Who.ADMIN, html=False),
    "ui_readiness.as_cyclonedx": Get(who=Who.ADMIN, html=False),
    "ui_audit.export_matches": Get(who=Who.OWNER, html=False),
    "ui_audit.verify": Get(who=Who.ADMIN),
    "ui_certificates.certificates": Get(who=Who.PUBLIC),
    "ui_certificates.export": Get(who=Who.PUBLIC, html=False),
    "ui_hosts.hosts": Get(who=Who.PUBLIC),
    "ui_hosts.choose": Get(who=Who.ADMIN),
    "ui_hosts.ask": Get(who=Who.ADMIN, query={"id": "{machine}"}),
    "ui_emergencies.lock_out_page": Get(who=Who.ADMIN, query={"owner": "{owner}", "host": "{host}"}),
    "ui_emergencies.replace_key_page": Get(who=Who.SCOPED, query=_NAMED, about_one=True),
    "ui_fleet.inventory": Get(who=Who.PUBLIC),
    "ui_fleet.export": Get(who=Who.PUBLIC, html=False),
    "ui_findings.findings": Get(who=Who.OWNER, query={"q": "{domain}"}),
    "ui_findings.export": Get(who=Who.OWNER, html=False),
    "ui_findings.finding": Get(who=Who.OWNER, query={"id": "{seen}"}, about_one=True),
    "ui_findings.add_page": Get(who=Who.OWNER),
    "ui_issuers.issuers": Get(who=Who.PUBLIC),
    "ui_private_ca.private_ca_page": Get(who=Who.ADMIN, query={"issuer": "private"}),
    "ui_private_ca.retire_page": Get(who=Who.ADMIN, query=_ROOT),
    "ui_dns.dns": Get(who=Who.PUBLIC),
    "ui_issuers.rate_limits": Get(who=Who.PUBLIC),
    "ui_cluster.cluster": Get(who=Who.PUBLIC),
    "ui_cluster.forget_page": Get(who=Who.ADMIN, query={"name": "node-9"}),
    "ui_tokens.tokens": Get(who=Who.PUBLIC),
    "ui_tokens.create_page": Get(who=Who.ADMIN),
    "ui_tokens.replace_page": Get(who=Who.ADMIN, query={"id": "{token}"}),
    "ui_tokens.rotate_page": Get(who=Who.ADMIN, query={"id": "{token}"}),
    "ui_tokens.revoke_page": Get(who=Who.ADMIN, query={"id": "{token}"}),
    "ui_teams.teams": Get(who=Who.ADMIN),
    "ui_teams.form": Get(who=Who.ADMIN, query={"owner": "{owner}"}),
    "ui_teams.remove_page": Get(who=Who.ADMIN, query={"owner": "{owner}"}),
    "ui_approvals.approvals": Get(who=Who.OWNER),
    "ui_certificate.certificate": Get(who=Who.PUBLIC, query=_NAMED, about_one=True),
    "ui_certificate_changes.request_page": Get(who=Who.SCOPED, query=_PLAIN, about_one=True),
    "ui_certificate_changes.update_page": Get(who=Who.SCOPED, query=_NAMED, about_one=True),
    "ui_certificate_changes.revoke_page": Get(who=Who.SCOPED, query=_NAMED, about_one=True),
    "ui_certificate_changes.delete_page": Get(who=Who.SCOPED, query=_NAMED, about_one=True),
    "ui_certificate.file": Get(who=Who.SCOPED, query=_PLAIN | {"part": "leaf"}, about_one=True, html=False),
    "ui_certificate.pkcs12_page": Get(who=Who.SCOPED, query=_PLAIN, about_one=True),
    "ui_operations.operations": Get(who=Who.ADMIN),
    "ui_acme_clients.clients": Get(who=Who.ADMIN),
    "ui_notifications.notifications": Get(who=Who.ADMIN),
    "ui_operations.operation": Get(who=Who.ADMIN, query={"id": "{operation}"}),
    "ui_operations.new_page": Get(who=Who.ADMIN, query={"owners": "{owner}"}),
    "ui_operations.abort_page": Get(who=Who.ADMIN, query={"id": "{operation}"}),
}

POSTS: Mapping[str, Post] = {
    "ui_login.logout": Post(who=Who.OWNER),
    "ui_login.change_owner": Post(who=Who.OWNER),
    "ui_cluster.forget": Post(who=Who.ADMIN, fields={"name": "node-9", "typed": "node-9"}),
    "ui_cluster.resync": Post(who=Who.ADMIN),
    "ui_private_ca.revoke_certificate": Post(who=Who.ADMIN, fields={"issuer": "private", "serial": "abc"}),
    "ui_private_ca.add_root": Post(who=Who.ADMIN, fields={"issuer": "private"}),
    "ui_private_ca.retire_root": Post(who=Who.ADMIN, fields=_ROOT | {"typed": "retire"}),
    "ui_dns.test": Post(who=Who.ADMIN, fields={"domain": "{domain}", "provider": "rfc2136"}),
    "ui_tokens.create": Post(who=Who.ADMIN, fields={"username": "{owner}", "scope": "read", "duration": "1d"}),
    "ui_tokens.replace": Post(who=Who.ADMIN, fields={"id": "{token}", "username": "{owner}", "scope": "read"}),
    "ui_tokens.rotate": Post(who=Who.ADMIN, fields={"id": "{token}"}),
    "ui_tokens.limit": Post(who=Who.ADMIN, fields={"id": "{token}"}),
    "ui_tokens.allow_renewal": Post(who=Who.ADMIN, fields={"id": "{token}"}),
    "ui_tokens.revoke": Post(who=Who.ADMIN, fields={"id": "{token}", "typed": "{owner}"}),
    "ui_teams.change": Post(who=Who.ADMIN, fields={"owner": "{owner}"}),
    "ui_teams.remove": Post(who=Who.ADMIN, fields={"owner": "{owner}"}),
    "ui_teams.subscribe": Post(who=Who.ADMIN, fields={"contact": "{owner}"}),
    "ui_approvals.approve": Post(who=Who.SCOPED, fields={"id": "x"}),
    "ui_approvals.deny": Post(who=Who.SCOPED, fields={"id": "x"}),
    "ui_approvals.withdraw": Post(who=Who.SCOPED, fields={"id": "x"}),
    "ui_approvals.dismiss": Post(who=Who.SCOPED, fields={"key": "{owner}/test/{domain}"}),
    "ui_acme_clients.show": Post(who=Who.ADMIN, fields={"id": "{token}"}),
    "ui_acme_clients.approve_client": Post(who=Who.ADMIN, fields={"account": "x", "token": "{token}"}),
    "ui_acme_clients.refuse_client": Post(who=Who.ADMIN, fields={"account": "x"}),
    "ui_acme_clients.clear": Post(who=Who.ADMIN),
    "ui_certificate_changes.request": Post(who=Who.SCOPED, fields=_PLAIN | {"domain": "new.{domain}"}),
    "ui_certificate_changes.check": Post(who=Who.SCOPED, fields=_PLAIN | {"domain": "new.{domain}"}),
    "ui_certificate_changes.dismiss": Post(who=Who.SCOPED, fields=_PLAIN | {"domain": "new.{domain}"}),
    "ui_certificate_changes.update": Post(who=Who.SCOPED, fields=_PLAIN | {"labels": "a=b"}),
    "ui_certificate_changes.check_update": Post(who=Who.SCOPED, fields=_PLAIN | {"labels": "a=b"}),
    "ui_certificate.renew": Post(who=Who.SCOPED, fields=_PLAIN),
    "ui_certificate.revoke_earlier": Post(who=Who.SCOPED, fields=_PLAIN),
    "ui_certificate_changes.revoke": Post(
        who=Who.SCOPED, fields=_PLAIN | {"reason": "superseded", "confirm": "{domain}"}
    ),
    "ui_certificate_changes.delete": Post(who=Who.SCOPED, fields=_PLAIN | {"confirm": "{domain}"}),
    "ui_certificate.restore": Post(who=Who.SCOPED, fields=_PLAIN),
    "ui_home.retry": Post(who=Who.SCOPED, fields=_PLAIN),
    "ui_home.dismiss": Post(who=Who.SCOPED, fields=_PLAIN | {"domain": "new.{domain}"}),
    "ui_hosts.dismiss": Post(who=Who.SCOPED, fields={"owner": "{owner}", "host": "{host}"}),
    "ui_hosts.redeliver": Post(who=Who.SCOPED, fields={"owner": "{owner}", "host": "{host}"}),
    "ui_hosts.make_line": Post(who=Who.ADMIN, fields={"certificate": "{owner}/test/{domain}"}),
    "ui_hosts.remove": Post(who=Who.ADMIN, fields={"machine": "{machine}:x", "typed": "{owner}"}),
    "ui_emergencies.lock_out_host": Post(who=Who.ADMIN, fields={"owner": "{owner}", "host": "{host}"}),
    "ui_emergencies.replace_key": Post(who=Who.SCOPED, fields=_PLAIN | {"reason": "keyCompromise"}),
    "ui_findings.leave": Post(who=Who.SCOPED, fields={"id": "{seen}", "why": "x", "until": "2027-11-24"}),
    "ui_findings.add": Post(who=Who.OWNER, fields={"text": "nothing"}),
    "ui_notifications.test": Post(who=Who.ADMIN, fields={"name": "operations"}),
    "ui_operations.new_with": Post(who=Who.ADMIN, fields={"serials": "01,02"}),
    "ui_operations.ask_labels": Post(who=Who.ADMIN, fields={"serials": "01,02"}),
    "ui_operations.label": Post(who=Who.ADMIN, fields={"owners": "{owner}", "add": "a=b"}),
    "ui_operations.ask_owner": Post(who=Who.ADMIN, fields={"serials": "01,02"}),
    "ui_operations.transfer": Post(who=Who.ADMIN, fields={"owners": "{owner}", "to": "{owner}"}),
    "ui_operations.preview": Post(who=Who.ADMIN, fields={"kind": "renew", "owners": "{owner}"}),
    "ui_operations.start": Post(who=Who.ADMIN, fields={"kind": "renew", "owners": "{owner}", "typed": "3"}),
    "ui_operations.pause": Post(who=Who.ADMIN, fields={"id": "{operation}"}),
    "ui_operations.resume": Post(who=Who.ADMIN, fields={"id": "{operation}"}),
    "ui_operations.abort": Post(who=Who.ADMIN, fields={"id": "{operation}", "typed": "abort"}),
    "ui_certificate.private_key": Post(who=Who.SCOPED, fields=_PLAIN),
    "ui_certificate.pkcs12_file": Post(who=Who.SCOPED, fields=_PLAIN | {"password": "a password of some length"}),
}

ELSEWHERE = frozenset(
    {
        "ui_login.login",
        "ui_assets.asset",
        "ui_home.without_slash",
        "ui_fleet.fleet",
        "ui_fleet.part",
        "ui_manual.entrance",
        "ui_manual.file",
        "ui_manual.folder",
    }
    | {"original.index", "original.certificates", "original.tokens"}
)
"""Routes with their own tests: the login, public files, images and redirects."""


def page_routes(api: Api) -> Iterator[tuple[str, str, str]]:
    """Return the method, path below `/ui/` and endpoint of every route outside the API."""
    for rule in api.app.url_map.iter_rules():
        if rule.endpoint.startswith(("ui_", "original.")) and rule.endpoint not in ELSEWHERE:
            for method in (rule.methods or set()) - {"HEAD", "OPTIONS"}:
                yield method, str(rule).removeprefix("/ui").removeprefix("/"), rule.endpoint


def filled(texts: Mapping[str, str], places: Mapping[str, str]) -> dict[str, str]:
    """Fill in the placeholders of a query or form."""
    return {name: text.format(**places) for name, text in texts.items()}


def gets(api: Api) -> Sequence[tuple[str, Get]]:
    """Return all GET routes by path."""
    return [
        (path, GETS[endpoint]) for method, path, endpoint in page_routes(api) if method == "GET" and endpoint in GETS
    ]


def posts(api: Api) -> Sequence[tuple[str, Post]]:
    """Return all POST routes by path."""
    return [
        (path, POSTS[endpoint]) for method, path, endpoint in page_routes(api) if method == "POST" and endpoint in POSTS
    ]


def address_of(path: str, one: Get, places: Mapping[str, str]) -> str:
    """Return the URL of a page, with its placeholders filled in."""
    query = urlencode(filled(one.query, places))
    return f"{path}?{query}" if query else path
