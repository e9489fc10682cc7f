"""Discovery: certificates of any issuer that were found on hosts, by scans or in CT logs, and their status."""

from __future__ import annotations

import enum
import hashlib
import re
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

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.pki_blocks import PkiFileError
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.audit.sanitize import sanitize_audit_text
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import compute_leaf_fingerprints, describe_public_key
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.cluster.server_identity import STORAGE_SERVER_NAME
from acme_manager.domain.discovery.pem_files import find_leaf_certificates, iter_certificates_in_text
from acme_manager.domain.hosts.placeholders import PLACEHOLDER_FILE_NAMES
from acme_manager.domain.hosts.report_limits import MAX_NAMES_CHARACTERS
from acme_manager.domain.hosts.verification import (
    CertificateProperties,
    find_closest_managed_certificate,
    is_successor_for_name,
    shares_name,
)
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.domain.times import SECONDS_PER_DAY

AGENT_SOURCE_TEMPLATE = "agent on {}"  # the source name of a host's agent
ENDPOINT_SOURCE_TEMPLATE = "endpoint {}"  # the source name of a monitored endpoint, with its ID
_ENDPOINT_SOURCE_PATTERN = re.compile(ENDPOINT_SOURCE_TEMPLATE.format("[0-9a-f]{20}"))
_FILES_SOURCE = "files"
_LATEST_TIMESTAMP = 253402214400  # 9999-12-31
_UNSEEN_RETENTION_SECONDS = 30 * SECONDS_PER_DAY
WEB_UI_REPORTER = "web UI"  # the reporter of uploaded files
ENDPOINT_REPORTER = "endpoint check"
_INTERNED_FIELDS = frozenset({"owner", "by", "reporter", "issuer", "encryption", "program", "place"})


@attrs.frozen(kw_only=True)
class DiscoveryReportItem:
    """A discovered `certificate` (PEM), and where it was found.

    `place` is an endpoint (`host:port`) or an entry of a Certificate Transparency log. `file` is a file path with its
    host. `program` is the service that listens on the endpoint.
    """

    certificate: str = ""
    place: str = attrs.field(default="", converter=sanitize_audit_text)
    file: str = attrs.field(default="", converter=sanitize_audit_text)
    program: str = attrs.field(default="", converter=sanitize_audit_text)


@attrs.frozen(kw_only=True)
class DiscoveryReport:
    """The certificates that one discovery source has found. `by` is the name of the source, such as `nmap`.

    A certificate replaces the certificate that the same source reported earlier for the same endpoint or file. If
    `complete` is true, all earlier results of the source that are not in this request are removed.
    """

    by: str = attrs.field(default="", converter=sanitize_audit_text)
    complete: bool = False
    found: tuple[DiscoveryReportItem, ...] = ()


