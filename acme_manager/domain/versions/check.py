"""The one check before a version becomes current. Orders, imports, previews and dry runs all call `check_version`.

Each rule yields flaws, and each flaw says how long it holds the candidate back. Only `check_version` decides.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

from cryptography import x509

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.chain import PemBundle, describe_chain_gap, describe_lost_intermediate
from acme_manager.domain.certificates.client_validation import (
    UNKNOWN_ROOTS,
    DefectKind,
    is_issued_by,
    validate_as_client,
)
from acme_manager.domain.certificates.issued import iter_previous_certificates
from acme_manager.domain.certificates.keys import (
    UNREADABLE_X509,
    encode_public_key_info,
    load_der_csr,
    parse_leaf_certificate,
)
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.certificates.validation import list_addresses_as_dns_names, list_unrequested_identities
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.renewal.thresholds import HOLD_DEADLINE
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time, to_unix_milliseconds
from acme_manager.domain.versions.model import (
    COMPROMISED_KEY_REASON,
    CONFIRMABLE_FLAWS,
    CaKind,
    Candidate,
    CurrentVersion,
    Flaw,
    FlawKind,
    Hold,
    Verdict,
)
from acme_manager.domain.versions.trust import compare_cas, compare_purposes, compare_server_purpose

# A candidate with less time left is about to expire, however short its lifetime is.
_MIN_TIME_LEFT = timedelta(minutes=15)
_ADVICE_BY_DEFECT = {
    DefectKind.PRECERTIFICATE: "get the final certificate from the CA",
    DefectKind.NAME_MISMATCH: "create the CSR with that entry",
    DefectKind.NAME_NOT_PERMITTED: "remove this name, or choose another issuer",
    DefectKind.EXPIRED: "check the clocks of this server and of the CA",
    DefectKind.NOT_YET_VALID: "check the clocks of this server and of the CA",
}
_IMPORT_ADVICE_BY_DEFECT = _ADVICE_BY_DEFECT | {
    DefectKind.EXPIRED: "import a certificate that is still valid",
    DefectKind.NOT_YET_VALID: "import the certificate once it is valid, or check this server's clock",
}

EXPIRED_VERSION_WARNING = "Clients reject the current version, because the certificate has expired."


def check_version(
    current: CurrentVersion | None,
    candidate: Candidate,
    names_in_use: Collection[str],
    now: datetime,
    accepted: Collection[FlawKind] = (),
) -> Verdict:
    """Decide whether a candidate may replace the current version. `accepted` are the flaws that a person accepts."""
    try:
        flaws = list(_find_flaws(current, candidate, names_in_use, now))
    except (*UNREADABLE_X509, InvalidRequest) as error:
        reason = f"the certificate that the CA returned can't be read: {error}. Report this error to the CA's operator"
        flaws = [Flaw(FlawKind.UNREADABLE, Hold.ALWAYS, reason)]
    if not flaws:
        return Verdict()
    holds = _list_active_holds(current, candidate, now)
    confirmed = CONFIRMABLE_FLAWS.intersection(accepted)
    unconfirmed = [flaw for flaw in flaws if flaw.kind not in confirmed]
    return Verdict(
        flaws=flaws,
        blocking=[flaw for flaw in unconfirmed if flaw.hold in holds],
        tolerated=[flaw for flaw in unconfirmed if flaw.hold not in holds],
        current_works=Hold.WHILE_CURRENT_WORKS in holds,
    )


def list_version_warnings(stored: StoredCertificate, now: datetime) -> list[str]:
    """Describe in sentences the flaws that a stored version has in its own content, whether confirmed or tolerated."""
    try:
        chain = PemBundle.from_stored_certificate(stored).fullchain
        certificates = x509.load_pem_x509_certificates(chain.encode())
        names = parse_leaf_certificate(chain).names
        request = Candidate(names=stored.certificate.issued_identifiers)
        reasons = [flaw.reason for flaw in _compare_with_request(request, certificates[0], names)]
        defects = validate_as_client(certificates, now, names=names).defects
        # A client certificate may have its name only in the subject.
        reasons += [
            defect.reason for defect in defects if defect.kind not in {DefectKind.NAME_MISMATCH, DefectKind.EXPIRED}
        ]
        reasons.append(describe_chain_gap(certificates))
    except (*UNREADABLE_X509, InvalidRequest) as error:
        return [f"The current version can't be checked: {error}."]
    expiry = [EXPIRED_VERSION_WARNING] if any(defect.kind is DefectKind.EXPIRED for defect in defects) else []
    return expiry + [f"Clients may reject the current version, because {reason}." for reason in reasons if reason]


def _list_active_holds(current: CurrentVersion | None, candidate: Candidate, now: datetime) -> set[Hold]:
    """Return the holds that apply now. Only a version that works is worth keeping."""
    if current is None or current.is_withdrawn or _is_rejected_by_clients(current, candidate, now):
        return {Hold.ALWAYS}
    validity = get_validity_period(current.certificate)
    if validity is None or validity.end <= now:
        return {Hold.ALWAYS}
    if validity.end - now <= HOLD_DEADLINE.compute_lead_time(validity.length):
        return {Hold.ALWAYS, Hold.WHILE_CURRENT_WORKS}
    return {Hold.ALWAYS, Hold.WHILE_CURRENT_WORKS, Hold.UNTIL_DEADLINE}


def _is_rejected_by_clients(current: CurrentVersion, candidate: Candidate, now: datetime) -> bool:
    """Validate the current chain. The candidate's roots apply only if one CA certificate has signed both leaves."""
    if not current.chain:
        return False
    with suppress(*UNREADABLE_X509):
        certificates = x509.load_pem_x509_certificates(current.chain.encode())
        new_certificates = _parse_if_readable(candidate.chain or "")
        has_same_signer = bool(new_certificates) and new_certificates[0].issuer == certificates[0].issuer
        verdict = validate_as_client(certificates, now, trust=candidate.trust if has_same_signer else UNKNOWN_ROOTS)
        return not all(defect.name for defect in verdict.defects)
    return True


