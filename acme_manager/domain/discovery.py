"""Discovery: certificates of any issuer that were found on hosts, by scans or in CT logs, and their status."""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from sys import intern
from typing import Any

import attrs
import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from acme_manager.domain.audit import safe_text
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.encoding import b64
from acme_manager.domain.host_report import LONGEST_NAMES
from acme_manager.domain.keys import encryption
from acme_manager.domain.names import names_at_once
from acme_manager.domain.pem_files import certificates_in, leaves_in
from acme_manager.domain.verification import CertificateFacts, closest_match, replaces, shares_name
from acme_manager.errors import InvalidRequest
from acme_manager.util.pki_files import PkiFile, PkiFileError

DAY = 86400
AGENT = "agent on {}"  # the source name of a host's agent
_LATEST_TIMESTAMP = 253402214400  # 9999-12-31
_FADES = 30 * DAY
WEB_UI = "web UI"  # the reporter of uploaded files
_REPEATED = frozenset({"owner", "by", "reporter", "issuer", "encryption", "program", "place"})


@attrs.frozen(kw_only=True)
class Found:
    """A discovered `certificate` (PEM), and where it was found.

    `place` is an endpoint (`host:port`) or an entry of a Certificate Transparency log. `file` is a file path with its
    host. `program` is the service that listens on the endpoint.
    """

    certificate: str = ""
    place: str = attrs.field(default="", converter=safe_text)
    file: str = attrs.field(default="", converter=safe_text)
    program: str = attrs.field(default="", converter=safe_text)


@attrs.frozen(kw_only=True)
class Findings:
    """The certificates that one discovery source has found. `by` is the name of the source, such as `nmap`.

    A certificate replaces the certificate that the same source reported earlier for the same endpoint or file. If
    `complete` is true, all earlier results of the source that are not in this request are removed.
    """

    by: str = attrs.field(default="", converter=safe_text)
    complete: bool = False
    found: tuple[Found, ...] = ()


class Sighting(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A certificate at one location, as reported by one discovery source. Times are in Unix seconds."""

    certificate: str  # an ID that the certificate shares only with its precertificate
    names: str  # comma-separated; the subject if there are none
    serial: str  # lower-case hex
    issuer: str  # the display name from the certificate
    encryption: str  # as in Certificate
    begins: int
    ends: int
    since: int  # when this or an earlier certificate for the same names was first seen at the location
    seen: int
    by: str
    owner: str = ""  # the owner of the source's token; empty: reported by an administrator
    place: str = ""
    file: str = ""
    program: str = ""
    reporter: str = ""  # the ID of the reporting token, or WEB_UI_REPORTER; empty: stored by an earlier release

    @property
    def location(self) -> str:
        """The endpoint and file where the certificate was seen. A source has one record per location."""
        return f"{self.place} {self.file}" if self.place else f"{self.certificate} {self.file}"

    @property
    def key(self) -> str:
        """The key in the shared map, made of the owner, the source, the reporter and the location."""
        return f"{source_of(self.owner, self.by)}/{short(self.reporter + self.location)}"

    @property
    def logged(self) -> bool:
        """Whether the record comes from a Certificate Transparency log, which reports each certificate only once."""
        return "://" in self.place

    @property
    def served(self) -> bool:
        """Whether clients get the certificate at this location."""
        return bool(self.place) and not self.logged

    @property
    def subject(self) -> str:
        """An ID that the certificate shares with its renewals, so that a user's decision applies to all of them."""
        return short(f"{self.issuer} {self.names}")

    def is_over(self, now: int) -> bool:
        """Return True if the certificate has not been seen for long, or has expired and is not served."""
        unseen = not self.logged and now - self.seen > _FADES
        return unseen or (self.ends < now and not self.served)


def short(text: str) -> str:
    """Return a hash of twelve characters."""
    return b64(hashlib.blake2b(text.encode(errors="replace"), digest_size=9).digest())


def source_of(owner: str, by: str) -> str:
    """Return the key prefix of all records of a discovery source, without the trailing slash."""
    return f"{short(owner)}/{short(by)}"


def findings_in(content: PkiFile, now: datetime, file: str = "") -> Findings:
    """Return the valid certificates in a file, or all that an nmap scan has found. Raises InvalidRequest."""
    try:
        all_leaves = leaves_in(content)
    except PkiFileError as error:
        raise InvalidRequest(f"the file {error}", "text") from None
    leaves = [leaf for leaf in all_leaves if leaf.place or leaf.certificate.not_valid_after_utc > now]
    if not all_leaves:
        raise InvalidRequest(
            "the file contains only CA certificates, which discovery does not list: import server or client "
            "certificates",
            "text",
        )
    if not leaves:
        raise InvalidRequest(
            "the file contains only certificates that have expired, which discovery does not list"
            ": import certificates that are still valid",
            "text",
        )
    is_nmap_scan = any(leaf.place for leaf in leaves)
    items = (
        Found(
            certificate=leaf.certificate.public_bytes(Encoding.PEM).decode(),
            place=leaf.place,
            program=leaf.program,
            file="" if is_nmap_scan else file,
        )
        for leaf in leaves
    )
    return Findings(by="nmap" if is_nmap_scan else "files", found=tuple(items))


def read_findings(told: Findings, owner: str, now: int, reporter: str = "") -> Mapping[str, Sighting]:
    """Return the discovered certificates of a report by key, without obsolete ones. Raises InvalidRequest."""
    if not told.by:
        raise InvalidRequest(
            "missing 'by' parameter: set it to the name of the scanner or host that found the certificates", "by"
        )
    by_key = {}
    for index, item in enumerate(told.found):
        field = f"found/{index}/certificate"
        leaf = next(certificates_in(item.certificate), None)
        if leaf is None:
            raise InvalidRequest(
                f"'{field}' is not a certificate in PEM format: "
                "send the text from BEGIN CERTIFICATE to END CERTIFICATE",
                field,
            )
        discovered = Sighting(
            **facts_of(leaf),
            since=now,
            seen=now,
            by=told.by,
            owner=owner,
            place=item.place,
            file=item.file,
            program=item.program,
            reporter=reporter,
        )
        if not discovered.is_over(now):
            by_key[discovered.key] = discovered
    return by_key


def facts_of(leaf: x509.Certificate) -> dict[str, Any]:
    """Return the fields of a DiscoveredCertificate that come from the certificate, even if that is unusual."""
    begins = int(leaf.not_valid_before_utc.timestamp())
    ends = int(leaf.not_valid_after_utc.timestamp())
    candidates = (leaf.issuer.get_attributes_for_oid(oid) for oid in (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME))
    issuer = next((str(attributes[0].value) for attributes in candidates if attributes), leaf.issuer.rfc4514_string())
    try:
        key_algorithm = encryption(leaf.public_key())
    except (ValueError, UnsupportedAlgorithm):
        key_algorithm = encryption(None)
    identity = (leaf.issuer.public_bytes(), leaf.subject.public_bytes(), leaf.serial_number, begins, ends)
    return {
        "certificate": short(repr(identity)),
        "names": safe_names(names_of(leaf)),
        "serial": f"{leaf.serial_number:x}",
        "issuer": safe_text(issuer),
        "encryption": key_algorithm,
        "begins": begins,
        "ends": ends,
    }


def names_of(leaf: x509.Certificate) -> Sequence[str]:
    """Return the SANs of a certificate; without any, its common name, subject or serial number."""
    try:
        alternatives = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [str(name.value).lower() for name in alternatives if isinstance(name, x509.DNSName | x509.IPAddress)]
    except (x509.ExtensionNotFound, ValueError):
        names = []
    common_names = (str(attribute.value) for attribute in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME))
    return names or [next(common_names, leaf.subject.rfc4514_string()) or f"serial number {leaf.serial_number:x}"]


