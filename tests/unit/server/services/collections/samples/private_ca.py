from acme_manager.server.services.features.private_ca import declarations as ca
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_pem(_key: str, count: int) -> ca.PemRecord:
    blocks = (f"-----BEGIN CERTIFICATE-----\n{number}\n-----END CERTIFICATE-----\n" for number in range(count))
    return ca.PemRecord("".join(blocks))


SAMPLES = [
    Sample(ca.BUILTIN_CA, make_pem, [""]),
    Sample(ca.RETIRED_ROOTS, make_pem, [""]),
    Sample(ca.LOST_ROOTS, lambda _, count: ca.Fingerprints(tuple(map(str, range(count)))), [""]),
    Sample(ca.CHANGE_TOKEN, lambda _, number: ca.ChangeToken(str(number)), [""]),
    Sample(ca.REVOKED_CERTIFICATES, lambda key, count: ca.RevokedCertificate(make_pem(key, count).pem, count)),
    Sample(ca.CRL_ADDITIONS, lambda key, number: ca.CrlAddition(crl_scope=key, pem="A" * number, ca_expiry=NOW)),
    Sample(ca.EXPIRED_SERIALS, lambda _, number: ca.ExpiredSerials(serials=f"{number:x}", noticed_at=NOW)),
]
