"""An existing root signs the built-in CA's intermediate."""

from __future__ import annotations

from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from acme_manager.common.errors import InvalidRequest, RevocationFailed
from acme_manager.common.portable.existing_root import EASY_RSA_COMMANDS, OPENSSL_COMMANDS, OPENSSL_DATABASE_COMMANDS
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.keys import key_to_pem
from acme_manager.domain.private_ca.builtin import prepare_intermediate_csr, rotate_ca_bundle_if_due
from acme_manager.domain.private_ca.ca_hierarchy import PrivateCaAuthority
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from acme_manager.server.services.features.private_ca.offline_changes import (
    create_intermediate_csr,
    import_from_offline_root,
)
from acme_manager.server.services.features.private_ca.publication import PublishedCaState
from acme_manager.server.services.features.private_ca.trial_certificate import verify_trial_certificate
from scripts.support.markdown_pages import blocks
from tests.fakes.hierarchy import make_ca, to_pem
from tests.unit.server.services.harness import NOW, open_harness

# Without keyUsage and with a host name, this root looks like a server's self-signed certificate.
CREATE_ROOT = "openssl req -x509 -key root.key -subj /CN=ca.example.com -out root.pem"
BIND_TO_SERIAL_NUMBER = "-extfile <(echo authorityKeyIdentifier=keyid,issuer:always)"  # as easy-rsa does


def test_manual_has_the_printed_commands():
    documented = {block.text.strip() for block in blocks("docs/certificates/own-ca.md")}
    assert documented >= {EASY_RSA_COMMANDS, OPENSSL_COMMANDS}


@pytest.mark.exhaustive
async def test_default_openssl_root_is_accepted_but_not_a_recreated_copy(tmp_path):
    async with open_harness() as harness:
        storage = harness.base.storage
        prefix = harness.base.certificate_prefix

        async def run_and_import(*commands):
            await trio.run_process(["bash", "-euc", "\n".join(commands)], cwd=tmp_path, capture_stderr=True)
            signed = (tmp_path / "signed.pem").read_text()
            return await import_from_offline_root(storage, prefix, signed, SystemClock().now())

        (tmp_path / "root.key").write_text(key_to_pem(make_ca("Root").key))
        (tmp_path / "ca.csr").write_text(await create_intermediate_csr(storage, prefix))
        *sign, combine = OPENSSL_COMMANDS.replace("-req", f"-req {BIND_TO_SERIAL_NUMBER}").splitlines()
        with pytest.raises(InvalidRequest, match="a trial certificate does not verify"):
            await run_and_import(CREATE_ROOT, OPENSSL_DATABASE_COMMANDS, *sign, CREATE_ROOT, combine)

        [warning] = await run_and_import(OPENSSL_COMMANDS)
        assert "Python 3.13" in warning


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("extension", "refused_purposes"),
    [
        (x509.NameConstraints([x509.DNSName("example.com")], None), []),
        (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), ["server"]),
        (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), ["client"]),
    ],
)
def test_trial_accepts_a_restricted_ca(extension, refused_purposes):
    root = make_ca("Root")
    policy = make_ca("Policy", root, extensions=[extension])
    intermediate = make_ca("Intermediate", policy)
    bundle = root.sign_crl() + policy.sign_crl() + to_pem(root.certificate, policy.certificate)
    bundle += key_to_pem(intermediate.key) + to_pem(intermediate.certificate)
    for warning, purpose in zip(verify_trial_certificate(bundle, NOW), refused_purposes, strict=True):
        assert f"don't issue {purpose} certificates" in warning


def test_maintenance_of_a_generated_root_keeps_the_key_of_a_pending_request():
    bundle, _ = prepare_intermediate_csr(rotate_ca_bundle_if_due("", NOW))
    assert rotate_ca_bundle_if_due(bundle, NOW) == bundle


async def test_certificate_of_the_root_is_never_revoked_in_the_engine():
    root = make_ca("Root")
    valid = make_ca("Valid", root).certificate
    revoked = make_ca("Revoked", root).certificate
    engine = AsyncMock()
    clock = MagicMock(certainly_passed_time=lambda: NOW)
    ca = EnginePrivateCa("pki", engine, AsyncMock(), clock, built_in=True)
    ca.recovery = AsyncMock()
    ca.recovery.read_complete_publication.return_value = PublishedCaState(
        authorities=[PrivateCaAuthority(issuer_id="root", certificate=root.certificate)],
        trust=MagicMock(),
        offline_revocations={root.certificate: frozenset({revoked.serial_number})},
    )
    with pytest.raises(RevocationFailed, match=r"its issuer is CN=Root.*own tool.*storage ca-import"):
        await ca.revoke_certificate(valid)
    assert await ca.revoke_certificate(revoked) is False
    engine.send_request.assert_not_called()