class DiscoveredCertificate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A certificate at one location, as reported by one discovery source. Times are in Unix seconds."""

    certificate: str  # an ID that the certificate shares only with its precertificate
    names: str  # comma-separated; the subject if there are none
    serial: str  # lower-case hex
    issuer: str  # the display name from the certificate
    encryption: str  # as in Certificate
    not_before: int = msgspec.field(name="begins")
    not_after: int = msgspec.field(name="ends")
    since: int  # when this or an earlier certificate for the same names was first seen at the location
    seen_at: int = msgspec.field(name="seen")
    by: str
    owner: str = ""  # the owner of the source's token; empty: reported by an administrator
    place: str = ""
    file: str = ""
    program: str = ""
    reporter: str = ""  # a token ID, WEB_UI_REPORTER or ENDPOINT_REPORTER; empty if unknown
    sha256: str = ""  # the fingerprints, in lower-case hex; empty if unknown
    sha1: str = ""
    assigned_owner: str = ""  # chosen by an administrator
    replaced_by: str = ""  # the key of the managed certificate whose host has this certificate from an old ACME client

    @property
    def location(self) -> str:
        """The endpoint and file where the certificate was seen. A source has one record per location."""
        return f"{self.place} {self.file}" if self.place else f"{self.certificate} {self.file}"

    @property
    def key(self) -> str:
        """The key in the shared map, made of the owner, the source, the reporter and the location."""
        return f"{build_source_key_prefix(self.owner, self.by)}/{compute_short_hash(self.reporter + self.location)}"

    @property
    def is_from_ct_log(self) -> bool:
        """Whether the record comes from a Certificate Transparency log, which reports each certificate only once."""
        return "://" in self.place

    @property
    def served(self) -> bool:
        """Whether clients get the certificate at this location."""
        return bool(self.place) and not self.is_from_ct_log

    @property
    def is_reported_once(self) -> bool:
        """Whether this is an uploaded file or a CT log entry, neither of which shows that a service uses it."""
        return self.is_from_ct_log or (self.by == _FILES_SOURCE and not self.served)

    @property
    def is_placeholder(self) -> bool:
        """Whether the file is the self-signed certificate that a distribution's package has created."""
        return self.file.rpartition("/")[2] in PLACEHOLDER_FILE_NAMES

    @property
    def subject(self) -> str:
        """An ID that the certificate shares with its renewals, so that a user's decision applies to all of them."""
        return compute_short_hash(f"{self.issuer} {self.names}")

    def is_obsolete(self, now: int) -> bool:
        """Return True if the certificate has not been seen for long, or has expired and is not served.

        Uploaded files and CT log entries are reported only once, so they stay until they expire. A node's certificate
        for the embedded storage is always obsolete: the certificate needs no care, and changes with each start.
        """
        if self.not_after >= _LATEST_TIMESTAMP and STORAGE_SERVER_NAME in self.names.split(","):
            return True
        unseen = not self.is_reported_once and now - self.seen_at > _UNSEEN_RETENTION_SECONDS
        return unseen or (self.not_after < now and not self.served)


def compute_short_hash(text: str) -> str:
    """Return a hash of twelve characters."""
    return encode_base64url(hashlib.blake2b(text.encode(errors="replace"), digest_size=9).digest())


def build_source_key_prefix(owner: str, source_name: str) -> str:
    """Return the key prefix of all records of a discovery source, without the trailing slash."""
    return f"{compute_short_hash(owner)}/{compute_short_hash(source_name)}"


class FileDiscovery(msgspec.Struct, frozen=True):
    """The report about a file, and the number of the file's certificates that are skipped because they have expired."""

    report: DiscoveryReport
    expired_count: int


def build_discovery_report_from_file(
    content: PkiFile, now: datetime, file_name: str = "", *, subject: str = "the file"
) -> FileDiscovery:
    """Return the valid certificates in a file, or all that an nmap scan has found.

    Raises InvalidRequest, whose message calls the content `subject`.
    """
    try:
        all_leaves = find_leaf_certificates(content)
    except PkiFileError as error:
        raise InvalidRequest(f"{subject} {error}", "text") from None
    leaves = [leaf for leaf in all_leaves if leaf.place or leaf.certificate.not_valid_after_utc > now]
    if not all_leaves:
        raise InvalidRequest(
            f"{subject} contains only CA certificates, which discovery does not list: import server or client "
            "certificates",
            "text",
        )
    if not leaves:
        raise InvalidRequest(
            f"{subject} contains only certificates that have expired, which discovery does not list"
            ": import certificates that are still valid",
            "text",
        )
    is_nmap_scan = any(leaf.place for leaf in leaves)
    items = (
        DiscoveryReportItem(
            certificate=leaf.certificate.public_bytes(Encoding.PEM).decode(),
            place=leaf.place,
            program=leaf.program,
            file="" if is_nmap_scan else file_name,
        )
        for leaf in leaves
    )
    report = DiscoveryReport(by="nmap" if is_nmap_scan else _FILES_SOURCE, found=tuple(items))
    return FileDiscovery(report, expired_count=len(all_leaves) - len(leaves))