def _find_flaws(
    current: CurrentVersion | None, candidate: Candidate, names_in_use: Collection[str], now: datetime
) -> Iterator[Flaw]:
    if candidate.is_key_compromised:
        yield Flaw(FlawKind.COMPROMISED_KEY, Hold.ALWAYS, COMPROMISED_KEY_REASON)
    names = candidate.names
    if candidate.chain is not None:
        names = parse_leaf_certificate(candidate.chain).names
        certificates = x509.load_pem_x509_certificates(candidate.chain.encode())
        current_chain = current.chain if current else ""
        if candidate.ca is not None and candidate.ca.kind is CaKind.PRIVATE:
            yield from _check_added_identities(candidate, candidate.chain, current_chain)
        yield from _compare_with_request(candidate, certificates[0], names)
        if current is not None:
            yield from _compare_with_earlier_versions(current, candidate.chain)
        yield from _validate_chain(current, candidate, certificates, names, now)
        if not candidate.trust.knows_roots:
            yield from _check_completeness(candidate, certificates, current_chain, now)
        if current is not None:
            yield from _compare_time_left(current, candidate.chain, now)
    lost_names = _list_uncovered(names_in_use, (*names, *candidate.omitted_names))
    if lost_names:
        reason = f"the new certificate is not valid for names in use: {format_truncated_name_list(lost_names)}"
        yield Flaw(FlawKind.NAME_IN_USE, Hold.UNTIL_DEADLINE, reason, lost_names)
    if current is not None:
        yield from _compare_trust(current, candidate)


def _compare_trust(current: CurrentVersion, candidate: Candidate) -> Iterator[Flaw]:
    if candidate.ca is not None:
        yield from compare_cas(current.ca, candidate.ca)
    current_certificates = _parse_if_readable(current.chain)
    if not (current_certificates and candidate.chain):
        return
    leaf = x509.load_pem_x509_certificate(candidate.chain.encode())
    if candidate.ca is None:
        yield from compare_purposes(current_certificates[0], leaf)
    else:
        yield from compare_server_purpose(current_certificates[0], leaf, candidate.ca)


