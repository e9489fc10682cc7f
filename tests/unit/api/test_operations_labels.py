"""Labels of many certificates are changed with one request, and nothing is ordered for that."""

from __future__ import annotations

import pytest
import trio

from acme_manager.errors import StorageDenied
from acme_manager.services.bulk_operations import actions
from tests.unit.api.world import Api, open_api
from tests.unit.services.world import ALICE, wish
from tests.unit.web.browser import administrator

PATH = "/api/v1/operations/labels"
ADMIN = {"X-API-Key": "admin"}


async def make(api: Api, **labels: str) -> None:
    for name, text in labels.items():
        await api.services.certificates.request(ALICE, wish(domain=f"{name}.example.com", labels=text))


def labels_in(api: Api) -> dict[str, str]:
    return {one.domain.partition(".")[0]: one.labels for one in api.services.certificates.list(ALICE.read_access)}


async def test_labels_of_what_is_selected_change_and_nothing_is_ordered() -> None:
    async with open_api() as api:
        await make(api, a="env=test,team=x", b="env=test", c="env=prod")
        placed, wanted = len(api.world.ca.placed), {"labels": ["env=test"], "add": ["env=prod"], "remove": ["team"]}
        await api.client.post(PATH, json=wanted | {"preview": True}, headers=ADMIN)
        assert labels_in(api)["b"] == "env=test"
        answer = await api.client.post(PATH, json=wanted, headers=ADMIN)
        assert await answer.get_json() == {"selected": 2, "changed": 2, "left": 0, "failed": 0, "errors": {}}
        assert (labels_in(api), len(api.world.ca.placed)) == (dict.fromkeys("abc", "env=prod"), placed)
        for wrong in (
            {"all": True},
            {"add": ["a=1"]},
            {"all": True, "add": ["nonsense"]},
            {"all": True, "ad": ["a=1"]},
        ):
            assert (await api.client.post(PATH, json=wrong, headers=ADMIN)).status_code == 400
        assert (await api.client.post(PATH, json=wanted, headers=api.token())).status_code == 401


async def test_what_fails_is_named_and_what_has_no_time_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_api() as api:
        await make(api, a="", b="")
        everything = {"all": True, "add": ["env=prod"]}
        api.world.storage.fail_next.append(StorageDenied("Vault denies update"))
        found = await (await api.client.post(PATH, json=everything, headers=ADMIN)).get_json()
        assert (found["changed"], found["failed"], *found["errors"].values()) == (1, 1, "Vault denies update")
        monkeypatch.setattr(actions, "_BULK_CHANGE_TIMEOUT_SECONDS", 0.0)
        found = await (await api.client.post(PATH, json=everything, headers=ADMIN)).get_json()
        assert (found["changed"], found["left"]) == (0, 1)
        await trio.testing.wait_all_tasks_blocked()


async def test_ticked_certificates_get_labels_on_a_page() -> None:
    async with open_api() as api:
        await make(api, a="", b="", c="")
        admin = await administrator(api)
        form = (await admin.get("certificates")).form("operation-preview")
        serials = tuple(one.serial for one in api.services.certificates.list(ALICE.read_access)[:2])
        asked = await admin.post("certificates-labels", form.with_({"serials": serials}))
        assert asked.root.one("h1").text == "Labels of 2 certificates"
        wrong = await admin.submit(asked.form("certificates-label"), add="nonsense")
        assert (wrong.status, wrong.form("certificates-label").values["add"]) == (400, "nonsense")
        done = await admin.submit(wrong.form("certificates-label"), add="env=prod")
        assert "Changed the labels of 2 certificates" in done.said
        assert labels_in(api) == {"a": "env=prod", "b": "env=prod", "c": ""}
        more = await admin.submit(done.form("certificates-label"), add="team=web", remove="env")  # of the same ones
        assert "Changed the labels of 2 certificates" in more.said
        assert labels_in(api) == {"a": "team=web", "b": "team=web", "c": ""}
