"""The dry run of a renewal agrees with the renewal."""

from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.access.token import Scope
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import write_batch
from tests.fakes.dns import MemoryLookup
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
