"""Bulk operations in the web UI: select, preview, confirm, monitor, pause, resume and abort."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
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
from tests.unit.server.web.browser import Browser, Page, administrator, owner


async def issue_certificates(api: Api, clock: MovableClock, *owners: str) -> None:
    for name in owners:
        await api.harness.certificates.request(attrs.evolve(ALICE, username=name), certificate_params())
    clock.at = NOW + timedelta(hours=1)


@asynccontextmanager
async def open_admin_session(*owners: str) -> AsyncIterator[tuple[Api, Browser]]:
    """Yield a server with one certificate for each owner, and an administrator's browser."""
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        await issue_certificates(api, clock, *owners)
        yield api, await administrator(api)


async def open_preview(admin: Browser, address: str = "operation-new", **fields: str | tuple[str, ...]) -> Page:
    return await admin.submit((await admin.get(address)).form("operation-preview"), **fields)


async def start_operation(admin: Browser, preview: Page, count: int) -> Page:
    return await admin.follow(await admin.submit(preview.form("operation-start"), typed=str(count)))


async def find_scenario_url(admin: Browser, keyword: str) -> str:
    (link,) = [link for link in (await admin.get("operations")).id("scenarios").all("a") if keyword in link.text]
    return link["href"]


async def read_operation_state(admin: Browser) -> str:
    return (await admin.json("operation?id=1")).json["state"]


def read_numbers(page: Page, element_id: str) -> list[int]:
    return [int(word) for word in page.id(element_id).text.split() if word.isdigit()]


async def test_scenario_with_serial_numbers_shows_their_field() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        url = await find_scenario_url(admin, "serial")
        assert "open" in (await admin.get(url)).id("more-criteria").attributes
        assert "open" not in (await admin.get("operation-new")).id("more-criteria").attributes


@pytest.mark.exhaustive
async def test_operation_starts_only_after_the_previewed_count_is_typed() -> None:
    async with open_admin_session("alice", "bob") as (api, admin):
        preview = await open_preview(
            admin, kind="replace", names="*.com", issuers=("test",), revoke="on", reason="keyCompromise"
        )
        assert "alice 1" in preview.id("by-owner").text
        refused = await admin.submit(preview.form("operation-start"), typed="3")
        assert (refused.status, list(refused.wrong())) == (400, ["typed"])
        assert "2" in refused.wrong()["typed"]
        assert api.services.features.bulk.operations.list_operations() == []

        page = await start_operation(admin, refused, 2)
        assert page.said
        assert "Done 0 Remaining 2" in page.id("operation-status").text
        assert page.id("details").text.count("test") == 1
        (operation,) = api.services.features.bulk.operations.list_operations()
        assert operation.selector.names == ("*.com",)
        assert operation.selector.issuers == ("test",)
        assert (operation.revoke, operation.reason and operation.reason.name) == (True, "keyCompromise")
        assert operation.created_by.startswith("API key, request ")


@pytest.mark.exhaustive
async def test_operation_can_be_paused_and_resumed() -> None:
    async with open_admin_session("alice") as (_, admin):
        page = await start_operation(admin, await open_preview(admin, kind="renew", all="on"), 1)
        page = await admin.follow(await admin.submit(page.form("operation-pause")))
        assert page.said
        assert await read_operation_state(admin) == "paused"
        await admin.submit(page.form("operation-resume"))
        assert await read_operation_state(admin) == "running"


@pytest.mark.exhaustive
async def test_abort_needs_confirmation_and_is_final() -> None:
    async with open_admin_session("alice") as (_, admin):
        await start_operation(admin, await open_preview(admin, kind="renew", all="on"), 1)
        form = (await admin.get("operation-abort?id=1")).form("operation-abort")
        refused = await admin.submit(form, typed="no")
        assert (refused.status, list(refused.wrong())) == (400, ["typed"])
        assert await read_operation_state(admin) == "running"

        page = await admin.follow(await admin.submit(form, typed="abort"))
        assert not page.has_form("operation-resume")
        assert not (await admin.get("operation-abort?id=1")).has_form("operation-abort")
        (record,) = (await admin.json("operations")).json
        assert record == (await admin.json("operation?id=1")).json
        assert (record["id"], record["state"], record["left"]) == ("1", "aborted", 1)
        for element in (page.root.one("h1"), (await admin.get("operations")).id("operation-list")):
            assert record["state"] in element.text.lower()


@pytest.mark.exhaustive
async def test_operation_names_the_certificates_that_it_has_replaced() -> None:
    async with open_admin_session("alice") as (api, admin):
        (record,) = api.harness.state.certificates.records()
        await start_operation(admin, await open_preview(admin, kind="replace", serials=record.serial), 1)
        await api.harness.certificates.renew(record.id, "replacement")
        (operation,) = api.services.features.bulk.operations.list_operations()
        details = (await admin.get(f"operation?id={operation.id}")).id("details").text
        assert "Certificate example.com" in details
        assert record.serial not in details