def format_source(source: str) -> str:
    """Return the name of a source as pages and alerts show it."""
    if _ENDPOINT_SOURCE_PATTERN.fullmatch(source):
        return "endpoint monitoring"
    return "file import" if source == _FILES_SOURCE else source


def parse_discovery_report(
    report: DiscoveryReport, owner: str, now: int, reporter: str = ""
) -> Mapping[str, DiscoveredCertificate]:
    """Return the discovered certificates of a report by key, without obsolete ones. Raises InvalidRequest."""
    if not report.by:
        raise InvalidRequest(
            "missing 'by' parameter: set it to the name of the scanner or host that found the certificates", "by"
        )
    by_key = {}
    for index, item in enumerate(report.found):
        field = f"found/{index}/certificate"
        leaf = next(iter_certificates_in_text(item.certificate), None)
        if leaf is None:
            raise InvalidRequest(
                f"'{field}' is not a certificate in PEM format: "
                "send the text from BEGIN CERTIFICATE to END CERTIFICATE",
                field,
            )
        discovered = DiscoveredCertificate(
            **extract_discovery_fields(leaf),
            since=now,
            seen_at=now,
            by=report.by,
            owner=owner,
            place=item.place,
            file=item.file,
            program=item.program,
            reporter=reporter,
        )
        if not discovered.is_obsolete(now):
            by_key[discovered.key] = discovered
    return by_key


def extract_discovery_fields(leaf: x509.Certificate) -> dict[str, Any]:
    """Return the fields of a DiscoveredCertificate that come from the certificate, even if that is unusual."""
    begins = int(leaf.not_valid_before_utc.timestamp())
    ends = int(leaf.not_valid_after_utc.timestamp())
    candidates = (leaf.issuer.get_attributes_for_oid(oid) for oid in (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME))
    issuer = next((str(attributes[0].value) for attributes in candidates if attributes), leaf.issuer.rfc4514_string())
    try:
        key_algorithm = describe_public_key(leaf.public_key())
    except (ValueError, UnsupportedAlgorithm):
        key_algorithm = describe_public_key(None)
    identity = (leaf.issuer.public_bytes(), leaf.subject.public_bytes(), leaf.serial_number, begins, ends)
    return {
        "certificate": compute_short_hash(repr(identity)),
        "names": join_names_for_storage(extract_display_names(leaf)),
        "serial": f"{leaf.serial_number:x}",
        "issuer": sanitize_audit_text(issuer),
        "encryption": key_algorithm,
        "not_before": begins,
        "not_after": ends,
        **compute_leaf_fingerprints(leaf),
    }


def extract_display_names(leaf: x509.Certificate) -> Sequence[str]:
    """Return the SANs of a certificate; without any, its common name, subject or serial number."""
    try:
        alternatives = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [str(name.value).lower() for name in alternatives if isinstance(name, x509.DNSName | x509.IPAddress)]
    except (x509.ExtensionNotFound, ValueError):
        names = []
    common_names = (str(attribute.value) for attribute in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME))
    return names or [next(common_names, leaf.subject.rfc4514_string()) or f"serial number {leaf.serial_number:x}"]


def join_names_for_storage(names: Sequence[str]) -> str:
    """Return names sorted, sanitized and comma-separated. Names beyond the length limit are dropped."""
    text = ",".join(
        sorted(
            {"".join(character for character in name if character.isprintable() and character != ",") for name in names}
        )
    )
    if len(text) <= MAX_NAMES_CHARACTERS:
        return text
    truncated = text[:MAX_NAMES_CHARACTERS]
    return truncated.rpartition(",")[0] or truncated


def decode_discovered_certificate(_: str, text: bytes) -> DiscoveredCertificate:
    """Decode an entry of the shared map. Frequently repeated strings are interned to save memory."""
    discovered = msgspec.json.decode(text, type=DiscoveredCertificate)
    for name in _INTERNED_FIELDS:
        msgspec.structs.force_setattr(discovered, name, intern(getattr(discovered, name)))
    return discovered


