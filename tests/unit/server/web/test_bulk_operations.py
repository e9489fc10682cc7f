"""Bulk operations in the web UI: select, preview, confirm, monitor, pause, resume and abort."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.access.token import Scope
from acme_manager.domain.bulk_operations.operation import BulkOperationFailure, CertificateSelector
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.web.bulk_operations import (
    BulkOperationDraft,
    describe_certificate_selection,
    group_failures_by_cause,
)
from acme_manager.server.web.rendering.forms import Form
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params
from tests.unit.server.services.orders.fallback_ca import second_ca
from tests.unit.server.web.browser import administrator, owner


async def issue_certificates(api: Api, clock: MovableClock, *owners: str) -> None:
    for name in owners:
        await api.harness.certificates.request(attrs.evolve(ALICE, username=name), certificate_params())
    clock.at = NOW + timedelta(hours=1)


async def test_scenario_with_serial_numbers_shows_their_field() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        [link] = [link for link in (await admin.get("operations")).id("scenarios").all("a") if "serial" in link.text]
        assert "open" in (await admin.get(link.attributes["href"])).id("more-criteria").attributes
        assert "open" not in (await admin.get("operation-new")).id("more-criteria").attributes


async def test_bulk_operation_lifecycle() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await issue_certificates(api, clock, "alice", "bob")
        admin = await administrator(api)
        assert "No bulk operations yet" in (await admin.get("operations")).text
        form = (await admin.get("operation-new")).form("operation-preview")
        preview = await admin.submit(
            form, kind="replace", names="*.com", issuers=("test",), revoke="on", reason="keyCompromise"
        )
        assert preview.status == 200
        assert preview.root.one("h1").text == "Replace 2 certificates?"
        assert "alice 1" in preview.id("by-owner").text
        assert api.services.operations.list_operations() == []

        confirm = preview.form("operation-start")
        again = await admin.submit(confirm, typed="3")
        assert (again.status, again.wrong()) == (
            400,
            {
                "typed": "the number you typed does not match the selection, which now has 2 certificates: "
                "check the selection, then type 2 to confirm"
            },
        )
        started = await admin.submit(again.form("operation-start"), typed="2")
        assert started.goes_to == "operation?id=1&said=started"
        (operation,) = api.services.operations.list_operations()
        assert operation.selector.names == ("*.com",)
        assert operation.selector.issuers == ("test",)
        assert (operation.revoke, operation.reason and operation.reason.name) == (True, "keyCompromise")
        assert operation.created_by.startswith("API key, request ")

        page = await admin.follow(started)
        assert "has been started" in page.said
        assert "Done 0 Remaining 2" in page.id("operation-status").text
        assert page.id("details").text.count("test") == 1
        page = await admin.follow(await admin.submit(page.form("operation-pause")))
        assert "no new orders are started" in page.said
        page = await admin.follow(await admin.submit(page.form("operation-resume")))
        abort = await admin.get("operation-abort?id=1")
        refused = await admin.submit(abort.form("operation-abort"), typed="no")
        assert (refused.status, refused.wrong()) == (400, {"typed": "type 'abort' to confirm"})
        page = await admin.follow(await admin.submit(abort.form("operation-abort"), typed="abort"))
        assert "Aborted" in page.root.one("h1").text
        assert not page.root.all("form", action="operation-resume")
        assert not (await admin.get("operation-abort?id=1")).has_form("operation-abort")  # the operation has finished
        assert "Aborted" in (await admin.get("operations")).id("operation-list").text
        (record,) = (await admin.json("operations")).json
        assert record == (await admin.json("operation?id=1")).json
        assert (record["id"], record["state"], record["left"]) == ("1", "aborted", 2)


@pytest.mark.usefixtures("full_layout")
async def test_selected_rows_can_be_renewed_replaced_or_revoked() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await issue_certificates(api, clock, "alice", "bob")
        admin = await administrator(api)
        table = await admin.get("certificates")
        serials = tuple(field["value"] for field in table.root.all("input", name="serials"))
        for kind, title in (("renew", "Renew"), ("replace", "Replace"), ("revoke", "Revoke")):
            preview = await admin.submit(table.form("operation-preview"), kind=kind, serials=serials)
            assert preview.root.one("h1").text == f"{title} 2 certificates?"
            assert "Certificates example.com, example.com" in preview.id("preview-details").text
            assert not any(serial in preview.id("preview-details").text for serial in serials)


async def test_key_type_migration_is_spread_over_days_and_drill_is_offered() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await issue_certificates(api, clock, "alice", "bob", "carol")
        (first, *_) = api.harness.state.certificates.records()
        api.harness.state.publish_certificate(replace(first, acme_account="a", acme_client="Caddy/2"))
        admin = await administrator(api)
        scenarios = (await admin.get("operations")).id("scenarios")
        (link,) = (link for link in scenarios.all("a") if link.text == "Phase out an old key type")
        form = (await admin.get(link["href"])).form("operation-preview")
        assert (form.values["days"], form.values["new_key_type"]) == ("7", "EC256")
        preview = await admin.submit(form, key_types=("ec256",), new_key_type="EC384", days="2")
        assert (
            "Certificates 2 Owners 2 Total duration 2 days Certificates per day 1" in preview.id("preview-figures").text
        )
        assert "Caddy/2 generates the key" in preview.id("unchanged-keys").text
        page = await admin.follow(await admin.submit(preview.form("operation-start"), typed="2"))
        assert "Certificates that still have an old key type: ECDSA P-256" in page.id("details").text

        (link,) = (link for link in scenarios.all("a") if "mass-revocation drill" in link.text)
        preview = await admin.submit((await admin.get(link["href"])).form("operation-preview"))
        page = await admin.follow(await admin.submit(preview.form("operation-start"), typed="1"))
        assert page.root.one("h1").text.startswith("Drill: replace 1 certificate")
        assert "Verified as deployed 0 of 1" in page.id("outcome").text
        assert "“Drill: replace 1 certificate”" in (await admin.get("operation-abort?id=2")).root.one("h1").text
        assert "0 of 1" in (await admin.get("operations")).id("drills").text
        assert "Drill: replace 1 certificate" in (await admin.get()).id("progress").text


async def test_move_to_another_ca_starts_from_the_scenario_list() -> None:
    async with open_api(clock=(clock := MovableClock()), fallback={"second": second_ca()}) as api:
        await issue_certificates(api, clock, "alice")
        admin = await administrator(api)
        (link,) = [link["href"] for link in (await admin.get("operations")).root.all("a") if "Migrate to" in link.text]
        form = (await admin.get(link)).form("operation-preview")
        assert (await admin.submit(form, issuers="test")).wrong()["to"].startswith("must be one of")
        preview = await admin.submit(form, issuers="test", to="second", issued_before="2027-01-01")
        assert "New issuer second" in preview.id("preview-details").text
        assert "Issued before 1 Jan 2027 00:00 UTC" in preview.id("preview-details").text
        assert "second 1 No known rate limit" in preview.id("by-issuer").text
        started = await admin.submit(preview.form("operation-start"), typed="1")
        assert "New issuer second" in (await admin.follow(started)).text
        assert "Move 1 certificate" in (await admin.get()).id("progress").text


@pytest.mark.exhaustive
async def test_long_list_of_serial_numbers_can_be_pasted() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await issue_certificates(api, clock, "alice")
        ((_, certificate),) = api.harness.state.certificates.items()
        serials = [certificate.serial, *(f"{number:036x}" for number in range(1, 2501))]
        admin = await administrator(api)
        form = (await admin.get("operation-new")).form("operation-preview")
        preview = await admin.submit(form, kind="renew", serials="\n".join(serials))
        assert preview.root.one("h1").text == "Renew 1 certificate?"
        edited = await admin.submit(preview.form("operation-new"))
        assert edited.form("operation-preview").values["serials"].count("\n") == 2500
        started = await admin.submit(preview.form("operation-start"), typed="1")
        assert started.goes_to == "operation?id=1&said=started"


async def test_link_prefills_form_and_preview_links_back() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await issue_certificates(api, clock, "alice")
        admin = await administrator(api)
        page = await admin.get(
            "operation-new?kind=renew&serials=0A:1B&serials=2c&issuers=gone&labels=env%3Dprod&owners=alice"
        )
        values = page.form("operation-preview").values
        assert (values["serials"], values["labels"], values["owners"]) == ("0A:1B\n2c", "env=prod", "alice")
        assert values["issuers"] == "gone"  # even if no certificate matches the value any more
        preview = await admin.submit(page.form("operation-preview"))
        assert "There is nothing to do" in preview.said
        assert preview.root.one("h1").text == "Nothing to renew"
        marked = await admin.submit((await admin.get("operation-new?kind=replace&ari=on")).form("operation-preview"))
        assert marked.root.one("h1").text == "Replace certificates marked for early renewal?"
        api.harness.ca.said = replace(api.harness.ca.said, renewal_info=False)
        form = (await admin.get("operation-new?kind=replace&ari=on&issuers=test")).form("operation-preview")
        without_ari = await admin.submit(form)
        assert "None of your CAs announces upcoming revocations" in without_ari.said
        (paste,) = (link["href"] for link in without_ari.root.all("a") if link.text == "Paste serial numbers")
        assert "serials" in (await admin.get(paste)).form("operation-preview").values
        assert not any(page.has_form("operation-start") for page in (preview, without_ari))
        back = await admin.submit(preview.form("operation-new"))
        assert back.form("operation-preview").values | {"form_token": ""} == values | {"form_token": ""}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("typed", "field"),
    [
        ({"all": "on"}, "kind"),
        ({"kind": "renew"}, "all"),
        ({"kind": "renew", "all": "on", "names": "a.example"}, "all"),
        ({"kind": "renew", "all": "on", "issued_before": "yesterday"}, "issued_before"),
        ({"kind": "renew", "all": "on", "revoke": "on"}, "revoke"),
        ({"kind": "renew", "all": "on", "reason": "keyCompromise"}, "reason"),
        ({"kind": "replace", "all": "on", "days": "500"}, "days"),
        ({"kind": "replace", "all": "on", "share": "500"}, "share"),
    ],
)
async def test_validation_errors_appear_at_fields_and_input_is_kept(typed: dict[str, str], field: str) -> None:
    async with open_api() as api:
        admin = await administrator(api)
        page = await admin.submit((await admin.get("operation-new")).form("operation-preview"), **typed)
        assert page.status == 400
        assert page.root.all(id=f"field-{field}")
        assert page.root.all("a", href=f"#field-{field}")
        form_values = page.form("operation-preview").values
        assert {name: form_values.get(name) for name in typed} == typed


async def test_bulk_operations_require_admin() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await issue_certificates(api, clock, "alice")
        admin, alice = await administrator(api), await owner(api, *Scope)
        token = (await alice.get("certificates")).form("logout").values["form_token"]
        for address in ("operations", "operation?id=1", "operation-new", "operation-abort?id=1"):
            assert (await alice.get(address)).status == 403
            assert (await alice.json(address)).status == 403
        for action in ("preview", "start", "pause", "resume", "abort"):
            values = {"form_token": token, "kind": "revoke", "all": "on", "typed": "1", "id": "1"}
            assert (await alice.post(f"operation-{action}", values)).status == 403
        assert api.services.operations.list_operations() == []
        assert (await admin.get("operation?id=9")).status == 404


def test_dates_without_zone_or_time_are_utc() -> None:
    def read(text: str) -> str:
        return BulkOperationDraft.from_form(Form({"issued_before": (text,)})).params.issued_before

    assert read("2026-11-24") == "2026-11-24T00:00:00Z"
    assert read("2026-11-24 12:30") == "2026-11-24T12:30:00Z"
    assert read("2026-11-24T12:30:00+01:00") == "2026-11-24T12:30:00+01:00"


def test_form_round_trips_its_parameters() -> None:
    params = OperationParams(
        issuers=("a", "b"), names=("*.x", "y"), labels=("env=prod", "team"), ari=True, reason="superseded"
    )
    draft = BulkOperationDraft(kind="replace", params=params)
    assert BulkOperationDraft.from_form(Form({name: (value,) for name, value in draft.fields})) == draft


def test_failures_are_grouped_by_error_message() -> None:
    failures = [
        BulkOperationFailure(key="alice/www", cause="dns", error="no record"),
        BulkOperationFailure(key="bob/test/a.example", cause="", error="a.example is refused"),
        BulkOperationFailure(key="bob/test/b.example", cause="", error="b.example is refused"),
    ]
    (first, refused), (second, others) = group_failures_by_cause(failures)
    assert (first, [id.key for id in refused]) == (
        ("", "a.example is refused"),
        [failure.key for failure in failures[1:]],
    )
    assert (second, [id.key for id in others]) == (("dns", "no record"), ["alice/www"])


async def test_the_confirmation_does_not_apply_to_other_certificates_of_the_same_number() -> None:
    async with open_api() as api:
        first = await api.services.certificates.actions.request(ALICE, certificate_params(domain="a.example.com"))
        admin = await administrator(api)
        form = (await admin.get("operation-new")).form("operation-preview")
        preview = await admin.submit(form, kind="revoke", names="*.example.com", reason="superseded")
        await api.services.certificates.deletion.delete(first.certificate.id, revoke=False)
        await api.services.certificates.actions.request(ALICE, certificate_params(domain="b.example.com"))
        refused = await admin.submit(preview.form("operation-start"), typed="1")
        assert "select other certificates than in the preview" in refused.text
        assert not api.services.operations.list_operations()


@pytest.mark.parametrize(("owner", "labels"), [("default", ["Certificate"]), ("shop", ["Owner", "Certificate"])])
async def test_selection_of_named_certificates_omits_the_default_owner(owner, labels):
    selector = CertificateSelector(owners=(owner,), keys=(f"{owner}/blog",))
    assert [label for label, _ in await describe_certificate_selection(selector)] == labels
