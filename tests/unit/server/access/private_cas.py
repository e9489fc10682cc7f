"""A stand-in for the service behind the routes of private CAs, which otherwise needs a real PKI engine.

The routes check all rights before they call the service, so it only has to show whether a request got through.
"""

from __future__ import annotations

from types import SimpleNamespace

from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.domain.private_ca.ca_hierarchy import PrivateCaAuthority
from acme_manager.server.services.features.private_ca.administration import Revoked
from acme_manager.server.services.features.private_ca.publication import PublishedCaState
from acme_manager.server.services.impact.model import build_impact
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.services.harness import NOW

ROOT = PrivateCaAuthority(issuer_id="root", certificate=make_certificate("Root", by="Root"), is_default=True)
_CRL = "-----BEGIN X509 CRL-----\n-----END X509 CRL-----\n"
_PUBLISHED = PublishedCaState(authorities=[ROOT], trust=TrustBundle(roots=pem(ROOT.certificate), revoked=_CRL))


class RecordingPrivateCas:
    """Records each change in the shared map."""

    def __init__(self, cluster) -> None:
        self._cluster = cluster

    def get(self, _issuer):
        async def read_published():
            return _PUBLISHED

        return SimpleNamespace(built_in=True, read_published=read_published)

    async def get_trust_bundle(self, _issuer):
        return _PUBLISHED.trust

    async def revoke_serial(self, _issuer, serial, **_options):
        self._cluster.put(f"private CA revoked {serial}", b"1")
        return Revoked(serial=serial, subject="", already_revoked=False)

    async def filter_expired_serials(self, _issuer, _serials):
        return ()

    async def add_root(self, _issuer):
        self._cluster.put("private CA root added", b"1")

    async def analyze_retirement(self, _issuer, fingerprint):
        return build_impact("root", fingerprint, [], NOW)

    async def analyze_revocations(self, _issuer, serials):
        return [build_impact("serial", serial, [], NOW) for serial in serials]

    async def retire_root(self, _issuer, fingerprint, **_options):
        self._cluster.put(f"private CA retired {fingerprint}", b"1")
        return ROOT
