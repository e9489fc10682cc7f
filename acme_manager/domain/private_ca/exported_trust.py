"""The CA certificates and CRLs that the agent exports to a service that checks client certificates."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import attrs
from cryptography import x509

from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.private_ca.ca_hierarchy import (
    certificate_to_pem,
    list_trusted_intermediates,
    read_revoked_serials,
    select_crls_of_cas,
)
from acme_manager.domain.private_ca.crl_bundle import BundledCrl


@attrs.frozen(kw_only=True)
class ExportedTrust:
    """The parts of the exported files, in PEM. The intermediates let a service verify a client that sends no chain.

    FreeRADIUS ends a path at the first CA of its file, so FreeRADIUS can't look up a listed intermediate in the root's
    CRL. `crls_of_trusted_cas` lacks the CRL of a revoked intermediate instead, which also locks out its clients.
    """

    roots: str
    intermediates: str
    crls: str
    crls_of_trusted_cas: str


def build_exported_trust(
    roots: Sequence[x509.Certificate],
    intermediates: Sequence[x509.Certificate] | None,
    crls: Sequence[BundledCrl],
    now: datetime,
) -> ExportedTrust:
    """Select what a service may trust. `intermediates` is None if the host has not stored them yet.

    The host's own roots and CRLs decide about each intermediate, because they can be newer than the server's.
    """
    roots_pem = "".join(map(certificate_to_pem, roots))
    crls_pem = "".join(crl.pem for crl in crls)
    if intermediates is None:
        return ExportedTrust(roots=roots_pem, intermediates="", crls=crls_pem, crls_of_trusted_cas=crls_pem)
    cas = [*roots, *intermediates]
    parent_names = {intermediate.issuer for intermediate in intermediates}
    parent_crls = [crl.pem for crl in crls if crl.parsed.issuer in parent_names]  # the other CRLs can be huge
    trust = TrustStore(roots, revoked_serials=read_revoked_serials(parent_crls, cas))
    trusted = list_trusted_intermediates(cas, trust, now)
    return ExportedTrust(
        roots=roots_pem,
        intermediates="".join(map(certificate_to_pem, trusted)),
        crls=crls_pem,
        crls_of_trusted_cas="".join(crl.pem for crl in select_crls_of_cas(crls_pem, [*roots, *trusted])),
    )
