"""Orders that fail after their CSR was accepted: each client shows why."""

from __future__ import annotations

import pytest
import trio

from acme_manager.errors import AcmeProblemDocument, IssuanceFailed
from tests.unit.acme_server.test_refusals import kind
from tests.unit.acme_server.test_visibility import CADDY, Program
from tests.unit.acme_server.world import csr_for, open_house


@pytest.mark.parametrize(("code", "status"), [("caa", 403), ("badCSR", 400), ("serverInternal", 403)])
async def test_a_refusal_of_the_ca_answers_the_csr_and_is_in_the_order(code: str, status: int) -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            said = AcmeProblemDocument(f"urn:ietf:params:acme:error:{code}", "the CA's words")
            raise IssuanceFailed("issuer 'test': the CA's words, and ours", said)

    async with open_house(before=refuse) as house:
        client = await house.registered()
        created, order = await client.order("www.example.com")
        answer, problem = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert (answer.status_code, kind(problem), problem["status"]) == (status, code, status)
        assert "the CA's words, and ours" in problem["detail"]
        _, order = await client.post(created.headers["Location"])
        assert (order["status"], kind(order["error"])) == ("invalid", code)
        assert order["error"]["subproblems"][0]["detail"] == problem["subproblems"][0]["detail"] == "the CA's words"


CERTBOT = "CertbotACMEClient/5.8.0 (certbot)"
CERT_MANAGER = "cert-manager-orders/v1.19.1 (linux/amd64)"


@pytest.mark.parametrize(("agent", "status"), [(CERTBOT, 403), (CERT_MANAGER, 403), (CADDY, 200)])
async def test_each_client_is_told_of_a_late_failure_in_a_way_that_it_shows(
    autojump_clock: object, agent: str, status: int
) -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            await trio.sleep(30)
            raise IssuanceFailed("no name server has the record")

    async with open_house(before=refuse, wait=20.0) as house:
        client = await house.registered()
        client.http = Program(house.http, agent)
        created, order = await client.order("www.example.com")
        _, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert order["status"] == "processing"
        answer, found = await client.post(created.headers["Location"])
        told = found["detail"] if status == 403 else found["error"]["detail"]
        assert (answer.status_code, "no name server has the record" in told) == (status, True)
