"""An unreadable team, offboarding or list of compromised keys grants no access, and stops no renewal."""

import pytest

from acme_manager.agent.server.key_refusal import is_key_rejection_problem
from acme_manager.common.errors import AccessDenied, Conflict, NameNotAllowed
from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.access.team import Team
from acme_manager.domain.refs import ObjectKind, resolve_uid
from acme_manager.server.services.certificate_store.revocation_facts import COMPROMISED_KEYS
from acme_manager.server.services.collections.synchronizer import LoadStatus
from tests.fakes.hierarchy import LEAF_KEY
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.server.acme_server.harness import csr_for, open_acme_test_server
from tests.unit.server.services.features.imports.buyer import NAMES, OWN_CSR, OWN_KEY, open_buyer
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness


async def store_damaged_record(harness, path):
    await harness.base.storage.put(f"certificates/.acme-manager/{path}", {"record": "{", "names": 1}, expected=0)
    await harness.base.collections.reconcile(after_rollback=False)


async def test_unreadable_offboarding_refuses_only_its_user():
    async with open_harness() as harness:
        await store_damaged_record(harness, f"offboarded-users/{compute_truncated_sha256('eve')}")
        users = harness.services.access.offboarding.users
        users.reject_offboarded("ann")
        with pytest.raises(AccessDenied, match="can't be read"):
            users.reject_offboarded("Eve")


@pytest.mark.exhaustive
@pytest.mark.parametrize("team", ["alice", "security"])
async def test_unreadable_team_refuses_new_names_until_it_is_saved(team):
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params(domain="old.example.com"))
        [existing] = harness.base.state.certificates.records()
        await store_damaged_record(harness, f"teams/{team}")
        with pytest.raises(NameNotAllowed, match="can't be read"):
            await harness.certificates.request(ALICE, certificate_params(domain="new.example.com"))
        await harness.certificates.renew(existing.id, "due")
        await harness.certificates.update(ALICE, certificate_params(domain="old.example.com", key_type="ec384"))
        await harness.services.access.teams.save_team(team, Team())
        await harness.certificates.request(ALICE, certificate_params(domain="new.example.com"))


async def test_unreadable_identity_accepts_no_grant_until_the_issuer_inherits():
    async with open_harness() as harness:
        await store_damaged_record(harness, f"object-identities/{resolve_uid(ObjectKind.ISSUER, 'test', '')}")
        identities = harness.services.access.identities
        await identities.record_config()
        assert not identities.get(ObjectKind.ISSUER, "test").accepts(())
        await identities.inherit(ObjectKind.ISSUER, "test")
        assert identities.get(ObjectKind.ISSUER, "test").accepts(())


async def test_unreadable_team_does_not_lift_the_token_lifetime():
    async with open_harness() as harness:
        await store_damaged_record(harness, "teams/alice")
        with pytest.raises(Conflict, match="can't be read"):
            harness.services.access.tokens.lifetimes.check_lifetime(ALICE)


async def damage_compromised_keys(harness):
    # Without a complete copy, the leader can't repair the record.
    harness.base.collections.open(COMPROMISED_KEYS).synchronizer.announce(LoadStatus.DENIED)
    await store_damaged_record(harness, f"leaked-keys/{COMPROMISED_KEYS.layout.locate('any')}")


@pytest.mark.exhaustive
async def test_unreadable_compromised_keys_refuse_only_new_keys_of_callers():
    async with open_buyer() as buyer:
        harness = buyer.api.harness
        stored = await harness.certificates.request(ALICE, certificate_params(name="host", csr=OWN_CSR, **NAMES))
        await damage_compromised_keys(harness)
        request = {"issuer": "test", "name": "new", **NAMES}
        for problem in (
            await buyer.send("POST", "certificate", 400, csr=OWN_CSR, **request),
            await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY, status=400),
        ):
            assert "the key can't be checked" in problem["detail"]
            assert not is_key_rejection_problem(problem), "another key would not help an agent"
        await harness.certificates.renew(stored.certificate.id, "due")
        await harness.certificates.update(ALICE, certificate_params(name="host", csr=OWN_CSR, days=30, **NAMES))
        await buyer.send("POST", "certificate", 201, **request)
        await buyer.buy()


@pytest.mark.exhaustive
async def test_acme_client_renews_only_with_its_key_while_compromised_keys_are_unreadable():
    async with open_acme_test_server() as server:
        client = await server.registered()
        csr = csr_for("a.example.com", key=LEAF_KEY)
        await client.certificate("a.example.com", csr=csr)
        await damage_compromised_keys(server.harness)
        await client.certificate("a.example.com", csr=csr)
        _, order = await client.order("a.example.com")
        _, problem = await client.post(order["finalize"], {"csr": csr_for("a.example.com")})
        assert "the key can't be checked" in problem["detail"]