def safe_names(names: Sequence[str]) -> str:
    """Return names sorted, sanitized and comma-separated. Names beyond the length limit are dropped."""
    text = ",".join(
        sorted(
            {"".join(character for character in name if character.isprintable() and character != ",") for name in names}
        )
    )
    if len(text) <= LONGEST_NAMES:
        return text
    truncated = text[:LONGEST_NAMES]
    return truncated.rpartition(",")[0] or truncated


def read_sighting(_: str, text: bytes) -> Sighting:
    """Decode an entry of the shared map. Frequently repeated strings are interned to save memory."""
    discovered = msgspec.json.decode(text, type=Sighting)
    for name in _REPEATED:
        msgspec.structs.force_setattr(discovered, name, intern(getattr(discovered, name)))
    return discovered


class Verdict(enum.StrEnum):
    """The relation of a discovered certificate to the certificates that this server manages."""

    UNKNOWN = "unknown"
    OLD = "old"  # managed and renewed, but clients still get this older certificate
    KNOWN = "known"  # a user has chosen to ignore it
    OURS = "ours"


class Left(msgspec.Struct, frozen=True, kw_only=True):
    """A user's decision to ignore a discovered certificate until a time (Unix seconds)."""

    why: str
    by: str
    until: int


def successor_of(sighting: Sighting, candidates: Iterable[Certificate]) -> Certificate | None:
    """Return the managed certificate that replaces a discovered certificate; None if a name has no successor.

    Names may have been added, or spread over several certificates. A wildcard alone is no successor: it covers the
    certificates of printers and appliances too, and these still need an owner.
    """
    discovered = _facts(sighting.names.split(","), sighting.encryption, sighting.begins)
    records = {record.key: record for record in candidates}
    managed = {
        key: _facts(names_at_once(record.domain, record.san), record.encryption, record.issued_at // 1000)
        for key, record in records.items()
    }
    successors: dict[str, CertificateFacts] = {}
    for name in discovered.names:
        for_name = {key: candidate for key, candidate in managed.items() if replaces(candidate, discovered, name)}
        if not for_name:
            return None
        successors |= for_name
    closest = closest_match(discovered, successors)
    return records[closest] if shares_name(successors[closest], discovered) else None


def _facts(names: Iterable[str], key_type: str, begins: int) -> CertificateFacts:
    """Return the properties that decide succession, which depends neither on identity nor on expiry."""
    start = datetime.fromtimestamp(min(max(begins, 0), _LATEST_TIMESTAMP), UTC)
    return CertificateFacts(b"", "", frozenset(names), key_type, begins=start, ends=start)


def judge(
    seen: Sequence[Sighting], same: Certificate | None, newer: Certificate | None, left: Left | None, now: int
) -> Verdict:
    """Return the status of a certificate, given all of its discovery records.

    `origin` is the managed record for which it was issued; `successor` comes from `find_managed_successor`. A CT log
    entry alone needs more proof: an outsider can get a certificate, but can't make our hosts serve it.
    """
    served_times = [record.seen for record in seen if record.served]
    managed = same
    if not managed and (served_times or not any(record.logged for record in seen)):
        managed = newer
    if managed is not None:
        is_current = same is not None and same.serial.lower().lstrip("0") == seen[0].serial
        grace_end = min(managed.issued_at // 1000 + DAY, seen[0].ends)  # hosts get a day, or until the expiry
        is_served_late = bool(served_times) and max(served_times) > grace_end
        return Verdict.OLD if is_served_late and not is_current else Verdict.OURS
    return Verdict.KNOWN if left is not None and left.until > now else Verdict.UNKNOWN