def _compare_time_left(current: CurrentVersion, chain: str, now: datetime) -> Iterator[Flaw]:
    """Yield a flaw if the candidate is about to expire, and the current version has over twice as much time left."""
    leaf = x509.load_pem_x509_certificate(chain.encode())
    end = leaf.not_valid_after_utc
    time_left = end - now
    margin = max(HOLD_DEADLINE.compute_lead_time(end - leaf.not_valid_before_utc), _MIN_TIME_LEFT)
    validity = get_validity_period(current.certificate)
    if validity is not None and timedelta() < time_left <= margin and validity.end - now > 2 * time_left:
        reason = (
            f"the new certificate expires on {format_utc_time(end)}, much sooner than the current certificate "
            f"({format_utc_time(validity.end)})"
        )
        yield Flaw(FlawKind.EXPIRES_SOON, Hold.WHILE_CURRENT_WORKS, reason)


def _check_added_identities(candidate: Candidate, chain: str, current_chain: str) -> Iterator[Flaw]:
    """Check a private CA, which validates no names. An ACME CA validates each name, and may add names."""
    addresses = list_addresses_as_dns_names(x509.load_pem_x509_certificate(chain.encode()), candidate.names)
    # Old clients need an address as a DNS name, so a CSR may ask for that, and a renewal may keep the name.
    if addresses and candidate.csr:
        addresses -= list_addresses_as_dns_names(load_der_csr(candidate.csr), candidate.names)
    for current_leaf in _parse_if_readable(current_chain)[:1]:
        addresses -= list_addresses_as_dns_names(current_leaf, candidate.names)
    unrequested = [*list_unrequested_identities(chain, candidate.names), *sorted(addresses)]
    if unrequested:
        reason = f"the certificate has identities that were not requested: {format_truncated_name_list(unrequested)}"
        yield Flaw(FlawKind.UNREQUESTED_IDENTITY, Hold.ALWAYS, reason)


def _compare_with_request(
    candidate: Candidate, leaf: x509.Certificate, leaf_names: Sequence[Identifier]
) -> Iterator[Flaw]:
    """Check that the leaf has the requested key and names, and is not revoked."""
    if candidate.public_key and encode_public_key_info(leaf) != candidate.public_key:
        yield Flaw(FlawKind.WRONG_KEY, Hold.ALWAYS, "the certificate is for a different key than the CSR")
    if candidate.is_revoked:
        yield Flaw(FlawKind.REVOKED, Hold.ALWAYS, "the CA has revoked this certificate: get a new certificate")
    missing = _list_uncovered((name.value for name in candidate.names), leaf_names)
    if missing:
        reason = f"the certificate does not cover {format_truncated_name_list(missing)}"
        yield Flaw(FlawKind.MISSING_NAME, Hold.ALWAYS, reason, missing)


def _compare_with_earlier_versions(current: CurrentVersion, chain: str) -> Iterator[Flaw]:
    """Recognize a version by its identity, because a new version may be shorter or backdated."""
    leaf = x509.load_pem_x509_certificate(chain.encode())
    if leaf in _parse_if_readable(current.chain):
        reason = "the CA returned the current certificate instead of issuing a new certificate"
        yield Flaw(FlawKind.EARLIER_VERSION, Hold.ALWAYS, reason)
        return
    serial = f"{leaf.serial_number:x}"
    # The serial number is not enough: some CAs count from 1.
    earlier = {(version.serial, version.expires_at) for version in iter_previous_certificates(current.certificate)}
    if (serial, to_unix_milliseconds(leaf.not_valid_after_utc)) in earlier:
        validity = get_validity_period(current.certificate)
        delays_expiry = validity is not None and leaf.not_valid_after_utc > validity.end
        reason = f"the certificate is an earlier version (serial {serial}), which has already been replaced"
        yield Flaw(FlawKind.EARLIER_VERSION, Hold.UNTIL_DEADLINE if delays_expiry else Hold.ALWAYS, reason)


