"""Judges what an address serves, for the agent's verification, `check`, destinations and monitored endpoints."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.certificates.client_validation import (
    CertificationPath,
    ClientVerdict,
    DefectKind,
    TrustStore,
    check_names,
    format_ca_name,
    is_self_issued,
    validate_as_client,
)
from acme_manager.domain.certificates.keys import UNREADABLE_X509, has_purpose
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.certificates.verdict import Fault, Verdict, VerdictCode
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.verification import is_successor_for_name

_CODE_BY_DEFECT = {
    DefectKind.EXPIRED: VerdictCode.EXPIRED,
    DefectKind.REVOKED: VerdictCode.REVOKED,
    DefectKind.CA_EXPIRED: VerdictCode.CHAIN_EXPIRED,
    DefectKind.CA_REVOKED: VerdictCode.CHAIN_INVALID,
    DefectKind.INVALID_CA: VerdictCode.CHAIN_INVALID,
}
_UNREADABLE_CHAIN = Fault(VerdictCode.CHAIN_INVALID, "the chain can't be read")
_SELF_SIGNED = Fault(VerdictCode.SELF_SIGNED, "the certificate is self-signed")
_NOT_FOR_SERVERS = Fault(
    VerdictCode.NOT_FOR_SERVERS, "the certificate is not valid for TLS servers: its extended key usage lacks serverAuth"
)


class CertificateJudge:
    """Validates served certificates with the whole chain as it was sent. Each chain is validated once. Does no I/O.

    `issued` are managed certificates with the chains that their CAs have delivered. A server need not send the same
    chain: the delivered chains only tell a missing intermediate from a root that `trust` lacks.
    """

    def __init__(self, trust: TrustStore, now: datetime, issued: Iterable[LeafCertificate] = ()) -> None:
        self._trust = trust
        self._now = now
        chains = sorted({leaf.chain_pem for leaf in issued if leaf.chain_pem})
        self._delivered_cas = [ca for chain in chains for ca in x509.load_pem_x509_certificates(chain.encode())]
        self._chain_verdicts: dict[LeafCertificate, Verdict] = {}

    def judge(self, served: LeafCertificate, name: str = "", expected: LeafCertificate | None = None) -> Verdict:
        """Return the verdict on a served certificate. Without a `name` or an `expected` certificate, any will do."""
        if served not in self._chain_verdicts:
            self._chain_verdicts[served] = self._judge_chain(served)
        verdict = self._chain_verdicts[served]
        faults = (*_check_name(served, name), *verdict.faults, *_check_version(served, name, expected))
        return replace(verdict, name=name, faults=faults)

    def _judge_chain(self, served: LeafCertificate) -> Verdict:
        verdict = Verdict(
            serial=served.serial,
            not_after=served.not_after,
            path_not_before=served.not_before,
            path_not_after=served.not_after,
        )
        if not served.pem:  # only the properties are known
            return replace(verdict, faults=(_SELF_SIGNED,) if served.self_signed else ())
        try:
            chain = x509.load_pem_x509_certificates((served.pem + served.chain_pem).encode())
            validation = validate_as_client(chain, self._now, trust=self._trust)
            faults = tuple(self._find_faults(chain, validation))
        except UNREADABLE_X509:
            return replace(verdict, faults=(_UNREADABLE_CHAIN,))
        return replace(
            verdict,
            faults=faults,
            path_not_before=validation.first_to_expire.not_valid_before_utc,
            path_not_after=validation.first_to_expire.not_valid_after_utc,
        )

    def _find_faults(self, chain: Sequence[x509.Certificate], validation: ClientVerdict) -> Iterator[Fault]:
        path = validation.path
        for defect in validation.defects:
            if defect.is_root_retired:
                yield Fault(VerdictCode.ROOT_RETIRED, defect.reason)
            elif defect.kind is DefectKind.UNTRUSTED:
                yield Fault(self._classify_untrusted_path(chain, path), defect.reason, format_ca_name(path[-1].issuer))
            elif defect.kind is not DefectKind.CA_EXPIRED or self._is_expired_ca_needed(path):
                yield Fault(_CODE_BY_DEFECT.get(defect.kind, VerdictCode.INVALID), defect.reason)
        if not self._trust.knows_roots and len(path) == 1 and is_self_issued(path[0]):
            yield _SELF_SIGNED
        if not has_purpose(chain[0], ExtendedKeyUsageOID.SERVER_AUTH):
            yield _NOT_FOR_SERVERS

    def _is_expired_ca_needed(self, path: CertificationPath) -> bool:
        """Return False if the expired certificate may be a cross-signed copy of a root that only clients know."""
        return path[-1] in self._trust.roots or path[1].not_valid_after_utc <= self._now

    def _classify_untrusted_path(self, chain: Sequence[x509.Certificate], path: CertificationPath) -> VerdictCode:
        """Return why a path ends before a trusted root."""
        is_leaf_alone = len(path) == 1
        if is_leaf_alone and is_self_issued(path[0]):
            return VerdictCode.SELF_SIGNED
        if self._delivered_cas:
            completed = validate_as_client([*chain, *self._delivered_cas], self._now, trust=self._trust).path
            if completed[-1] in self._trust.roots:
                return VerdictCode.CHAIN_INCOMPLETE
            if len(completed) > 1 and is_self_issued(completed[1]):  # a root has signed the leaf
                return VerdictCode.UNKNOWN_ROOT
        return VerdictCode.CHAIN_INCOMPLETE if is_leaf_alone else VerdictCode.UNKNOWN_ROOT


def _check_name(served: LeafCertificate, name: str) -> Iterator[Fault]:
    if not name:
        return
    is_covered = is_name_covered(served.names, name)
    try:
        leaf = x509.load_pem_x509_certificate(served.pem.encode())
        reasons = [defect.reason for defect in check_names(leaf, [parse_identifier(name)])]
    except (InvalidRequest, *UNREADABLE_X509):  # a site can have a name that is not valid in an order
        reasons = [] if is_covered else [f"the certificate was not issued for {name}"]
    for reason in reasons:
        yield Fault(VerdictCode.COMMON_NAME_ONLY if is_covered else VerdictCode.WRONG_NAME, reason)


def _check_version(served: LeafCertificate, name: str, expected: LeafCertificate | None) -> Iterator[Fault]:
    if expected is None or served.fingerprint == expected.fingerprint:
        return
    code = VerdictCode.OUTDATED if is_successor_for_name(expected, served, name) else VerdictCode.OTHER_CERTIFICATE
    yield Fault(code, f"the certificate has serial {served.serial} instead of {expected.serial}")