class DiscoveredCertificateStatus(enum.StrEnum):
    """The relation of a discovered certificate to the certificates that this server manages."""

    UNMANAGED = "unknown"
    OUTDATED = "old"  # managed and renewed, but clients still get this older certificate
    IGNORED = "known"  # a user has chosen to ignore it
    MANAGED = "ours"


class DiscoveryIgnoreRule(msgspec.Struct, frozen=True, kw_only=True):
    """A user's decision to ignore a discovered certificate until a time (Unix seconds)."""

    reason: str = msgspec.field(name="why")
    by: str
    until: int
    name: str = ""  # the certificate's first name, for the review of a restore; empty if unknown


def find_managed_successor(discovery: DiscoveredCertificate, candidates: Iterable[Certificate]) -> Certificate | None:
    """Return the managed certificate that replaces a discovered certificate; None if a name has no successor.

    Names may have been added, or spread over several certificates. A wildcard alone is no successor: it covers the
    certificates of printers and appliances too, and these still need an owner.
    """
    discovered = _build_succession_properties(discovery.names.split(","), discovery.encryption, discovery.not_before)
    records = {record.key: record for record in candidates}
    managed = {
        key: _build_succession_properties(
            collect_certificate_names(record.domain, record.san), record.encryption, record.issued_at // 1000
        )
        for key, record in records.items()
    }
    successors: dict[str, CertificateProperties] = {}
    for name in discovered.names:
        for_name = {
            key: candidate for key, candidate in managed.items() if is_successor_for_name(candidate, discovered, name)
        }
        if not for_name:
            return None
        successors |= for_name
    closest = find_closest_managed_certificate(discovered, successors)
    return records[closest] if shares_name(successors[closest], discovered) else None


def _build_succession_properties(names: Iterable[str], key_type: str, begins: int) -> CertificateProperties:
    """Return the properties that decide succession, which depends neither on identity nor on expiry."""
    start = datetime.fromtimestamp(min(max(begins, 0), _LATEST_TIMESTAMP), UTC)
    return CertificateProperties(b"", "", frozenset(names), key_type, not_before=start, not_after=start)


def classify_discovered_certificate(
    records: Sequence[DiscoveredCertificate],
    origin: Certificate | None,
    successor: Certificate | None,
    ignore_rule: DiscoveryIgnoreRule | None,
    now: int,
) -> DiscoveredCertificateStatus:
    """Return the status of a certificate, given all of its discovery records.

    `origin` is the managed record for which it was issued; `successor` comes from `find_managed_successor`. A CT log
    entry alone needs more proof: an outsider can get a certificate, but can't make our hosts serve it.
    """
    served_times = [record.seen_at for record in records if record.served]
    managed = origin
    if not managed and (served_times or not any(record.is_from_ct_log for record in records)):
        managed = successor
    if managed is not None and origin is None:
        # Nothing deploys a successor to the places of another program's certificate, so there is no grace period.
        is_in_use = any(record.served or record.program for record in records)
        return DiscoveredCertificateStatus.OUTDATED if is_in_use else DiscoveredCertificateStatus.MANAGED
    if managed is not None:
        is_current = managed.serial_number == records[0].serial
        # Hosts get a day, or until the expiry.
        grace_end = min(managed.issued_at // 1000 + SECONDS_PER_DAY, records[0].not_after)
        is_served_late = bool(served_times) and max(served_times) > grace_end
        return (
            DiscoveredCertificateStatus.OUTDATED
            if is_served_late and not is_current
            else DiscoveredCertificateStatus.MANAGED
        )
    return (
        DiscoveredCertificateStatus.IGNORED
        if ignore_rule is not None and ignore_rule.until > now
        else DiscoveredCertificateStatus.UNMANAGED
    )
