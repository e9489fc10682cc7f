"""The dry run of a renewal agrees with the renewal."""

from unittest import mock

import pytest
import trio

from acme_manager.common.errors import Conflict, IssuerUnavailable
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.access.token import Scope
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import write_batch
from tests.fakes.dns import MemoryLookup
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.enrollment import HOST, create_enrollment_code
from tests.unit.server.services.features.imports.buyer import NAMES, OWN_CSR, Buyer, open_buyer
from tests.unit.server.services.harness import ALICE, certificate_params

CHECK = "certificate/renew/check"


async def list_failed_checks(buyer: Buyer, **fields) -> set[str]:
    report = await buyer.send("POST", CHECK, name="shop", **fields)
    failed = {finding["check"] for finding in report["findings"] if finding["ok"] is False}
    assert report["ok"] == (not failed)
    assert not report["needs_confirmation"]
    return failed


async def test_checks_use_the_issuer_that_renews():
    async with open_buyer(lookup=MemoryLookup({"example.com CAA": ['0 issue "other.test"']})) as buyer:
        await buyer.buy()
        assert await list_failed_checks(buyer) == {"renewal"}
        await buyer.send("POST", "certificate/automate", name="shop", issuer="test")
        buyer.api.harness.ca.said = IssuerMetadata(caa_identities=("ca.test",))
        renewer = Buyer(buyer.api, buyer.api.token(Scope.UPDATE, issuers=("imported",)))
        assert "caa" in await list_failed_checks(renewer)
        assert not await list_failed_checks(renewer, preflight=False)


async def refuse_connection():
    raise IssuerUnavailable("connection refused")


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", [refuse_connection, trio.sleep_forever])
async def test_checks_fail_as_soon_as_the_ca_is_down(autojump_clock, monkeypatch, fault):
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(name="shop"))
        buyer = Buyer(api, api.token())
        assert await list_failed_checks(buyer) == set()
        monkeypatch.setattr(api.harness.ca, "check_account", lambda _deadline: fault())  # the metadata is cached
        assert await list_failed_checks(buyer) == {"issuer"}
        request = await buyer.send("POST", "certificate/check", issuer="test", domain="new.example.com")
        assert [finding["check"] for finding in request["findings"] if finding["ok"] is False] == ["issuer"]


async def test_compromised_key_cannot_be_confirmed():
    async with open_buyer() as buyer:
        services = buyer.api.services
        stored = await services.certificates.actions.request(
            ALICE, certificate_params(name="shop", csr=OWN_CSR, **NAMES)
        )
        async with write_batch() as batch:
            RevokedSerials(buyer.api.harness.base).record_leaked_key(batch, stored)
        assert await list_failed_checks(buyer, preflight=False) == {"version"}
        await buyer.send("POST", "certificate/renew", 400, name="shop", allow_in_use=True)


@pytest.mark.exhaustive
async def test_agent_tests_only_its_own_certificates_and_gets_only_public_details():
    domains = ("www.example.com", "elsewhere.example.com", "foreign.example.com")
    async with open_api(lookup=MemoryLookup({f"{domain} A": ["192.0.2.1"] for domain in domains})) as api:
        for domain in domains:
            await api.harness.certificates.request(ALICE, certificate_params(domain=domain))
        headers = {}
        for domain in domains[:2]:
            body = {"code": await create_enrollment_code(api, domain), "host": "web-1"}
            token = (await (await api.client.post(HOST, json=body, headers=headers)).get_json())["token"]
            headers = headers or {"Authorization": f"Bearer {token}"}

        async def send(domain, status=200):
            return await Buyer(api, headers).send("POST", f"{CHECK}/agent", status, issuer="test", domain=domain)

        assert await send("www.example.com") == {"failures": []}
        (failure,) = (await send("elsewhere.example.com"))["failures"]
        assert failure["check"] == "http-01"
        assert "192.0.2.1" in failure["detail"]
        await send("foreign.example.com", 404)

        validate = mock.Mock(side_effect=Conflict("a secret of the team"))
        with mock.patch.object(type(api.services.certificates.actions), "validate_renewal", validate):
            (failure,) = (await send("www.example.com"))["failures"]
        assert "secret" not in str(failure)
        assert "certificate renew alice/test/www.example.com --dry-run" in failure["remedy"]
