"""Decide which of a site's certificates stay when a new one is installed: a site can serve RSA beside ECDSA."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path

import msgspec

from acme_manager.domain.certificates.keys import LeafCertificateInfo, parse_leaf_certificate


class SiteCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate file in a web server's configuration. `algorithm` is `RSA` or `ECDSA`, or empty if unreadable."""

    path: Path
    algorithm: str = ""
    names: tuple[str, ...] = ()
    expired: bool = False
    managed: bool = False  # the agent renews it
    is_retained: bool = False


class CertificateRetentionPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Decides which of a site's certificates are retained beside a new certificate.

    `algorithm` is the key algorithm of the new certificate, or empty if unknown. `managed_folder` has the agent's
    certificates.
    """

    algorithm: str = ""
    managed_folder: Path | None = None
    now: datetime | None = None

    def mark_retained_certificates(
        self, files: Iterable[Path], new_file: str, names: Sequence[str]
    ) -> Sequence[SiteCertificate]:
        """Return a site's certificates, in order, each marked as staying or not. The new file itself does not stay.

        A valid certificate of the other algorithm stays if the agent manages it, or if the site already serves both
        algorithms. A site's only certificate is replaced otherwise: nothing would renew it.
        """
        certificates = [self._read_site_certificate(file) for file in files]
        serves_both = len({certificate.algorithm for certificate in certificates if certificate.algorithm}) > 1
        covered_algorithms = {"", self.algorithm}
        reviewed = []
        for certificate in certificates:
            stays = (
                bool(self.algorithm)
                and certificate.algorithm not in covered_algorithms
                and certificate.path != Path(new_file)
                and not certificate.expired
                and have_common_name(certificate.names, names)
                and (certificate.managed or serves_both)
            )
            if stays:
                covered_algorithms.add(certificate.algorithm)
            reviewed.append(msgspec.structs.replace(certificate, is_retained=stays))
        return reviewed

    def _read_site_certificate(self, file: Path) -> SiteCertificate:
        managed = self.managed_folder is not None and file.is_relative_to(self.managed_folder)
        leaf = read_leaf_certificate(file)
        if leaf is None:
            return SiteCertificate(path=file, managed=managed)
        return SiteCertificate(
            path=file,
            algorithm=leaf.encryption.partition("-")[0],
            names=tuple(map(str, leaf.names)),
            expired=self.now is not None and leaf.not_after <= self.now,
            managed=managed,
        )


REPLACE_ALL = CertificateRetentionPolicy()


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


def matches_any_name_pattern(patterns: Iterable[str], name: str) -> bool:
    """Return True if a pattern matches the name. Patterns may begin with `*.` or `.`, as in nginx's `server_name`."""
    wildcard = f"*.{name.partition('.')[2]}"
    return any(
        pattern in {name, wildcard} or (pattern.startswith(".") and f".{name}".endswith(pattern))
        for pattern in patterns
    )


def have_common_name(first: Sequence[str], second: Sequence[str]) -> bool:
    """Return True if two certificates are valid for at least one common name."""
    return any(matches_any_name_pattern(first, name) for name in second) or any(
        matches_any_name_pattern(second, name) for name in first
    )


def format_key_algorithm_notes(previous: Iterable[SiteCertificate], algorithm: str) -> Sequence[str]:
    """Return notes on which certificates stay beside the new one, and which clients lose access to the site."""
    if not algorithm:
        return []
    previous = [certificate for certificate in previous if certificate.algorithm not in {"", algorithm}]
    remaining = {certificate.algorithm for certificate in previous if certificate.is_retained}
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
        elif other not in remaining:
            notes.append(
                f"The {other} certificate {certificate.path} is replaced, so clients that support only {other} can no "
                f"longer connect. If you have such clients, {advice}."
            )
    return list(dict.fromkeys(notes))
