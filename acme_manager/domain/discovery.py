"""Certificates that somebody has seen somewhere, whoever issued them, and what they are to this server."""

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

DAY = 86400  # seconds
AGENT = "agent on {}"  # what a host's agent is called, as a source
_LATEST_TIMESTAMP = 253402214400  # 9999-12-31
_FADES = 30 * DAY
WEB_UI = "web UI"  # the reporter of files that people upload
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
    """A certificate at a place, as one source has told. Times are in Unix seconds."""

    certificate: str  # what it has in common with its precertificate, and with no other
    names: str  # with commas between them; its subject if it has none
    serial: str  # lower-case hex
    issuer: str  # as it is called there
    encryption: str  # as in Certificate
    begins: int
    ends: int
    since: int  # when it, or an earlier one for the same names, was first seen there
    seen: int
    by: str
    owner: str = ""  # whose token the source has; empty: an administrator has told it
    place: str = ""
    file: str = ""
    program: str = ""
    reporter: str = ""  # the ID of the token that reported it, or WEB_UI; empty: an earlier release stored it

    @property
    def location(self) -> str:
        """The place and file where the certificate was seen. A source has one sighting per location."""
        return f"{self.place} {self.file}" if self.place else f"{self.certificate} {self.file}"

    @property
    def key(self) -> str:
        """The key in the shared map, made of the owner, the source, the reporter and the location."""
        return f"{source_of(self.owner, self.by)}/{short(self.reporter + self.location)}"

    @property
    def logged(self) -> bool:
        """Whether a public log has it, which tells of each certificate once."""
        return "://" in self.place

    @property
    def served(self) -> bool:
        """Whether clients get it there."""
        return bool(self.place) and not self.logged

    @property
    def subject(self) -> str:
        """What it shares with the certificates that replace it: people decide about all of these at once."""
        return short(f"{self.issuer} {self.names}")

    def is_over(self, now: int) -> bool:
        """Return whether nobody needs to know of it any more."""
        unseen = not self.logged and now - self.seen > _FADES
        return unseen or (self.ends < now and not self.served)


def short(text: str) -> str:
    """Return twelve characters that stand for a text."""
    return b64(hashlib.blake2b(text.encode(errors="replace"), digest_size=9).digest())


def source_of(owner: str, by: str) -> str:
    """Return what the keys of all sightings of a source begin with, followed by a slash."""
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
    scan = any(one.place for one in leaves)
    found = (
        Found(
            certificate=one.certificate.public_bytes(Encoding.PEM).decode(),
            place=one.place,
            program=one.program,
            file="" if scan else file,
        )
        for one in leaves
    )
    return Findings(by="nmap" if scan else "files", found=tuple(found))


def read_findings(told: Findings, owner: str, now: int, reporter: str = "") -> Mapping[str, Sighting]:
    """Return what was told by key, without what is over already. Raises InvalidRequest."""
    if not told.by:
        raise InvalidRequest(
            "missing 'by' parameter: set it to the name of the scanner or host that found the certificates", "by"
        )
    found = {}
    for index, one in enumerate(told.found):
        where = f"found/{index}/certificate"
        leaf = next(certificates_in(one.certificate), None)
        if leaf is None:
            raise InvalidRequest(
                f"'{where}' is not a certificate in PEM format: "
                "send the text from BEGIN CERTIFICATE to END CERTIFICATE",
                where,
            )
        sighting = Sighting(
            **facts_of(leaf),
            since=now,
            seen=now,
            by=told.by,
            owner=owner,
            place=one.place,
            file=one.file,
            program=one.program,
            reporter=reporter,
        )
        if not sighting.is_over(now):
            found[sighting.key] = sighting
    return found


