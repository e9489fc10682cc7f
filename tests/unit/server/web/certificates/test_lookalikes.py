"""Certificates of one owner whose names look alike."""

from __future__ import annotations

from urllib.parse import urlencode

import pytest

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import stored_certificate_to_json
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator, owner

pytestmark = pytest.mark.exhaustive

PATH = "/api/v1/certificate"


async def test_new_lookalike_is_refused_and_existing_ones_stay_separate() -> None:
    async with open_api() as api:
        caller, alice, admin = api.token(), await owner(api), await administrator(api)
        first = await api.services.certificates.actions.request(ALICE, certificate_params(name="web"))
        response = await api.client.post(
            PATH, json={"domain": "a.example", "issuer": "test", "name": "Web "}, headers=caller
        )
        document = await response.get_json()
        assert (response.status_code, document["complaints"][0]["field"]) == (400, "name")
        assert "the existing certificate 'web'" in document["detail"]
        limited = api.token(Scope.CREATE, domains=("b.example",), limits_reading=True)
        hidden = await api.client.post(
            PATH, json={"domain": "b.example", "issuer": "test", "name": "wEb"}, headers=limited
        )
        assert "name of another certificate: choose" in (await hidden.get_json())["detail"]
        form = (await alice.get("certificate-request")).form("certificate-request")
        typed = await alice.submit(form, domain="a.example", issuer="test", name="WEB")
        assert list(typed.wrong()) == ["name"]
        assert len(api.harness.ca.placed) == 1

        # A lookalike that an earlier release accepted.
        await api.harness.storage.put(
            "certificates/alice/web ", stored_certificate_to_json(first) | {"name": "web "}, expected=0
        )
        await api.harness.reconciler.resync()
        api.token()  # which is in memory only
        listed = await (await api.client.get(f"{PATH}/metadata", headers=caller)).get_json()
        assert {one["name"]: one["lookalikes"] for one in listed} == {"web": ["web "], "web ": ["web"]}
        query = urlencode({"owner": "alice", "name": "web "})
        assert (await alice.get(f"certificate?{query}")).root.one("h1").text.startswith("web␣ not web")
        assert "web not web␣" in (await alice.get("certificates")).text
        form = (await admin.get(f"certificate-delete?{query}")).form("certificate-delete")
        assert (await admin.submit(form, confirm="web")).goes_to.startswith("certificates?said=deleted")
        assert [record.name for record in api.services.certificates.actions.list(CertificateAccessFilter("alice"))] == [
            "web"
        ]
        assert "not web" not in (await alice.get("certificates")).text
        other = await api.client.post(
            PATH, json={"domain": "a.example", "issuer": "test", "name": "Web"}, headers=api.token(username="bob")
        )
        assert other.status_code == 201
