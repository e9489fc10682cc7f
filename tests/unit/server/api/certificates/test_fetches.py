from __future__ import annotations

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import CertificateId
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, NOW, certificate_params

ID = CertificateId("alice", "test", "example.com")
URL = "/api/v1/certificate/test/example.com"


async def test_only_successful_fetches_are_recorded() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        good, bad = api.token(Scope.READ), api.token(Scope.CREATE)
        assert (await api.client.get(URL, headers={**bad, "User-Agent": "refused/1"})).status_code == 403
        assert (await api.client.get(URL + "x", headers={**good, "User-Agent": "lost/1"})).status_code == 404
        assert (await api.client.get(URL, headers={**good, "User-Agent": "wget/1.21 (linux)"})).status_code == 200
        await api.services.activity.fetches.flush()
        assert [(fetch.by, fetch.program) for fetch in api.services.activity.fetches.latest_fetches(ID)] == [
            ("token t-alice-read", "wget/1.21")
        ]
        assert [
            api.services.activity.fetches.last_token_use(f"t-alice-{scope}") for scope in ("create", "read", "update")
        ] == [
            NOW,
            NOW,
            None,
        ]
