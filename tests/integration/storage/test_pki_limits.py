"""Requests to a PKI engine that exceed the default size limits of Vault or OpenBao."""

from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.errors import PkiRequestTooLarge
from acme_manager.common.storage.vault import open_vault
from acme_manager.domain.certificates.keys import key_to_pem
from acme_manager.domain.private_ca.ca_hierarchy import SignedCrl
from acme_manager.server.services.features.private_ca.additions import merge_crl_additions
from tests.fakes.hierarchy import make_ca, to_pem
from tests.integration.storage.roles import make_role, set_policy
from tests.support.servers.openbao import openbao

pytestmark = pytest.mark.vault


async def test_serial_number_is_added_to_a_crl_of_more_than_one_mebibyte(tmp_path):
    root = make_ca("Root")
    large = SignedCrl.parse(root.sign_crl(*range(2**158, 2**158 + 21_000)))
    assert len(large.pem) > 2**20
    async with openbao(tmp_path) as bao:
        await bao.api("POST", "sys/mounts/pki", {"type": "pki"})
        await bao.api(
            "POST", "pki/issuers/import/bundle", {"pem_bundle": to_pem(root.certificate) + key_to_pem(root.key)}
        )
        await set_policy(bao, "pki", 'path "pki/issuer/*" { capabilities = ["update"] }')
        async with open_vault(await make_role(bao, token_policies=["shipped", "pki"]), CollectorRegistry()) as vault:
            engine = vault.get_pki_engine("pki")
            merged = await merge_crl_additions(engine, "default", large, [root.sign_crl(7)])
            assert (merged.serials, merged.number) == (large.serials | {7}, large.number)

            with pytest.raises(PkiRequestTooLarge, match="Raise this limit: max_"):
                await engine.send_request("POST", "issuer/default/resign-crls", {"crls": ["a"] * 10_001})
