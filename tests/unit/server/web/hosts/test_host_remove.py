"""Removing hosts: machines with the same name are distinguished, and only the selected tokens are revoked."""

from __future__ import annotations

import re
import shlex
from typing import Any

import pytest

from acme_manager.common.errors import Conflict
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.access.invitations import LEAKED_INSTALL_COMMAND_ADVICE
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import Element, Page, administrator
from tests.unit.server.web.hosts.enrollment import enroll_machine

pytestmark = pytest.mark.exhaustive


async def works(api: Api, headers: dict[str, str]) -> bool:
    return (await api.client.get("/api/v1/token/self", headers=headers)).status_code == 200


def boxes(page: Page, id: str) -> list[Element]:
    return page.id(id).all(class_="check")


async def test_only_selected_machine_is_removed_when_names_collide() -> None:
    async with open_api() as api, audited(api):
        for domain in ("a.example", "b.example"):
            await api.harness.certificates.request(ALICE, certificate_params(domain=domain))
        first, second = [await enroll_machine(api, domain, "localhost") for domain in ("a.example", "b.example")]
        admin = await administrator(api)
        row = (await admin.get("hosts")).id("host-list").one("tbody").one("tr")
        assert "Machines 2 are enrolled under this name" in (await admin.get(row.one("th").one("a")["href"])).text
        page = await admin.get(next(link["href"] for link in row.all("a") if link.text == "Remove…"))
        assert "private keys stay on the host" in page.text
        values = {
            checkbox.one("label").text: checkbox.one("input")["value"] for checkbox in boxes(page, "field-machine")
        }
        assert sorted(values) == ["Machine with a.example", "Machine with b.example"]
        assert "Last download from " in page.text
        found = await admin.get(page.id("field-machine").all("a")[0]["href"])
        assert "Enrolled a host" in found.text

        form = page.form("host-remove")
        assert "select at least one" in (await admin.submit(form, typed="localhost")).said
        chosen = values["Machine with b.example"]
        assert "'localhost' to confirm" in (await admin.submit(form, typed="alice", machine=chosen)).wrong()["typed"]
        assert (await admin.submit(form, typed="localhost", machine=f"{chosen}0")).status == 409
        done = await admin.follow(await admin.submit(form, typed="localhost", machine=chosen))
        assert "token has been revoked. Its certificates stay valid" in done.said
        assert [await works(api, headers) for headers in (first, second)] == [True, False]

        both = await enroll_machine(api, "b.example", "localhost"), await enroll_machine(api, "a.example", "localhost")
        page = await admin.get("host-remove?owner=alice&host=localhost")
        everything = tuple(checkbox.one("input")["value"] for checkbox in boxes(page, "field-machine"))
        await admin.submit(page.form("host-remove"), typed="localhost", machine=everything)
        assert [await works(api, headers) for headers in both] == [False, False]
        ended = [entry for entry in await entries(api, "?action=token.revoke") if entry["status"] == 200]
        assert len(ended) == 3
        assert {entry["detail"] for entry in ended} == {"owner: alice; purpose: host localhost"}


@pytest.mark.usefixtures("full_layout")
async def test_enrolled_host_without_report_is_listed_and_removed_individually() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        stranger = await enroll_machine(api, "example.com", "web-1", reports=False)
        admin = await administrator(api)
        listed = (await admin.get("hosts")).id("unreported-machines").text
        assert "web-1 Owner alice" in listed
        assert "Last download from" in listed
        host = await enroll_machine(api, "example.com", "web-1")
        page = await admin.get("hosts")
        link = page.id("unreported-machines").all("a")[-1]
        form = (await admin.get(link["href"])).form("host-remove")
        page = await admin.follow(await admin.submit(form, typed="web-1"))
        assert not page.root.all(id="unreported-machines")
        assert [element.one("th").text for element in page.id("host-list").one("tbody").all("tr")] == ["web-1"]
        assert [await works(api, headers) for headers in (stranger, host)] == [False, True]


async def test_host_reported_to_earlier_release_is_found_by_name() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        host = await enroll_machine(api, "example.com", "web-1", reports=False)
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web-1"))
        admin = await administrator(api)
        page = await admin.get("hosts")
        assert not page.root.all(id="unreported-machines")
        remove, _lock_out = page.id("host-list").one("tbody").all("a", class_="button")
        form = (await admin.get(remove["href"])).form("hosts-dismiss")
        assert "No hosts yet" in (await admin.follow(await admin.submit(form))).text
        assert not await works(api, host)


async def enroll_and_rename(api: Api) -> dict[str, str]:
    await api.harness.certificates.request(ALICE, certificate_params())
    headers = await enroll_machine(api, "example.com", "old")
    report = {"host": "new", "version": "1", "certificates": []}
    assert (await api.client.post("/api/v1/certificate/report", json=report, headers=headers)).status_code == 204
    return headers


async def list_refusals(api: Api) -> dict[str, bool]:
    hosts = await (await api.client.get("/api/v1/hosts", headers=ADMIN)).get_json()
    return {host["name"]: host["refused"] for host in hosts}


async def test_old_name_of_a_renamed_host_is_removed_as_the_alert_advises() -> None:
    async with open_api() as api:
        await enroll_and_rename(api)
        admin = await administrator(api)
        page = await admin.get("hosts-dismiss?owner=alice&host=old")
        assert "still in use on new" in page.id("shared-token").text
        await admin.submit(page.form("hosts-dismiss"))
        assert await list_refusals(api) == {"new": False}


