"""History and visibility belong to an object's identity, not to its name."""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from datetime import timedelta

import pytest

from acme_manager.domain.audit.entries import TYPED_FIELDS
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.refs import ObjectKind, Ref
from tests.unit.server.api.audit.helpers import audited, entries, open_audited
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.api.search.helpers import call
from tests.unit.server.formats.old_writers import without_audit_fields, without_uids
from tests.unit.server.services.harness import MovableClock


@contextmanager
def without_identities():
    with without_uids(), without_audit_fields(TYPED_FIELDS):
        yield


OLD = without_identities
NEW = nullcontext


async def request_www(api: Api, domain: str) -> None:
    await call(api, "POST", "certificate?owner=alice", json={"name": "www", "issuer": "test", "domain": domain})


@pytest.mark.exhaustive
@pytest.mark.parametrize(("first_format", "second_format"), [(OLD, OLD), (OLD, NEW), (NEW, NEW)])
async def test_successor_reveals_no_entry_of_a_deleted_certificate(first_format, second_format) -> None:
    async with open_audited() as api:
        with first_format():
            await request_www(api, "checkout.example")
            deleted = api.harness.state.certificates.get("alice/www")
            await call(api, "DELETE", "certificate/www?owner=alice")
        with second_format():
            await request_www(api, "blog.example")
        api.harness.audit.record_action(action="certificate.revoke", subject=deleted)
        deleted_count = 3 if second_format == NEW else 0  # with a shared UID, the entries may be the successor's
        for domain, count in (("blog.example", 1), ("checkout.example", deleted_count)):
            visible = await entries(api, "?action=certificate", api.token(domains=(domain,), limits_reading=True))
            assert [entry["names"] for entry in visible] == [domain] * count
        if second_format == NEW:
            assert {entry["names"] for entry in await entries(api, "?history=alice/www")} == {"blog.example"}


async def test_history_has_only_the_own_requests_from_before_the_issuance() -> None:
    async with open_audited() as api:
        www = CertificateId("alice", name="www")
        api.harness.audit.record_action(
            action="approval.request", subject=www, owner="alice", detail="checkout.example"
        )
        await request_www(api, "checkout.example")
        await call(api, "DELETE", "certificate/www?owner=alice")
        api.harness.audit.record_action(action="approval.request", subject=www, owner="alice", detail="blog.example")
        await request_www(api, "blog.example")
        (entry,) = await entries(api, "?history=alice/www&action=approval")
        assert entry["detail"] == "blog.example"
        assert "checkout" not in str(await entries(api, "", api.token(domains=("blog.example",), limits_reading=True)))


async def test_history_spans_renames_before_and_after_the_upgrade() -> None:
    async with open_audited() as api:
        with without_identities():
            await request_www(api, "a.example")
            await call(api, "POST", "certificate/rename", json={"id": "alice/www", "new_id": "alice/second"})
        await call(api, "POST", "certificate/rename", json={"id": "alice/second", "new_id": "alice/third"})
        renames = api.harness.audit.recent_entries_for_action("certificate.rename")
        assert [entry.object_kind for entry in renames] == ["", "", "certificate", "certificate"]
        history = await entries(api, "?history=alice/third&action=certificate")
        names = [entry["object"].removeprefix("alice/") for entry in history]
        assert names == ["third", "second", "second", "www", "www"]
        assert history[0].keys() == history[2].keys()


async def test_recreated_team_sees_no_entry_of_the_deleted_team() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api, audited(api):
        await call(api, "PUT", "team/shop", json={"contact": "first@example.com"})
        await call(api, "DELETE", "team/shop")
        clock.at += timedelta(seconds=1)
        await call(api, "PUT", "team/shop", json={"contact": "second@example.com"})
        (entry,) = await entries(api, headers=api.token(username="shop"))
        assert "second@example.com" in entry["detail"]
        assert len(await entries(api, "?action=team")) == 3


@pytest.mark.parametrize("kind", [ObjectKind.ISSUER, ObjectKind.DNS_CREDENTIALS])
async def test_entries_about_settings_have_a_uid_and_no_owner(kind: ObjectKind) -> None:
    async with open_audited() as api:
        entry = api.harness.audit.build_entry(action="issuer.change", subject=Ref(kind=kind, name="alice"))
        assert (entry.owner, entry.object_uid) == ("", api.services.access.identities.get_ref(kind, "alice").uid)
