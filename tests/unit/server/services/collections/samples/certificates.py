from cryptography.hazmat.primitives.hashes import SHA256
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.certificate_store.archive import DELETED_CERTIFICATES, ArchivedCertificate
from acme_manager.server.services.certificate_store.pending_csrs import PENDING_CSRS, PendingCsr
from acme_manager.server.services.certificates.former_ids import FORMER_IDS, FormerId
from acme_manager.server.services.certificates.pending_moves import PENDING_MOVES, PendingMove
from acme_manager.server.services.revocation.copies import REVOCATION_COPIES, RevocationCopy
from acme_manager.server.storage_upgrade.revocation_requests import (
    PENDING_DELETIONS,
    PENDING_REVOCATIONS,
    PendingDeletion,
    PendingSerialRevocation,
)
from tests.fakes.hierarchy import to_pem
from tests.fakes.offline_ca import ROOT
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW

CERTIFICATE = Certificate(owner="alice", issuer="test", domain="example.com")
ISSUED = replace(CERTIFICATE, uid="1", leaf_sha256=ROOT.certificate.fingerprint(SHA256()).hex())
STORED = StoredCertificate(certificate=ISSUED, cert=to_pem(ROOT.certificate), ca_issuer="", url="")

SAMPLES = [
    Sample(PENDING_CSRS, lambda _, number: PendingCsr(certificate=CERTIFICATE, csr="CSR", created_at=number)),
    Sample(DELETED_CERTIFICATES, lambda _, number: ArchivedCertificate(stored=STORED, version=number, written_at=NOW)),
    Sample(REVOCATION_COPIES, lambda _, number: RevocationCopy(stored=STORED, version=number, created=NOW)),
    Sample(PENDING_DELETIONS, lambda key, number: PendingDeletion(certificate=key, serial="1", at=number)),
    Sample(
        PENDING_REVOCATIONS,
        lambda key, number: PendingSerialRevocation(certificate=key, serial="1", at=number, key_compromised=True),
    ),
    Sample(FORMER_IDS, lambda _, number: FormerId(uid=str(number), renamed_at=to_unix_milliseconds(NOW))),
    Sample(PENDING_MOVES, lambda key, number: PendingMove(source=key, target=f"alice/{number}")),
]
