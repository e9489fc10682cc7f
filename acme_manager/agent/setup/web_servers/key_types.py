"""Decides which certificate a name gets: an exact name precedes a wildcard, and RSA can stay beside ECDSA."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cached_property, lru_cache
from pathlib import Path

import attrs
import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.agent.site_changes.model import TlsAlias
from acme_manager.common.util.files import get_file_fingerprints
from acme_manager.domain.certificates.keys import LeafCertificateInfo, parse_leaf_certificate
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.hosts.sync import HttpsResult

_MAX_CACHED_FILES = 4096


class NameMatch(enum.IntEnum):
    """How specific a certificate is for a name. The certificate with the higher value takes precedence."""

    NONE = 0
    WILDCARD = 1
    EXACT = 2


class SiteCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate file in a web server's configuration. `algorithm` is `RSA` or `ECDSA`, or empty if unreadable."""

    path: Path
    algorithm: str = ""
    names: tuple[str, ...] = ()
    fingerprint: str = ""  # SHA-256, in hexadecimal; empty if the file is unreadable, or not installed yet
    expired: bool = False
    managed: bool = False  # the agent renews it
    is_retained: bool = False
    max_precedence: NameMatch = NameMatch.EXACT

    @property
    def is_usable(self) -> bool:
        """Whether the certificate is neither expired nor a self-signed placeholder."""
        return not self.expired and self.max_precedence is not NameMatch.NONE

    def match(self, name: str) -> NameMatch:
        """Return how the certificate matches a name. The apex of a wildcard counts as a part of the wildcard."""
        if self.expired:
            return NameMatch.NONE
        if get_covering_wildcard(name) in self.names:
            return NameMatch.WILDCARD
        if name not in self.names:
            return NameMatch.NONE
        return NameMatch.WILDCARD if f"*.{name}" in self.names else NameMatch.EXACT


def find_best_match(certificates: Iterable[SiteCertificate], name: str) -> NameMatch:
    """Return the most specific match for a name, up to each certificate's `max_precedence`."""
    matches = (min(certificate.match(name), certificate.max_precedence) for certificate in certificates)
    return max(matches, default=NameMatch.NONE)


@attrs.frozen(kw_only=True, eq=False)
class NewCertificate:
    """The certificate to install, whose files need not exist yet.

    `paths` are the certificate file and, if separate, the key file. `algorithm` is empty if unknown. `managed_folder`
    has the agent's certificates, and `installed_files` are the agent's files for this certificate in any format. With
    `replaces_exact`, existing certificates for an exact name don't take precedence over a wildcard. With
    `replaces_other_key_type`, no certificate stays beside the new certificate.
    """

    names: Sequence[str]
    paths: Sequence[str]
    algorithm: str = ""
    managed_folder: Path | None = None
    now: datetime | None = None
    installed_files: Collection[Path] = ()
    replaces_exact: bool = False
    replaces_other_key_type: bool = False
    redirects_to_https: bool = False  # in the sites that get TLS, and for the names that certbot's redirect lacks
    older_site_names: Collection[str] = ()  # of the sites whose redirect needs a person's `sync`
    https_results: Mapping[str, HttpsResult] = attrs.field(factory=dict)  # the server's, for the redirects
    earlier: Sequence[NewCertificate] = ()  # that the same change installs
    dropped_names: Collection[str] = ()  # that a person has given up, so that they need no certificate
    skipped_names: Collection[str] = ()  # whose sites stay as they are, even if the certificate covers them
    tls_aliases: Sequence[TlsAlias] = ()  # that TLS blocks get, as far as the certificate covers them
    _certificates_by_file: dict[Path, SiteCertificate] = attrs.field(factory=dict, init=False)

    @cached_property
    def file(self) -> Path:
        """The certificate file."""
        return Path(self.paths[0])

    @cached_property
    def _certificate(self) -> SiteCertificate:
        return self.read_certificate(self.file)

    @cached_property
    def _earlier_by_file(self) -> Mapping[Path, NewCertificate]:
        return {file: earlier for earlier in self.earlier for file in (earlier.file, *earlier.installed_files)}

    def is_planned_file(self, file: Path) -> bool:
        """Return True if the change installs this certificate file."""
        return any(file == certificate.file for certificate in (self, *self.earlier))

    def match(self, name: str) -> NameMatch:
        """Return how the new certificate matches a name."""
        return self._certificate.match(name)

    def takes_name(self, name: str, existing: Iterable[SiteCertificate]) -> bool:
        """Return True if the new certificate covers a name at least as specifically as the existing certificates."""
        return self.match(name) >= max(find_best_match(existing, name), NameMatch.WILDCARD)

    def mark_retained_certificates(self, files: Iterable[Path], names: Sequence[str]) -> Sequence[SiteCertificate]:
        """Return a site's certificates, in order, marked if they stay beside the new certificate for these names.

        A certificate of the other algorithm stays only if it matches the names like the new certificate, because
        clients may prefer either. The agent must also manage that certificate, unless the site already serves both
        algorithms: nothing else would renew the certificate.
        """
        certificates = [self.read_certificate(file) for file in files]
        serves_both = len({certificate.algorithm for certificate in certificates if certificate.algorithm}) > 1
        covered_algorithms = {"", self.algorithm}
        reviewed = []
        for certificate in certificates:
            stays = (
                bool(self.algorithm)
                and not self.replaces_other_key_type
                and certificate.algorithm not in covered_algorithms
                and all(certificate.match(name) == self.match(name) for name in names)
                and (certificate.managed or serves_both)
            )
            if stays:
                covered_algorithms.add(certificate.algorithm)
            reviewed.append(msgspec.structs.replace(certificate, is_retained=stays))
        return reviewed

    def read_certificate(self, file: Path) -> SiteCertificate:
        """Return the certificate that a file has once the new certificate is installed."""
        if file not in self._certificates_by_file:
            self._certificates_by_file[file] = self._load_certificate(file)
        return self._certificates_by_file[file]

    def knows_file(self, file: Path) -> bool:
        """Return True if `read_certificate` needs neither the file nor the earlier certificates."""
        return file in self._certificates_by_file or self._has_file(file)

    def _has_file(self, file: Path) -> bool:
        return file == self.file or file in self.installed_files

    def _load_certificate(self, file: Path) -> SiteCertificate:
        if self._has_file(file):
            return SiteCertificate(path=file, algorithm=self.algorithm, names=tuple(self.names), managed=True)
        if self.earlier:  # which have read most files already; too many for a recursion
            source = self.earlier[-1]
            if not source.knows_file(file):
                source = self._earlier_by_file.get(file, self.earlier[0])
            return source.read_certificate(file)
        managed = self.managed_folder is not None and file.is_relative_to(self.managed_folder)
        leaf = _summarize_certificate_file(file, get_file_fingerprints(file))
        if leaf is None:
            return SiteCertificate(path=file, managed=managed)
        max_precedence = NameMatch.WILDCARD if self.replaces_exact else NameMatch.EXACT
        if leaf.is_self_issued and not managed:  # a placeholder, as packages create them
            max_precedence = NameMatch.NONE
        return SiteCertificate(
            path=file,
            algorithm=leaf.algorithm,
            names=tuple(name for name in leaf.names if name not in self.dropped_names),
            fingerprint=leaf.fingerprint,
            expired=self.now is not None and leaf.not_after <= self.now,
            managed=managed,
            max_precedence=max_precedence,
        )


