from __future__ import annotations

import pytest

from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed
from acme_manager.domain.access.token import Scope
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params

WHERE = "/api/v1/certificate/attempts?issuer=test&domain=example.com"


async def test_owner_reads_attempts_by_domain_or_name() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        await api.harness.certificates.request(ALICE, certificate_params(name="web"))
        for url in (WHERE, WHERE.replace("example.com", "EXAMPLE.com"), "/api/v1/certificate/attempts?name=web"):
            response = await api.client.get(url, headers=api.token())
            (attempt,) = await response.get_json()
            assert response.status_code == 200
            assert (attempt["outcome"], attempt["issuer"], attempt["reason"]) == ("issued", "test", "requested")
            assert attempt["steps"][-1]["step"] == "stored"


async def test_failed_attempt_is_listed_without_certificate() -> None:
    async def refuse(_step: str) -> None:
        raise IssuanceFailed("no", AcmeProblemDocument("urn:ietf:params:acme:error:caa", "CAA forbids it"))

    async with open_api(before=refuse) as api:
        with pytest.raises(IssuanceFailed):
            await api.harness.certificates.request(ALICE, certificate_params())
        (attempt,) = await (await api.client.get(WHERE, headers=api.token())).get_json()
    assert (attempt["outcome"], attempt["error"]) == ("failed", "no")
    assert attempt["problem"] == "CAA forbids it (urn:ietf:params:acme:error:caa)"


async def test_attempts_require_ownership_and_read_scope() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        assert (await api.client.get(WHERE, headers=api.token(username="bob"))).status_code == 404
        assert (await api.client.get(WHERE, headers=api.token(Scope.CREATE))).status_code == 403
        assert (await api.client.get(WHERE)).status_code == 401
        assert (
            await api.client.get("/api/v1/certificate/attempts?issuer=test", headers=api.token())
        ).status_code == 400
