"""On every route, a token with name restrictions reaches only certificates whose names it covers completely."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urlencode

import pytest
import trio.testing

from acme_manager.common.config.ui import OidcConfig, resolve_login_rights
from acme_manager.domain.access.session import OidcIdentity, OidcOwner
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Scope
from acme_manager.server.web.access.viewer import SESSION_COOKIE
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.access.helpers import configure
from tests.unit.server.web.access.isolation import NONEXISTENT_NAMES, dump_response, normalize_response, snapshot
from tests.unit.server.web.browser import Browser, owner
from tests.unit.server.web.marked_data import ALICE as OWN
from tests.unit.server.web.marked_data import OwnerData, find_marker_words, open_planted
from tests.unit.server.web.routes import Role, address_of, fill_placeholders, get_routes, post_routes

pytestmark = [pytest.mark.usefixtures("reused_alert_count"), pytest.mark.exhaustive]

OTHER = OwnerData("alice", "zq")  # certificates of the same owner, with other names
API = (
    "/api/v1/certificate/metadata",
    "/api/v1/certificate/metadata?q=zq",
    "/api/v1/events",
    "/api/v1/audit",
    "/ratelimits",
    "/certificates",
    "/api/v1/certificate/attempts?name={name}",
    "/api/v1/certificate/attempts?issuer=test&domain=zqwanted.example",
    "/api/v1/certificate/reports?name={name}",
    "/api/v1/certificate/reports?issuer=test&domain={domain}",
    "/api/v1/certificate/metadata?issuer=test&domain={domain}",
    "/api/v1/certificate/test/{domain}",
    "/api/v1/certificate/{name}",
)


async def member(api: Api) -> Browser:
    """Log in a single sign-on user whose group has the same restrictions."""
    entry = OidcOwner("blog", "alice", COMBINABLE_SCOPES, ("mine*",))
    config = OidcConfig(issuer_url="https://login.test", client_id="acme", owners=(entry,))
    configure(api, oidc=config)
    identity = OidcIdentity(subject="1", username="ann", groups=("blog",))
    sessions, browser = api.services.access.sessions, Browser(api)
    browser.keep(
        SESSION_COOKIE,
        await sessions.encrypt_session(sessions.log_in_with_oidc("ann", resolve_login_rights(identity, config, {}))),
    )
    return browser


@pytest.mark.parametrize("by", ["token", "group"])
async def test_restricted_token_sees_no_other_certificates_of_its_owner(by: str) -> None:
    async with open_planted(OWN, OTHER) as api:
        fields = {"domains": ("mine*",), "limits_reading": True}
        alice, headers = await (member(api) if by == "group" else owner(api, **fields)), api.token(**fields)
        for path, route in get_routes(api):
            if path == "events" or route.who is Role.ADMIN:
                continue
            for ask in (alice.get, alice.json):
                address = address_of(path, route, OTHER.place)
                page = await ask(address)
                assert not find_marker_words(dump_response(page)) - find_marker_words(address), (address, page.status)
                if route.about_one and path not in {"certificate-request", "certificate-import", "csr-create"}:
                    assert page.status == 404, address
        for path in API:
            address = path.format(**OTHER.place)
            response = await api.client.get(address, headers=headers)
            assert not find_marker_words(await response.get_data(as_text=True)) - find_marker_words(address), address
            assert response.status_code == (404 if "zq" in address and "?q=" not in address else 200), address
        seen = await alice.get("certificates")
        assert "mineissued" in seen.text


NOTHING = NONEXISTENT_NAMES | {"owner": "alice"}
WRITES: tuple[tuple[str, str, dict[str, str] | None], ...] = (
    ("PUT", "/certificate", {"issuer": "test", "domain": "{domain}", "labels": "a=b"}),
    ("PUT", "/certificate", {"issuer": "test", "domain": "{domain}", "name": "{name}"}),
    ("POST", "/certificate/renew", {"issuer": "test", "domain": "{domain}"}),
    ("POST", "/certificate/pause", {"name": "{name}"}),
    ("POST", "/certificate/renew", {"name": "{name}"}),
    ("DELETE", "/certificate/test/{domain}", None),
    ("DELETE", "/certificate/{name}?revoke=true", None),
    ("POST", "/certificate/report", {"host": "{host}"}),
)


@pytest.mark.parametrize(
    ("by", "skipped_role"),
    [("token", Role.ADMIN), ("group", None), pytest.param("token", None, marks=pytest.mark.long)],
    ids=["token without admin routes", "group", "token"],
)
async def test_hidden_certificates_are_indistinguishable_from_missing_ones(by: str, skipped_role: Role | None) -> None:
    async with open_planted(OWN, OTHER) as api:
        fields = {"domains": ("mine*",), "limits_reading": True}
        alice, headers = await (member(api) if by == "group" else owner(api, **fields)), api.token(**fields)
        token = (await alice.get()).form("logout").values["form_token"]
        await api.harness.base.collections.flush()
        before = snapshot(api)
        for path, route in get_routes(api):
            if route.query and not path.startswith("login") and route.who is not skipped_role:
                for ask in (alice.get, alice.json):
                    pages = [
                        normalize_response(await ask(address_of(path, route, placeholders)), placeholders)
                        for placeholders in (OTHER.place, NOTHING)
                    ]
                    assert pages[0] == pages[1], path
        for path, form in post_routes(api):
            if path != "logout" and form.who is not skipped_role:
                for placeholders in (OTHER.place, NOTHING):
                    page = await alice.post(path, fill_placeholders(form.fields, placeholders) | {"form_token": token})
                    pages = [*pages[-1:], normalize_response(page, placeholders)]
                assert pages[0] == pages[1], path
        for method, path, body in (*(("GET", one.removeprefix("/api/v1"), None) for one in API if "{" in one), *WRITES):
            answers = []
            for placeholders in (OTHER.place, NOTHING):
                sent = body and fill_placeholders(body, placeholders)
                address = f"/api/v1{path.format(**placeholders)}"
                response = await api.client.open(address, method=method, json=sent, headers=headers)
                text = await response.get_data(as_text=True)
                for name in ("name", "domain"):
                    text = text.replace(placeholders[name], "…")
                own = {"x-request-id", "x-acme-manager-stamp", "content-length"}
                told = {name: value for name, value in response.headers.items() if name.lower() not in own}
                answers.append((response.status_code, told, text.replace(response.headers["X-Request-Id"], "")))
            assert answers[0] == answers[1], (method, path)
        api.services.hosts.reports.remove_host(f"alice/{NOTHING['host']}")
        await api.harness.base.collections.flush()
        after = snapshot(api)
        changed = {key for key in before | after if before.get(key) != after.get(key)}
        traces_of_removed_host = ("access-changes", f"hosts/alice/{NOTHING['host']}")
        assert changed <= {f"certificates/.acme-manager/{path}" for path in traces_of_removed_host}


async def test_restricted_token_sees_all_certificates_it_covers() -> None:
    async with open_planted(OWN) as api:
        limited = await owner(api, domains=("mine*",), limits_reading=True)
        whole = await owner(api, Scope.READ, Scope.CREATE, Scope.UPDATE, Scope.DELETE)
        for path, route in get_routes(api):
            if path == "alert-silence":  # the token sees the alert, but a silence applies to the whole owner
                assert (await limited.json(address_of(path, route, OWN.place))).status == 403
            elif path not in {"events", "audit"} and route.who is not Role.ADMIN:
                address = address_of(path, route, OWN.place)
                assert words_of(await limited.json(address)) == words_of(await whole.json(address)), address


def words_of(page: Any) -> set[str]:
    """Return the marker words in a response, except the token's own pattern."""
    return {word for word in page.body.replace('"', " ").split() if word.startswith("mine") and "*" not in word}