class _LeafSummary(msgspec.Struct, frozen=True, kw_only=True):
    """What a plan needs to know about the first certificate in a file."""

    algorithm: str
    names: tuple[str, ...]
    fingerprint: str
    not_after: datetime
    is_self_issued: bool


@lru_cache(_MAX_CACHED_FILES)
def _summarize_certificate_file(file: Path, _fingerprint: object) -> _LeafSummary | None:
    """Parse each version of a file once, because all plans of a command read all certificates."""
    try:
        pem = file.read_bytes().decode(errors="replace")
        leaf = parse_leaf_certificate(pem)
    except (OSError, ValueError):
        return None
    parsed = x509.load_pem_x509_certificate(pem.encode())
    return _LeafSummary(
        algorithm=leaf.encryption.partition("-")[0],
        names=tuple(map(str, leaf.names)),
        fingerprint=parsed.fingerprint(SHA256()).hex(),
        not_after=leaf.not_after,
        is_self_issued=parsed.issuer == parsed.subject,
    )


def get_key_algorithm(key_type: str) -> str:
    """Return `RSA` for `rsa2048`, `ECDSA` for `ec256`, and an empty string for an unknown key type."""
    if key_type.lower().startswith("rsa"):
        return "RSA"
    return "ECDSA" if key_type.lower().startswith("ec") else ""


def read_leaf_certificate(file: Path) -> LeafCertificateInfo | None:
    """Return the first certificate in a PEM file, or None if the file can't be read or has none."""
    try:
        return parse_leaf_certificate(file.read_text(errors="replace"))
    except (OSError, ValueError):
        return None


def format_key_algorithm_notes(
    previous: Iterable[SiteCertificate], algorithm: str, served_beside: Collection[Path]
) -> Sequence[str]:
    """Return notes on which certificates stay beside the new one, and which clients lose access to the site.

    `served_beside` has the files that the web server will serve together with the new certificate. The change can't
    remove a file that is loaded with its folder, or that other names need.
    """
    if not algorithm:
        return []
    previous = [certificate for certificate in previous if certificate.algorithm not in {"", algorithm}]
    remaining = {
        certificate.algorithm
        for certificate in previous
        if certificate.is_retained or certificate.path in served_beside
    }
    notes = []
    for certificate in previous:
        other = certificate.algorithm
        advice = f"request an {other} certificate for the same names, and run its install command, too"
        if certificate.is_retained and certificate.managed:
            notes.append(f"The {other} certificate {certificate.path} stays beside the new one.")
        elif certificate.is_retained:
            notes.append(
                f"The {other} certificate {certificate.path} stays, but the agent does not renew it: {advice}."
            )
        elif certificate.path in served_beside:
            notes.append(
                f"Clients that support only {other} will still get {certificate.path}, because the web server keeps "
                f"loading that file. If you have such clients, {advice}. Once no other name needs the file, remove "
                "the file from its folder or list, and reload the web server."
            )
        elif other not in remaining:
            notes.append(
                f"The {other} certificate {certificate.path} is replaced for the new certificate's names, so clients "
                f"that support only {other} can no longer connect. If you have such clients, {advice}."
            )
    return list(dict.fromkeys(notes))
