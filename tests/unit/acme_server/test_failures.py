"""Tests that each ACME client can show why an order failed after its CSR was accepted."""

from __future__ import annotations

import pytest
import trio

from acme_manager.errors import AcmeProblemDocument, IssuanceFailed
from tests.unit.acme_server.helpers import CADDY, Program, problem_type
from tests.unit.acme_server.world import csr_for, open_acme_test_server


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


CERTBOT = "CertbotACMEClient/5.8.0 (certbot)"
CERT_MANAGER = "cert-manager-orders/v1.19.1 (linux/amd64)"


@pytest.mark.parametrize(("agent", "status"), [(CERTBOT, 403), (CERT_MANAGER, 403), (CADDY, 200)])
async def test_late_failure_is_reported_in_the_form_each_client_displays(
    autojump_clock: object, agent: str, status: int
) -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            await trio.sleep(30)
            raise IssuanceFailed("no name server has the record")

    async with open_acme_test_server(before=refuse, wait=20.0) as server:
        client = await server.registered()
        client.http = Program(server.http, agent)
        created, order = await client.order("www.example.com")
        _, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert order["status"] == "processing"
        response, body = await client.post(created.headers["Location"])
        detail = body["detail"] if status == 403 else body["error"]["detail"]
        assert (response.status_code, "no name server has the record" in detail) == (status, True)
