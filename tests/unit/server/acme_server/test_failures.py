"""Tests that a CA's error reaches the ACME client after its CSR was accepted."""

from __future__ import annotations

import pytest

from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed
from tests.unit.server.acme_server.harness import csr_for, open_acme_test_server
from tests.unit.server.acme_server.helpers import problem_type

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize(("code", "status"), [("caa", 403), ("badCSR", 400), ("serverInternal", 403)])
async def test_ca_error_is_returned_on_finalize_and_stored_in_order(code: str, status: int) -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            ca_problem = AcmeProblemDocument(f"urn:ietf:params:acme:error:{code}", "the CA's words")
            raise IssuanceFailed("issuer 'test': the CA's words, and ours", ca_problem)

    async with open_acme_test_server(before=refuse) as server:
        client = await server.registered()
        created, order = await client.order("www.example.com")
        response, problem = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert (response.status_code, problem_type(problem), problem["status"]) == (status, code, status)
        assert "the CA's words, and ours" in problem["detail"]
        _, order = await client.post(created.headers["Location"])
        assert (order["status"], problem_type(order["error"])) == ("invalid", code)
        assert order["error"]["subproblems"][0]["detail"] == problem["subproblems"][0]["detail"] == "the CA's words"