async def test_audit_log_shows_only_covered_certificates_and_own_actions() -> None:
    async with open_with_two_certificates(limits_reading=True) as (api, headers), audited(api):
        fields = {"owner": "alice", "status": 200}
        plant_entry(
            api.harness.audit, action="certificate.renew", object="alice/test/one.example", actor="API key", **fields
        )
        plant_entry(api.harness.audit, action="certificate.renew", object="alice/web", actor="API key", **fields)
        plant_entry(
            api.harness.audit, action="certificate.delete", object="alice/gone", actor="token t-alice-", **fields
        )
        found = await (await api.client.get("/api/v1/audit", headers=headers)).get_json()
        assert [entry["object"] for entry in found["entries"]] == ["alice/gone", *["alice/test/one.example"] * 2]


ONE = {"domain": "one.example", "issuer": "test"}
BOTH = {"domain": "two.example", "issuer": "test", "san": "one.example"}


@asynccontextmanager
async def open_with_two_certificates(**facts: Any) -> AsyncIterator[tuple[Api, Mapping[str, str]]]:
    """Open a node with one fully and one partly covered certificate, and yield the restricted token's headers too."""
    async with open_api() as api:
        for one in (ONE, BOTH, {**BOTH, "name": "web"}):
            await api.harness.certificates.request(ALICE, certificate_params(**one))
        yield api, api.token(**{"domains": ("one.*",), **facts})


async def test_conflict_with_hidden_certificate_suggests_choosing_a_name() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(
            ALICE, certificate_params(domain="one.example", issuer="test", san="two.example")
        )
        headers = api.token(domains=("one.*",), limits_reading=True)
        response = await api.client.post("/api/v1/certificate", json=ONE, headers=headers)
        assert (response.status_code, (await response.get_json())["type"]) == (409, "/problems/certificate-exists")
        assert "set a unique 'name'" in (await response.get_json())["detail"]
        checked = await (await api.client.post("/api/v1/certificate/check", json=ONE, headers=headers)).get_json()
        assert "set a unique 'name'" in str(checked["findings"])
        named = await api.client.post("/api/v1/certificate", json={**ONE, "name": "mine"}, headers=headers)
        assert named.status_code < 300


