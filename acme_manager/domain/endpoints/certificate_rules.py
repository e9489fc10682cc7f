"""Finds the problems of the certificate that an endpoint serves at one address."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

import msgspec
from cryptography.x509.oid import ExtendedKeyUsageOID

from acme_manager.domain.audit.entries import sanitize_audit_text
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.client_validation import ClientVerdict, DefectKind
from acme_manager.domain.certificates.issued import find_previous_serials_in_use
from acme_manager.domain.certificates.keys import has_purpose
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.endpoints.state import MISSING_CERTIFICATE_PREFIX, EndpointProblem, EndpointProblemCode
from acme_manager.domain.health.reasons import compute_expiry_warning_time
from acme_manager.domain.times import format_utc_time, from_unix_milliseconds, to_unix_milliseconds

_MAX_DEPLOYMENT_PERIOD = timedelta(days=1)
_REJECTION_DEFECTS = frozenset(DefectKind) - {DefectKind.EXPIRED, DefectKind.CA_EXPIRED, DefectKind.UNTRUSTED}


class ServedChain(msgspec.Struct, frozen=True, kw_only=True):
    """What the server knows about a served certificate."""

    verdict: ClientVerdict
    managed: Certificate | None = None  # the record of which the certificate is a version
    expected: Certificate | None = None  # the record that the endpoint must serve
    is_revoked: bool = False  # through this server
    has_leaked_key: bool = False

    @property
    def serial(self) -> str:
        """The serial number in lower-case hex."""
        return f"{self.verdict.path[0].serial_number:x}"

    @property
    def record(self) -> Certificate | None:
        """The managed certificate that belongs on the endpoint."""
        return self.managed or self.expected

    @property
    def is_current(self) -> bool:
        """Whether the certificate is the current version of a managed certificate."""
        return self.managed is not None and has_current_serial(self.managed, self.serial)


def has_current_serial(certificate: Certificate, serial: str) -> bool:
    """Return True if a serial number, in lower-case hex, is that of the certificate's current version."""
    return normalize_serial(certificate.serial) == serial


def find_certificate_problems(served: ServedChain, now: datetime, *, allow_untrusted: bool) -> list[EndpointProblem]:
    """Return all problems of a served certificate."""
    problems = [*_check_expiry(served, now), *_check_rejection(served), *_check_version(served, now)]
    if not allow_untrusted:
        problems += _check_trust(served)
        problems += _check_purpose(served)
    return problems


def build_missing_certificate_problem(expected_key: str) -> EndpointProblem:
    """Return the problem of an endpoint that must serve a certificate whose ID no longer exists."""
    return EndpointProblem(
        code=EndpointProblemCode.OUTDATED,
        reason=f"{MISSING_CERTIFICATE_PREFIX}{expected_key} was deleted, renamed or transferred",
    )


def _check_expiry(served: ServedChain, now: datetime) -> Iterator[EndpointProblem]:
    first = served.verdict.first_to_expire
    expiry = first.not_valid_after_utc
    warning_at = compute_expiry_warning_time(
        first.not_valid_before_utc.timestamp(), expiry.timestamp(), is_managed=served.managed is not None
    )
    if now.timestamp() < warning_at:
        return
    is_leaf = first == served.verdict.path[0]
    subject = "the certificate" if is_leaf else "a CA certificate in the chain"
    verb = "expired" if expiry <= now else "expires"
    yield EndpointProblem(
        code=EndpointProblemCode.EXPIRING,
        reason=f"{subject} {verb} on {format_utc_time(expiry)}",
        outage_at=int(expiry.timestamp()),
        certificate="" if is_leaf and served.is_current else _get_record_key(served),  # the record knows its expiry
    )


def _check_rejection(served: ServedChain) -> Iterator[EndpointProblem]:
    reason = "the certificate is revoked" if served.is_revoked else served.verdict.describe_defects(_REJECTION_DEFECTS)
    if reason:
        # A service sends its default certificate for an unknown name. The clients of that certificate are unaffected.
        has_wrong_name = bool(served.verdict.describe_defects({DefectKind.NAME_MISMATCH}))
        affected = served.expected if has_wrong_name and not served.is_revoked else served.record
        yield EndpointProblem(
            code=EndpointProblemCode.REJECTED,
            reason=sanitize_audit_text(reason),
            is_outage=True,
            certificate=affected.key if affected else "",
        )


def _check_trust(served: ServedChain) -> Iterator[EndpointProblem]:
    """A chain that lacks only its root is no certain outage, because clients may have roots that the server lacks.

    A retired root is an outage, and needs a new certificate: nobody should be advised to trust that root again.
    """
    reason = served.verdict.describe_defects({DefectKind.UNTRUSTED})
    if reason:
        is_root_retired = any(defect.is_root_retired for defect in served.verdict.defects)
        yield EndpointProblem(
            code=EndpointProblemCode.REJECTED if is_root_retired else EndpointProblemCode.UNTRUSTED,
            reason=sanitize_audit_text(reason),
            is_outage=is_root_retired or len(served.verdict.path) == 1,
            certificate=_get_record_key(served),
        )


def _check_purpose(served: ServedChain) -> Iterator[EndpointProblem]:
    if not has_purpose(served.verdict.path[0], ExtendedKeyUsageOID.SERVER_AUTH):
        yield EndpointProblem(
            code=EndpointProblemCode.REJECTED,
            reason="the certificate is not valid for TLS servers: its extended key usage lacks serverAuth",
            is_outage=True,
            certificate=served.expected.key if served.expected else "",
        )


def _check_version(served: ServedChain, now: datetime) -> Iterator[EndpointProblem]:
    if served.has_leaked_key and not served.is_revoked:  # only its CA can revoke an imported version
        yield EndpointProblem(
            code=EndpointProblemCode.KEY_COMPROMISED,
            reason=f"the key of the served certificate (serial {served.serial}) was reported as compromised",
            certificate=_get_record_key(served),
        )
        return
    record = served.record
    if record is None or served.is_current:
        return
    if record.acme_account and served.serial in find_previous_serials_in_use(record, to_unix_milliseconds(now)):
        return  # several ACME clients can share a record, and each client renews its own certificate
    expiry = served.verdict.path[0].not_valid_after_utc
    issued_at = from_unix_milliseconds(record.issued_at)
    if now < issued_at + min(_MAX_DEPLOYMENT_PERIOD, (expiry - issued_at) / 2):
        return
    relation = "an earlier version of" if served.managed else "not"
    yield EndpointProblem(
        code=EndpointProblemCode.OUTDATED,
        reason=f"the served certificate (serial {served.serial}) is {relation} the managed certificate",
        outage_at=int(expiry.timestamp()),
        certificate=record.key,
    )


def _get_record_key(served: ServedChain) -> str:
    return served.record.key if served.record else ""
