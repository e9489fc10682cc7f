"""A host's backup in a real OpenBao, with a policy that grants access only to its owner's secrets."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client import CollectorRegistry

from acme_manager.agent.files.backup import VaultKeyBackup
from acme_manager.agent.files.formats import build_base64_csr, generate_private_key_pem, parse_rsa_or_ecdsa_key
from acme_manager.common.errors import StorageDenied
from acme_manager.common.storage.vault import open_vault
from acme_manager.domain.certificates.certificate import (
    Certificate,
    StoredCertificate,
    encode_quoted_text,
    stored_certificate_to_json,
)
from scripts.support.markdown_pages import blocks
from tests.integration.storage.roles import make_role, set_policy
from tests.support.servers.openbao import CERTIFICATES, openbao


def policy() -> str:
    """Return the host policy from docs/reference/server-rules.md, for the owner `web`."""
    (block,) = (block for block in blocks("docs/reference/server-rules.md") if block.language == "hcl")
    return block.text.replace("OWNER", "web")


def issued(key: str, owner: str) -> StoredCertificate:
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "example.com")])
    begins = datetime(2026, 11, 24, tzinfo=UTC)
    builder = x509.CertificateBuilder(
        name, name, parse_rsa_or_ecdsa_key(key).public_key(), 1, begins, begins + timedelta(days=90)
    )
    pem = builder.sign(parse_rsa_or_ecdsa_key(key), hashes.SHA256()).public_bytes(Encoding.PEM).decode()
    metadata = Certificate(
        owner=owner,
        issuer="ca",
        domain="example.com",
        quoted_csr=encode_quoted_text(build_base64_csr(key, "example.com", "")),
    )
    return StoredCertificate(certificate=metadata, cert=pem)


async def test_host_backs_up_and_restores_keys_without_access_to_other_owners(tmp_path: Path) -> None:
    key = generate_private_key_pem("ec256")
    stored, foreign = issued(key, "web"), issued(key, "mail")
    secret = f"{CERTIFICATES}/web/ca/example.com"
    async with openbao(tmp_path) as bao:
        await set_policy(bao, "host", policy())
        config = await make_role(bao, "host", token_policies=["host"])
        await bao.write(secret, {"cert": stored.cert, "key": key, "ca_issuer": ""})  # the Go original's backup
        await bao.write(secret, stored_certificate_to_json(stored))  # and what the server has made of it
        async with open_vault(config, CollectorRegistry()) as storage:
            backup = VaultKeyBackup(storage=storage, prefix=CERTIFICATES)
            assert await backup.load(stored.certificate) == key
            await backup.save(stored, key)
            with pytest.raises(StorageDenied):
                await backup.save(foreign, key)
        registry = CollectorRegistry()
        async with open_vault(config, registry, stay_logged_in=False) as storage:
            for _ in range(3):  # runs of the agent
                async with storage.maintain_login():
                    assert (await storage.get(secret)).value
        assert registry.get_sample_value("acme_manager_vault_login_success_total") == 1
        assert await bao.read(secret) == stored_certificate_to_json(stored)
        stored_key = await bao.read(f"{CERTIFICATES}/web/.acme-manager/keys/by-issuer/ca/example.com")
        assert stored_key == {"certificate": stored.cert, "chain": "", "key": key}