def _validate_chain(
    current: CurrentVersion | None,
    candidate: Candidate,
    certificates: Sequence[x509.Certificate],
    leaf_names: Sequence[Identifier],
    now: datetime,
) -> Iterator[Flaw]:
    """Yield the defects that TLS clients find. If the current leaf has an unusable name too, its users don't mind."""
    current_chain = current.chain if current else ""
    leaf_values = {name.value for name in leaf_names}
    names = [name for name in candidate.names if name.value in leaf_values]
    defects = validate_as_client(certificates, now, names=names, trust=candidate.trust).defects
    already_unusable = set[str]()
    if defects:
        with suppress(*UNREADABLE_X509):
            current_certificates = x509.load_pem_x509_certificates(current_chain.encode())
            current_verdict = validate_as_client(
                [*current_certificates, *certificates[1:]], now, names=names, trust=candidate.trust
            )
            already_unusable = {defect.name for defect in current_verdict.defects}
    current_names = read_leaf_names(current_chain) if defects else set()
    for defect in defects:
        if candidate.ca is None:
            advice = _IMPORT_ADVICE_BY_DEFECT.get(defect.kind, "include the CA's current intermediate certificates")
        else:
            advice = _ADVICE_BY_DEFECT.get(defect.kind, "repair the CA's chain, or choose another issuer")
        reason = f"TLS clients would reject the new certificate, because {defect.reason}: {advice}"
        if defect.kind is DefectKind.NOT_YET_VALID:
            yield Flaw(FlawKind.NOT_YET_VALID, Hold.WHILE_CURRENT_WORKS, reason)
        elif defect.kind is DefectKind.EXPIRED and candidate.ca and _ends_before(certificates[0], current):
            # Useless even as a last resort. A leaf that ends later may be valid, if this server's clock is ahead.
            yield Flaw(FlawKind.INVALID_CHAIN, Hold.ALWAYS, reason)
        elif not defect.name:
            yield Flaw(FlawKind.INVALID_CHAIN, Hold.WHILE_CURRENT_WORKS, reason)
        elif defect.name not in current_names:
            yield Flaw(FlawKind.UNUSABLE_NAME, Hold.ALWAYS, reason)
        else:
            hold = Hold.NEVER if defect.name in already_unusable else Hold.WHILE_CURRENT_WORKS
            yield Flaw(FlawKind.UNUSABLE_NAME, hold, reason)


def _ends_before(leaf: x509.Certificate, current: CurrentVersion | None) -> bool:
    validity = get_validity_period(current.certificate) if current else None
    return validity is not None and leaf.not_valid_after_utc < validity.end


def _check_completeness(
    candidate: Candidate, certificates: Sequence[x509.Certificate], current_chain: str, now: datetime
) -> Iterator[Flaw]:
    """Check a chain whose roots are unknown. A leaf alone is complete if a root has signed the leaf."""
    if len(certificates) == 1 and candidate.reaches_trusted_root:
        return
    current_certificates = _parse_if_readable(current_chain)
    signers = [ca for ca in current_certificates[1:] if is_issued_by(certificates[0], ca)]
    gap = describe_chain_gap([*certificates, *(ca for ca in signers if ca.subject == ca.issuer)])
    if not (gap or candidate.reaches_trusted_root):
        gap = describe_lost_intermediate(certificates, current_certificates[1:], now)
    if not gap:
        return
    hold = Hold.UNTIL_DEADLINE  # the signer may be a root that only the clients know
    if current_certificates and describe_chain_gap(current_certificates):
        hold = Hold.NEVER
    elif describe_chain_gap(certificates) and not describe_chain_gap([*certificates, *signers]):
        hold = Hold.WHILE_CURRENT_WORKS
    yield Flaw(FlawKind.INCOMPLETE_CHAIN, hold, gap)


def _list_uncovered(needed: Iterable[str], names: Iterable[Identifier]) -> tuple[str, ...]:
    available = {name.value for name in names}
    return tuple(sorted({name for name in needed if not is_name_covered(available, name)}))


def _parse_if_readable(chain: str) -> Sequence[x509.Certificate]:
    with suppress(*UNREADABLE_X509):
        return x509.load_pem_x509_certificates(chain.encode())
    return ()


def read_leaf_names(chain: str) -> set[str]:
    """Return the names of a PEM chain's leaf; none if the leaf can't be read."""
    with suppress(*UNREADABLE_X509, InvalidRequest):
        return {name.value for name in parse_leaf_certificate(chain).names}
    return set()