@pytest.mark.exhaustive
@pytest.mark.usefixtures("full_layout")
async def test_selected_rows_can_be_renewed_replaced_or_revoked() -> None:
    async with open_admin_session("alice", "bob") as (_, admin):
        table = await admin.get("certificates")
        serials = tuple(field["value"] for field in table.root.all("input", name="serials"))
        for kind, title in (("renew", "Renew"), ("replace", "Replace"), ("revoke", "Revoke")):
            preview = await admin.submit(table.form("operation-preview"), kind=kind, serials=serials)
            assert preview.root.one("h1").text == f"{title} 2 certificates?"
            assert "Certificates example.com, example.com" in preview.id("preview-details").text
            assert not any(serial in preview.id("preview-details").text for serial in serials)


@pytest.mark.exhaustive
async def test_key_type_migration_is_spread_over_days() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await issue_certificates(api, clock, "alice", "bob", "carol")
        (first, *_) = api.harness.state.certificates.records()
        api.harness.state.publish_certificate(replace(first, acme_account="a", acme_client="Caddy/2"))
        admin = await administrator(api)
        form = (await admin.get(await find_scenario_url(admin, "key type"))).form("operation-preview")
        assert (form.values["days"], form.values["new_key_type"]) == ("7", "EC256")
        preview = await admin.submit(form, key_types=("ec256",), new_key_type="EC384", days="2")
        assert read_numbers(preview, "preview-figures")[:4] == [2, 2, 2, 1]  # certificates, owners, days, daily orders
        assert "Caddy/2" in preview.id("unchanged-keys").text
        page = await start_operation(admin, preview, 2)
        assert "ECDSA P-256" in page.id("details").text


@pytest.mark.exhaustive
async def test_drill_replaces_a_sample_and_is_labelled_on_every_page() -> None:
    async with open_admin_session("alice", "bob", "carol") as (_, admin):
        preview = await open_preview(admin, await find_scenario_url(admin, "drill"))
        page = await start_operation(admin, preview, 1)
        assert "0 of 1" in page.id("outcome").text
        assert "0 of 1" in (await admin.get("operations")).id("drills").text
        assert "Drill" in page.root.one("h1").text
        assert "Drill" in (await admin.get("operation-abort?id=1")).root.one("h1").text
        assert "Drill" in (await admin.get()).id("progress").text


@pytest.mark.exhaustive
async def test_move_to_another_ca_starts_from_the_scenario_list() -> None:
    async with open_api(clock=(clock := MovableClock()), fallback={"second": second_ca()}) as api:
        await issue_certificates(api, clock, "alice")
        admin = await administrator(api)
        form = (await admin.get(await find_scenario_url(admin, "Migrate to"))).form("operation-preview")
        assert "to" in (await admin.submit(form, issuers="test")).wrong()
        preview = await admin.submit(form, issuers="test", to="second", issued_before="2027-01-01")
        assert "second" in preview.id("preview-details").text
        assert "1 Jan 2027 00:00 UTC" in preview.id("preview-details").text
        assert "second 1" in preview.id("by-issuer").text
        assert "second" in (await start_operation(admin, preview, 1)).id("details").text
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


@pytest.mark.exhaustive
async def test_link_prefills_form_and_preview_links_back() -> None:
    async with open_admin_session("alice") as (_, admin):
        page = await admin.get(
            "operation-new?kind=renew&serials=0A:1B&serials=2c&issuers=gone&labels=env%3Dprod&owners=alice"
        )
        values = page.form("operation-preview").values
        assert (values["serials"], values["labels"], values["owners"]) == ("0A:1B\n2c", "env=prod", "alice")
        assert values["issuers"] == "gone"  # even if no certificate matches the value any more
        preview = await admin.submit(page.form("operation-preview"))
        assert preview.said  # explains that nothing is selected
        assert not preview.has_form("operation-start")
        back = await admin.submit(preview.form("operation-new"))
        assert back.form("operation-preview").values | {"form_token": ""} == values | {"form_token": ""}


@pytest.mark.exhaustive
async def test_selection_by_ari_offers_serial_numbers_if_the_ca_lacks_ari() -> None:
    async with open_admin_session("alice") as (api, admin):
        with_ari = await open_preview(admin, "operation-new?kind=replace&ari=on")
        assert with_ari.has_form("operation-start")
        api.harness.ca.said = replace(api.harness.ca.said, renewal_info=False)
        without_ari = await open_preview(admin, "operation-new?kind=replace&ari=on&issuers=test")
        assert without_ari.said
        assert not without_ari.has_form("operation-start")
        (url,) = (link["href"] for link in without_ari.root.all("a") if "serial" in link.text)
        assert "serials" in (await admin.get(url)).form("operation-preview").values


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


@pytest.mark.exhaustive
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
        assert api.services.features.bulk.operations.list_operations() == []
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


@pytest.mark.exhaustive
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
        assert not api.services.features.bulk.operations.list_operations()


@pytest.mark.parametrize(("owner", "labels"), [("default", ["Certificate"]), ("shop", ["Owner", "Certificate"])])
async def test_selection_of_named_certificates_omits_the_default_owner(owner, labels):
    selector = CertificateSelector(owners=(owner,), keys=(f"{owner}/blog",))
    assert [label for label, _ in await describe_certificate_selection(selector)] == labels