async def test_form_revokes_a_shared_token_only_by_choice() -> None:
    async with open_api() as api:
        await enroll_and_rename(api)
        admin = await administrator(api)
        page = await admin.get("host-remove?owner=alice&host=old")
        assert "same token: new" in page.id("field-revoke_shared_tokens").text
        page = await admin.submit(page.form("host-remove"), typed="old")
        assert page.status == 409
        assert await list_refusals(api) == {"old": False, "new": False}
        await admin.submit(page.form("host-remove"), typed="old", revoke_shared_tokens="on")
        assert await list_refusals(api) == {"new": True}


async def test_api_revokes_a_token_once_no_other_host_uses_it() -> None:
    async with open_api() as api:
        headers = await enroll_and_rename(api)

        async def remove_host(option: str) -> int:
            return (await api.client.delete(f"/api/v1/hosts/alice/old?{option}=true", headers=ADMIN)).status_code

        assert await remove_host("revoke_tokens=false&revoke_shared_tokens") == 400
        assert await remove_host("revoke_tokens") == 409
        assert await works(api, headers)
        await enroll_machine(api, "example.com", "new")
        assert await remove_host("revoke_tokens") == 204
        assert await list_refusals(api) == {"new": False}


async def test_key_replacement_revokes_selected_readers_in_same_step() -> None:
    async with open_api() as api, audited(api):
        await api.harness.certificates.request(ALICE, certificate_params())
        (installable,) = api.services.hosts.enrollment.list_installable_certificates(ALL_CERTIFICATES, 1)
        code, _ = await api.services.hosts.enrollment.create_enrollment_code(
            installable, InstallCommandCreator(actor="API key")
        )
        joined = await api.client.post("/api/v1/invitation/host", json={"code": code.text, "host": "stranger"})
        stranger = {"Authorization": f"Bearer {(await joined.get_json())['token']}"}
        script = await (await api.client.get(f"/install/{code.text}")).get_data(as_text=True)
        assert "by '\"'\"'stranger'\"'\"'. A code works only once" in script
        host = await enroll_machine(api, "example.com", "web-1")

        admin = await administrator(api)
        link = next(
            link for link in (await admin.get("hosts")).id("unreported-machines").all("a") if "replace" in link.text
        )
        preview = await admin.submit((await admin.get(link["href"])).form("operation-preview"))
        readers = {
            checkbox.one("label").text: "checked" in checkbox.one("input").attributes
            for checkbox in boxes(preview, "field-end_tokens")
        }
        assert readers == {"host stranger, alice": True, "host web-1, alice": False}
        await admin.submit(preview.form("operation-start"), typed="1")
        assert [await works(api, headers) for headers in (stranger, host)] == [False, True]
        assert [entry["detail"] for entry in await entries(api, "?action=token.revoke")] == [
            "owner: alice; purpose: host stranger"
        ]


async def test_every_message_about_a_leaked_install_command_gives_the_same_steps() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        (installable,) = api.services.hosts.enrollment.list_installable_certificates(ALL_CERTIFICATES, 1)
        code, _ = await api.services.hosts.enrollment.create_enrollment_code(
            installable, InstallCommandCreator(actor="API key")
        )
        await api.client.post("/api/v1/invitation/host", json={"code": code.text, "host": "stranger"})

        script = await (await api.client.get(f"/install/{code.text}")).get_data(as_text=True)
        assert LEAKED_INSTALL_COMMAND_ADVICE in " ".join(shlex.split(script, comments=True))
        cancellation = await api.client.delete(f"/api/v1/enrollments/{code.host_id}", headers=ADMIN)
        assert LEAKED_INSTALL_COMMAND_ADVICE in (await cancellation.get_json())["detail"]
        with pytest.raises(Conflict, match=re.escape(LEAKED_INSTALL_COMMAND_ADVICE)):
            await api.services.access.invitations.cancel_invitation(code.host_id, "admin")


async def test_api_lists_readers_of_new_keys_and_revokes_only_those() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        host = await enroll_machine(api, "example.com", "web-1")
        api.token(Scope.UPDATE)
        api.token(username="bob")
        request_body: dict[str, Any] = {"owners": ["alice"], "revoke": True, "reason": "keyCompromise"}

        async def ask(kind: str = "replace", **more: Any) -> tuple[int, Any]:
            response = await api.client.post(f"/api/v1/operations/{kind}", json=request_body | more, headers=ADMIN)
            return response.status_code, await response.get_json()

        _, previewed = await ask(preview=True)
        ((id, owner, purpose, *_),) = [reader.values() for reader in previewed["readers"]]
        assert (owner, purpose) == ("alice", "host web-1")
        assert (await ask(preview=True, reason="superseded"))[1]["readers"] == []
        for preview in (True, False):
            status, problem = await ask(end_tokens=[id, "t-bob-"], preview=preview)
            assert (status, "t-bob-" in problem["detail"], await works(api, host)) == (400, True, True)
        assert (await ask("renew", revoke=False, reason="", end_tokens=[id]))[0] == 400
        assert (await ask())[1]["readers"] == previewed["readers"]
        status, begun = await ask(end_tokens=[id])
        assert (status, "readers" in begun, await works(api, host)) == (202, False, False)


async def test_error_names_a_token_that_belongs_to_no_host() -> None:
    async with open_api() as api:
        api.token(username="bob")
        page = await (await administrator(api)).get("host-remove?id=t-bob-")
        assert page.status == 404
        assert "host with the token 't-bob-' is unknown" in page.text
