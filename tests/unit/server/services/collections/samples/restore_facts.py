from acme_manager.server.services.backup.offline_root import OFFLINE_CRLS, OfflineCrl
from acme_manager.server.services.backup.revoked_credentials import REVOKED_CREDENTIALS, RevokedCredential
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [
    Sample(OFFLINE_CRLS, lambda key, number: OfflineCrl(number, key)),
    Sample(REVOKED_CREDENTIALS, lambda key, number: RevokedCredential(number, key)),
]