CHANGES = (
    ("PUT", "", {**ONE, "name": "web", "labels": "a=b"}),
    ("POST", "/renew", {"issuer": "test", "domain": "two.example"}),
    ("POST", "/renew", {"name": "web"}),
    ("DELETE", "/test/two.example", None),
    ("DELETE", "/test/two.example?revoke=true", None),
    ("DELETE", "/web", None),
)


@pytest.mark.parametrize(("limits_reading", "status"), [(True, 404), (False, 403)])
async def test_restricted_token_changes_only_fully_covered_certificates(limits_reading: bool, status: int) -> None:
    async with open_with_two_certificates(limits_reading=limits_reading) as (api, headers):
        before = dict(api.harness.state.certificates.items())
        for method, path, body in CHANGES:
            response = await api.client.open(f"/api/v1/certificate{path}", method=method, json=body, headers=headers)
            assert response.status_code == status, (method, path)
        assert dict(api.harness.state.certificates.items()) == before
        assert api.harness.ca.revoked == []
        for method, path, body in (
            ("PUT", "", {**ONE, "labels": "a=b"}),
            ("POST", "/renew", ONE),
            ("DELETE", "/test/one.example", None),
        ):
            response = await api.client.open(f"/api/v1/certificate{path}", method=method, json=body, headers=headers)
            assert response.status_code < 300, (method, path)


async def test_issuer_restrictions_work_like_name_restrictions() -> None:
    async with open_with_two_certificates(domains=(), issuers=("other",), limits_reading=True) as (api, headers):
        assert await (await api.client.get("/api/v1/certificate/metadata", headers=headers)).get_json() == []
        response = await api.client.delete("/api/v1/certificate/test/one.example", headers=headers)
        assert response.status_code == 404


async def test_legacy_token_keeps_its_read_access() -> None:
    async with open_with_two_certificates() as (api, headers):
        for path in ("/api/v1/certificate/test/two.example", "/api/v1/certificate/web"):
            assert (await (await api.client.get(path, headers=headers)).get_json())["private_key"]
        listed = await api.client.get("/api/v1/certificate/metadata", headers=headers)
        assert len(await listed.get_json()) == 3
        alice = await owner(api, domains=("one.*",))
        page = await alice.get(f"certificate?{urlencode({'owner': 'alice', 'name': 'web'})}")
        assert not page.has_form("certificate-renew")
        assert (await alice.get("certificate?owner=alice&issuer=test&domain=one.example")).has_form("certificate-renew")


async def test_restrictions_apply_to_ui_forms() -> None:
    async with open_with_two_certificates() as (api, _):
        alice = await owner(api, domains=("one.*",))
        form_token = (await alice.get()).form("logout").values["form_token"]
        about = {"owner": "alice", "issuer": "test", "domain": "two.example", "form_token": form_token}
        for page, more in (
            ("certificate-renew", {}),
            ("certificate-update", {"labels": "a=b"}),
            ("certificate-delete", {"confirm": "two.example"}),
            ("certificate-revoke", {"confirm": "two.example", "reason": "superseded"}),
        ):
            assert (await alice.post(page, about | more)).status == 403, page
        await trio.testing.wait_all_tasks_blocked()
        assert api.harness.ca.revoked == []
        assert len(api.harness.ca.placed) == 3


async def test_host_reports_are_limited_to_covered_certificates() -> None:
    async with open_with_two_certificates(limits_reading=True) as (api, headers):
        installed = [{"issuer": "test", "domain": f"{name}.example", "fingerprint": "x"} for name in ("one", "two")]
        report = {"host": "web1", "certificates": installed}
        response = await api.client.post("/api/v1/certificate/report", json=report, headers=headers)
        assert response.status_code == 204
        assert set(api.services.hosts.reports.reported_certificate_keys()) == {"alice/test/one.example"}


async def test_hidden_lookalikes_are_not_named() -> None:
    async with open_with_two_certificates(limits_reading=True) as (api, headers):
        for name, domain in (("a b", "one.example"), ("ab", "two.example")):
            api.harness.state.publish_certificate(certificate(domain, "alice", issuer="test", name=name))
        for path in ("/api/v1/certificate/metadata?name=a+b", "/certificates"):
            listed = await (await api.client.get(path, headers=headers)).get_json()
            assert not [one for one in listed if "lookalikes" in one]
        whole = await api.client.get("/api/v1/certificate/metadata?name=a+b", headers=api.token(Scope.READ))
        assert [item["lookalikes"] for item in await whole.get_json()] == [["ab"]]