def facts_of(leaf: x509.Certificate) -> dict[str, Any]:
    """Return what a sighting says about a certificate, however odd that is."""
    begins, ends = (int(at.timestamp()) for at in (leaf.not_valid_before_utc, leaf.not_valid_after_utc))
    called = (leaf.issuer.get_attributes_for_oid(one) for one in (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME))
    issuer = next((str(found[0].value) for found in called if found), leaf.issuer.rfc4514_string())
    try:
        kind = encryption(leaf.public_key())
    except (ValueError, UnsupportedAlgorithm):
        kind = encryption(None)
    identity = (leaf.issuer.public_bytes(), leaf.subject.public_bytes(), leaf.serial_number, begins, ends)
    return {
        "certificate": short(repr(identity)),
        "names": safe_names(names_of(leaf)),
        "serial": f"{leaf.serial_number:x}",
        "issuer": safe_text(issuer),
        "encryption": kind,
        "begins": begins,
        "ends": ends,
    }


def names_of(leaf: x509.Certificate) -> Sequence[str]:
    """Return the names of a certificate; if it has none, what else it is called by."""
    try:
        alternatives = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [str(one.value).lower() for one in alternatives if isinstance(one, x509.DNSName | x509.IPAddress)]
    except (x509.ExtensionNotFound, ValueError):
        names = []
    common = (str(one.value) for one in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME))
    return names or [next(common, leaf.subject.rfc4514_string()) or f"serial number {leaf.serial_number:x}"]


def safe_names(names: Sequence[str]) -> str:
    """Return names as a sighting has them: sorted, and only so many as there is room for."""
    text = ",".join(sorted({"".join(c for c in one if c.isprintable() and c != ",") for one in names}))
    return text if len(text) <= LONGEST_NAMES else text[:LONGEST_NAMES].rpartition(",")[0] or text[:LONGEST_NAMES]


def read_sighting(_: str, text: bytes) -> Sighting:
    """Parse what a node has written. Most of its texts are in memory already."""
    one = msgspec.json.decode(text, type=Sighting)
    for name in _REPEATED:
        msgspec.structs.force_setattr(one, name, intern(getattr(one, name)))
    return one


class Verdict(enum.StrEnum):
    """What a certificate is to this server."""

    UNKNOWN = "unknown"
    OLD = "old"  # ours, but there is a newer one, and clients still get this one
    KNOWN = "known"  # somebody has said to leave it
    OURS = "ours"


class Left(msgspec.Struct, frozen=True, kw_only=True):
    """Somebody's word that a certificate is known, and to be left alone `until` then (Unix seconds)."""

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
        for_name = {key: facts for key, facts in managed.items() if replaces(facts, discovered, name)}
        if not for_name:
            return None
        successors |= for_name
    closest = closest_match(discovered, successors)
    return records[closest] if shares_name(successors[closest], discovered) else None


def _facts(names: Iterable[str], key_type: str, begins: int) -> CertificateFacts:
    """Return the facts that succession depends on. It depends neither on identity nor on expiry."""
    start = datetime.fromtimestamp(min(max(begins, 0), _LATEST_TIMESTAMP), UTC)
    return CertificateFacts(b"", "", frozenset(names), key_type, begins=start, ends=start)


def judge(
    seen: Sequence[Sighting], same: Certificate | None, newer: Certificate | None, left: Left | None, now: int
) -> Verdict:
    """Return what a certificate is, by all that was seen of it.

    `same` is the record that it exists because of; `newer` is its successor (`successor_of`).
    What a log has needs more proof: anybody can get a certificate, but not have our hosts show it.
    """
    served = [one.seen for one in seen if one.served]
    ours = same or (newer if served or not any(one.logged for one in seen) else None)
    if ours is not None:
        current = same is not None and same.serial.lower().lstrip("0") == seen[0].serial
        grace_end = min(ours.issued_at // 1000 + DAY, seen[0].ends)  # hosts get a day, unless it expires earlier
        late = bool(served) and max(served) > grace_end
        return Verdict.OLD if late and not current else Verdict.OURS
    return Verdict.KNOWN if left is not None and left.until > now else Verdict.UNKNOWN
