"""The audit log page: visibility of entries, search, and verification of the hash chain."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.actions import AUDIT_ACTIONS
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.text import format_audit_detail, format_audit_title
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.web.access.helpers import configure
from tests.unit.server.web.browser import Browser, Page, administrator, owner


async def act(api: Api, username: str, domain: str) -> Any:
    body = {"domain": domain, "issuer": "test"}
    return await api.client.post("/api/v1/certificate", json=body, headers=api.token(username=username))


def rows(page: Page) -> list[str]:
    found = page.id("entries").all("tbody")
    return [row.text for body in found for row in body.all("tr")]


@pytest.mark.exhaustive
async def test_admin_sees_entries_newest_first_and_can_search() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a.example")
        await act(api, "bob", "b.example")
        admin = await administrator(api)
        page = await admin.get("audit")
        login, second, first = rows(page)
        assert "Logged in" in login
        assert "b.example" in second
        assert "a.example" in first
        assert "Success" in first
        assert "alice" in page.id("entries").all("td", data_label="Owner")[-1].text
        form = page.form("audit")
        assert len(rows(await admin.submit(form, q="b.example"))) == 1
        assert len(rows(await admin.submit(form, action="certificate"))) == 2
        assert "No matching entries" in (await admin.submit(form, q="nothing like it")).text
        kept = (await admin.submit(form, q="b.example", action="certificate", to="2026-11-24")).form("audit").values
        assert kept == {
            "owner": "",
            "q": "b.example",
            "action": "certificate",
            "actor": "",
            "object": "",
            "from": "",
            "to": "2026-11-24",
        }


async def test_invalid_request_is_not_shown_as_denied() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a..example")
        body = {"domain": "a.example", "issuer": "test"}
        await api.client.post("/api/v1/certificate", json=body, headers=api.token(Scope.READ))
        _login, forbidden, invalid = rows(await (await administrator(api)).get("audit"))
        assert "Denied" in forbidden
        assert "Rejected" in invalid
        assert all("Tried to request a certificate" in row for row in (forbidden, invalid))


def test_title_of_an_accepted_renewal_does_not_say_that_the_order_succeeded() -> None:
    for status, title in ((202, "Requested a renewal"), (200, "Renewed a certificate")):
        assert format_audit_title(AuditRecord(at=0, actor="", action="certificate.renew", status=status)) == title


def test_detail_shows_api_fields_as_words_but_keeps_values_and_configuration_keys() -> None:
    detail = "min_severity: critical; owners: team_a; quiet_hours: 22:00-07:00"
    shown = format_audit_detail(AuditRecord(at=0, actor="", action="receiver.change", detail=detail))
    assert shown == "min severity: critical; owners: team_a; quiet hours: 22:00-07:00"
    assert format_audit_detail(AuditRecord(at=0, actor="", action="config.reload", detail=detail)) == detail


async def test_unreadable_entries_are_not_reported_as_missing() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        api.harness.storage.down = StorageUnavailable("it is sealed")
        for query in ("", "?q=example"):
            shown = (await admin.get(f"audit{query}")).text
            assert ("it is sealed" in shown, "No entries" in shown, "No matching" in shown) == (True, False, False)


@pytest.mark.exhaustive
async def test_date_quick_filters_keep_the_search() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a.example")
        admin = await administrator(api)
        page = await admin.get("audit?q=a.example")
        links = {link.text: link["href"] for link in page.id("entries").one(class_="tabs").all("a")}
        found = {text: len(rows(await admin.get(link))) for text, link in links.items()}
        assert found == {"Any time": 1, "Today": 1, "Yesterday": 0, "Last 7 days": 1}
        assert "q=a.example" in links["Yesterday"]


@pytest.mark.exhaustive
async def test_date_filter_covers_whole_days() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a.example")
        admin = await administrator(api)
        for days, number in (
            ("from=2026-11-24&to=2026-11-24", 2),
            ("from=2026-11-24", 2),
            ("to=2026-11-23", 0),
            ("from=2026-11-25", 0),
        ):
            assert len(rows(await admin.get(f"audit?{days}"))) == number, days


@pytest.mark.exhaustive
async def test_date_filter_uses_the_viewers_time_zone() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a.example")  # at noon in UTC, where it is the 24th
        admin = await administrator(api)
        for zone, today in (
            ("Pacific/Kiritimati", "2026-11-25"),
            ("America/New_York", "2026-11-24"),
            ("../x", "2026-11-24"),
        ):
            admin.keep("acme_manager_zone", zone)
            page = await admin.get(f"audit?q=a.example&from={today}&to={today}")
            assert len(rows(page)) == 1, zone
            (link,) = [link["href"] for link in page.id("entries").one(class_="tabs").all("a") if link.text == "Today"]
            assert f"from={today}" in link


@pytest.mark.exhaustive
async def test_owners_see_their_entries_and_anonymous_users_none() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a.example")
        await act(api, "bob", "b.example")
        bob = await owner(api, Scope.READ, username="bob")
        page, record = await bob.get("audit"), (await bob.json("audit")).json
        assert "b.example" in page.text
        for response in (page, await bob.get("audit?q=a.example"), await bob.json("audit?object=alice")):
            assert "alice" not in response.body
        assert {entry["owner"] for entry in record["entries"]} == {"bob"}
        assert not page.root.all("a", href="audit-verify")
        assert (await bob.get("audit-verify")).status == 403
        configure(api, public_read=True)
        assert (await Browser(api).get("audit")).goes_to == "login?next=audit"
        assert (await Browser(api).json("audit")).status == 401


@pytest.mark.exhaustive
async def test_older_entries_are_paginated() -> None:
    async with open_api() as api, audited(api):
        for number in range(60):
            await api.client.get(f"/api/v1/token/{number}", headers={"X-API-Key": "admin"})
            await act(api, f"owner{number}", f"{number}.example")
        admin = await administrator(api)
        seen = rows(page := await admin.get("audit?action=certificate"))
        assert len(seen) == 50
        older = page.id("entries").one("a", rel="next")["href"]
        assert "action=certificate" in older
        rest = await admin.get(older)
        assert not set(seen) & set(rows(rest))
        assert len(seen) + len(rows(rest)) == 60
        assert rest.root.one("body")["data-topics"] == ""  # pages with older entries are not updated


async def test_invalid_search_shows_error_and_keeps_input() -> None:
    async with open_api() as api, audited(api):
        admin = await administrator(api)
        page = await admin.get("audit?q=x&cursor=nonsense")
        assert page.said
        assert page.form("audit").values["q"] == "x"
        assert (await admin.json("audit?cursor=nonsense")).status == 400


@pytest.mark.exhaustive
async def test_audit_chain_can_be_verified() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a.example")
        admin = await administrator(api)
        page = await admin.get((await admin.get("audit")).root.one("a", href="audit-verify")["href"])
        assert "The audit log is intact" in page.said
        end = (await api.services.audit.verify_hash_chain()).digest
        assert end in page.text
        assert end not in (await admin.get("audit-verify?begin=1000")).text  # no verification has run here
        assert (await admin.get("audit-verify?begin=" + "9" * 5000)).status == 200
        assert end in (await admin.get("audit-csv")).body.splitlines()[-1]


@pytest.mark.usefixtures("full_layout")
async def test_event_filters_match_the_groups_of_actions() -> None:
    async with open_api() as api:
        options = (await (await administrator(api)).get("audit")).id("in-action").all("option")
    prefixes = {action.partition(".")[0] for action in AUDIT_ACTIONS}
    filters = {option["value"] for option in options}
    assert filters - prefixes == {"", "changes", "deletions"}
    minor_groups = {"audit", "checklist", "dns", "logout", "notification"}
    assert prefixes - filters == minor_groups, "add the new group to _EVENT_FILTER_OPTIONS"


@pytest.mark.exhaustive
async def test_entries_link_to_existing_certificates_and_offer_restore_by_scope() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a.example")
        for name in ("a.example", "gone.example"):
            plant_entry(
                api.services.audit,
                action="certificate.delete",
                actor="API key",
                owner="alice",
                object=f"alice/test/{name}",
                status=204,
            )
        for scopes, restore_links in (((Scope.READ,), []), ((Scope.READ, Scope.DELETE), ["Restore…"])):
            page = await (await owner(api, *scopes)).get("audit?action=certificate.delete")
            links = [link.text for link in page.id("entries").one("tbody").all("a")]
            assert links == [*restore_links, "alice/test/a.example"]


async def test_title_says_whether_a_receiver_or_team_was_created_or_edited() -> None:
    async with open_api() as api, audited(api):
        for severity in ("warning", "critical"):
            receiver = {"url": "ntfys://example.com/a", "min_severity": severity}
            await api.client.put("/api/v1/receivers/hook", json=receiver, headers=ADMIN)
            await api.client.put("/api/v1/team/shop", json={"contact": f"{severity}@example.com"}, headers=ADMIN)
        text = " ".join(rows(await (await administrator(api)).get("audit")))
        for title in (
            "Added a receiver Details type:",
            "Edited a receiver Details min severity:",
            "Created a team",
            "Edited a team",
        ):
            assert title in text


async def test_entry_of_a_predecessor_does_not_link_to_its_successor() -> None:
    async with open_api() as api, audited(api):
        await act(api, "alice", "a.example")
        [current] = api.harness.state.certificates.records()
        for subject in (replace(current.ref, uid="predecessor"), current.ref):
            api.services.audit.record_action(action="certificate.update", subject=subject, actor="API key")
        page = await (await administrator(api)).get("audit?action=certificate.update")
        entries = page.id("entries").one("tbody").all("tr")
        assert [current.key in [link.text for link in row.all("a")] for row in entries] == [True, False]
