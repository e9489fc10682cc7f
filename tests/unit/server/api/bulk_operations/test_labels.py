"""Tests changing the labels of many certificates in one request, without new orders."""

from __future__ import annotations

import pytest
import trio

from acme_manager.common.errors import StorageDenied
from acme_manager.server.services.features.bulk_operations import metadata_changes
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator

PATH = "/api/v1/operations/labels"
ADMIN = {"X-API-Key": "admin"}


async def create_certificates(api: Api, **labels: str) -> None:
    for name, text in labels.items():
        await api.services.certificates.actions.request(
            ALICE, certificate_params(domain=f"{name}.example.com", labels=text)
        )


def labels_in(api: Api) -> dict[str, str]:
    return {
        certificate.domain.partition(".")[0]: certificate.labels
        for certificate in api.services.certificates.actions.list(ALICE.read_access)
    }


@pytest.mark.exhaustive
async def test_selected_certificates_are_relabeled_without_orders() -> None:
    async with open_api() as api:
        await create_certificates(api, a="env=test,team=x", b="env=test", c="env=prod")
        placed, label_change = (
            len(api.harness.ca.placed),
            {"labels": ["env=test"], "add": ["env=prod"], "remove": ["team"]},
        )
        await api.client.post(PATH, json=label_change | {"preview": True}, headers=ADMIN)
        assert labels_in(api)["b"] == "env=test"
        response = await api.client.post(PATH, json=label_change, headers=ADMIN)
        assert await response.get_json() == {"selected": 2, "changed": 2, "left": 0, "failed": 0, "errors": {}}
        assert (labels_in(api), len(api.harness.ca.placed)) == (dict.fromkeys("abc", "env=prod"), placed)
        for invalid_body in (
            {"all": True},
            {"add": ["a=1"]},
            {"all": True, "add": ["nonsense"]},
            {"all": True, "ad": ["a=1"]},
        ):
            assert (await api.client.post(PATH, json=invalid_body, headers=ADMIN)).status_code == 400
        assert (await api.client.post(PATH, json=label_change, headers=api.token())).status_code == 401


async def test_relabeling_reports_failed_and_remaining_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_api() as api:
        await create_certificates(api, a="", b="")
        everything = {"all": True, "add": ["env=prod"]}
        api.harness.storage.fail_next.append(StorageDenied("Vault denies update"))
        result = await (await api.client.post(PATH, json=everything, headers=ADMIN)).get_json()
        assert (result["changed"], result["failed"], *result["errors"].values()) == (1, 1, "Vault denies update")
        monkeypatch.setattr(metadata_changes, "_BULK_CHANGE_TIMEOUT_SECONDS", 0.0)
        result = await (await api.client.post(PATH, json=everything, headers=ADMIN)).get_json()
        assert (result["changed"], result["left"]) == (0, 1)
        await trio.testing.wait_all_tasks_blocked()


@pytest.mark.exhaustive
@pytest.mark.usefixtures("full_layout")
async def test_selected_certificates_are_relabeled_in_ui() -> None:
    async with open_api() as api:
        await create_certificates(api, a="", b="", c="")
        admin = await administrator(api)
        form = (await admin.get("certificates")).form("operation-preview")
        serials = tuple(
            certificate.serial for certificate in api.services.certificates.actions.list(ALICE.read_access)[:2]
        )
        form_page = await admin.post("certificates-labels", form.with_({"serials": serials}))
        assert form_page.root.one("h1").text == "Edit the labels of 2 certificates"
        error_page = await admin.submit(form_page.form("certificates-label"), add="nonsense")
        assert (error_page.status, error_page.form("certificates-label").values["add"]) == (400, "nonsense")
        done = await admin.submit(error_page.form("certificates-label"), add="env=prod")
        assert "Changed the labels of 2 certificates" in done.said
        assert done.root.one("h1").text == "Edit labels"  # the selection may no longer match
        assert labels_in(api) == {"a": "env=prod", "b": "env=prod", "c": ""}
        # For the same certificates.
        more = await admin.submit(done.form("certificates-label"), add="team=web", remove="env")
        assert "Changed the labels of 2 certificates" in more.said
        assert labels_in(api) == {"a": "team=web", "b": "team=web", "c": ""}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("address", "total"),
    [("certificates?label=env%3Dprod", 2), ("certificates?sort=expires&q=web", 2), ("certificates", 3)],
)
@pytest.mark.usefixtures("full_layout")
async def test_all_matches_are_selected_without_script_and_forms_lead_back_to_the_filtered_list(address, total) -> None:
    async with open_api() as api:
        await create_certificates(api, web1="env=prod", web2="env=prod", db="env=test")
        admin = await administrator(api)
        link = (await admin.get(address)).root.one("p", **{"class": "all-matches"}).one("a")
        page = await admin.get(link["href"].partition("#")[0])
        all_matches = page.form("operation-new").values
        assert not page.has_form("operation-preview"), "no buttons act on the rows of this page alone"
        transfer_page = await admin.post("certificates-owner", all_matches)
        labels_page = await admin.post("certificates-labels", all_matches)
        done = await admin.submit(labels_page.form("certificates-label"), add="team=web")
        assert f"Changed the labels of {total} certificates" in done.said
        for shown, text in ((transfer_page, "Cancel"), (labels_page, "Cancel"), (done, "Back to certificates")):
            assert [link["href"] for link in shown.root.all("a") if link.text == text] == [address]
        assert not (await admin.get("certificates?q=web&limit=1")).has_form("operation-new")


async def test_audit_log_has_a_summary_and_each_changed_certificate() -> None:
    async with open_api() as api, audited(api):
        await create_certificates(api, a="env=test", b="env=prod")
        await api.client.post(PATH, json={"names": ["*.example.com"], "add": ["env=prod"]}, headers=ADMIN)
        summary, change = await entries(api, "?action=certificate.label")
        assert (change["object"], change["detail"]) == ("alice/test/a.example.com", "labels: +env=prod -env=test")
        assert await entries(api, "?action=certificate.label", api.token()) == [change]
        assert summary["detail"] == "+env=prod; changed: 1 of 2 selected; names: *.example.com"
