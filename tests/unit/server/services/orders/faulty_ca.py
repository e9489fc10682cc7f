"""A CA that can return every kind of bad certificate, and changes of its issuer."""

from __future__ import annotations

from datetime import timedelta

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, load_der_csr
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from tests.fakes.ca import MemoryCa
from tests.fakes.hierarchy import make_ca, to_pem
from tests.unit.server.services.harness import Harness, certificate_params

SHOP = CertificateId("alice", name="shop")
STAGING_URL = KNOWN_CAS["letsencrypt-staging"].ca_dir_url
ROOT = make_ca("Root")
SIGNER = make_ca("Signer", ROOT)
_OTHER_SIGNER = make_ca("Other signer", ROOT)
_START_DAYS = {
    "expired": -100,
    "not yet valid": 10,
    "starts in 10 minutes": 10 / 1440,
    "starts in 30 minutes": 30 / 1440,
}


def shop_params(**changes):
    return certificate_params(**{"name": "shop", "san": "www.example.com", **changes})


class FaultyCa(MemoryCa):
    """Signs with an intermediate, and spoils each certificate as `fault` says."""

    def __init__(self, before=None) -> None:
        super().__init__(before)
        self.fault = ""
        self.chains: list[str] = []

    def _sign(self, request) -> str:
        return self.sign(load_der_csr(request.csr).public_key(), [name.value for name in request.identifiers])

    def sign(self, public_key, names) -> str:
        match self.fault:
            case "earlier version":
                return self.chains[0]
            case "other key":
                public_key = generate_private_key(KeyType.EC256).public_key()
            case "missing name":
                names = names[:-1]
            case "added name":
                names = [*names, "admin.example.com"]
        start = self.now() + timedelta(days=_START_DAYS.get(self.fault, 0))
        signer = _OTHER_SIGNER if "other signer" in self.fault else SIGNER
        builder = x509.CertificateBuilder(
            signer.certificate.subject, x509.Name([]), public_key, self.next_serial(), start, start + self.lifetime
        )
        builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=True)
        leaf = builder.sign(signer.key, SHA256())
        self.chains.append(to_pem(leaf) if "no chain" in self.fault else to_pem(leaf, signer.certificate))
        return self.chains[-1]


def reconfigure(harness: Harness, name: str, ca: MemoryCa | None = None, **changes) -> None:
    """Change an issuer as a reload of config.yml does."""
    settings = harness.base.context.settings
    configs = {**settings.issuers, name: attrs.evolve(settings.issuers[name], **changes)}
    settings.apply_config(attrs.evolve(settings.config, issuers=configs))
    issuers = harness.base.issuers
    cas = {other: issuers.get(other) for other in configs} | {name: ca or issuers.get(name)}
    issuers.replace_all({config.name: ConfiguredIssuer(config, cas[config.name]) for config in configs.values()})
