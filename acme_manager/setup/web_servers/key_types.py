"""Decide which of a site's certificates stay when a new one is installed: a site can serve RSA beside ECDSA."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path

import msgspec

from acme_manager.domain.keys import LeafFacts, describe


class SiteCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate file in a web server's configuration. `algorithm` is `RSA` or `ECDSA`, or empty if unreadable."""

    path: Path
    algorithm: str = ""
    names: tuple[str, ...] = ()
    expired: bool = False
    managed: bool = False  # the agent renews it
    stays: bool = False


class KeyPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Decides which of a site's certificates are retained beside a new certificate.

    `algorithm` is the key algorithm of the new certificate, or empty if unknown. `managed_folder` has the agent's
    certificates.
    """

    algorithm: str = ""
    managed_folder: Path | None = None
    now: datetime | None = None

    def review(self, files: Iterable[Path], new_file: str, names: Sequence[str]) -> Sequence[SiteCertificate]:
        """Return a site's certificates, in order, each marked as staying or not. The new file itself does not stay.

        A valid certificate of the other algorithm stays if the agent manages it, or if the site already serves both
        algorithms. A site's only certificate is replaced otherwise: nothing would renew it.
        """
        certificates = [self._read(file) for file in files]
        serves_both = len({certificate.algorithm for certificate in certificates if certificate.algorithm}) > 1
        covered_algorithms = {"", self.algorithm}
        reviewed = []
        for certificate in certificates:
            stays = (
                bool(self.algorithm)
                and certificate.algorithm not in covered_algorithms
                and certificate.path != Path(new_file)
                and not certificate.expired
                and share_a_name(certificate.names, names)
                and (certificate.managed or serves_both)
            )
            if stays:
                covered_algorithms.add(certificate.algorithm)
            reviewed.append(msgspec.structs.replace(certificate, stays=stays))
        return reviewed

    def _read(self, file: Path) -> SiteCertificate:
        managed = self.managed_folder is not None and file.is_relative_to(self.managed_folder)
        leaf = read_leaf(file)
        if leaf is None:
            return SiteCertificate(path=file, managed=managed)
        return SiteCertificate(
            path=file,
            algorithm=leaf.encryption.partition("-")[0],
            names=tuple(map(str, leaf.names)),
            expired=self.now is not None and leaf.not_after <= self.now,
            managed=managed,
        )


REPLACE_ALL = KeyPolicy()


def algorithm_of(key_type: str) -> str:
    """Return `RSA` for `rsa2048`, `ECDSA` for `ec256`, and an empty string for an unknown key type."""
    if key_type.lower().startswith("rsa"):
        return "RSA"
    return "ECDSA" if key_type.lower().startswith("ec") else ""


def read_leaf(file: Path) -> LeafFacts | None:
    """Return the first certificate in a PEM file, or None if the file can't be read or has none."""
    try:
        return describe(file.read_text(errors="replace"))
    except (OSError, ValueError):
        return None


def covers(patterns: Iterable[str], name: str) -> bool:
    """Return True if a pattern matches the name. Patterns may begin with `*.` or `.`, as in nginx's `server_name`."""
    wildcard = f"*.{name.partition('.')[2]}"
    return any(
        pattern in {name, wildcard} or (pattern.startswith(".") and f".{name}".endswith(pattern))
        for pattern in patterns
    )


def share_a_name(first: Sequence[str], second: Sequence[str]) -> bool:
    """Return True if two certificates are valid for at least one common name."""
    return any(covers(first, name) for name in second) or any(covers(second, name) for name in first)


def key_type_notes(previous: Iterable[SiteCertificate], algorithm: str) -> Sequence[str]:
    """Return notes on which certificates stay beside the new one, and which clients lose access to the site."""
    if not algorithm:
        return []
    previous = [certificate for certificate in previous if certificate.algorithm not in {"", algorithm}]
    remaining = {certificate.algorithm for certificate in previous if certificate.stays}
    notes = []
    for certificate in previous:
        other = certificate.algorithm
        advice = f"request an {other} certificate for the same names, and run its install command, too"
        if certificate.stays and certificate.managed:
            notes.append(f"The {other} certificate {certificate.path} stays beside the new one.")
        elif certificate.stays:
            notes.append(
                f"The {other} certificate {certificate.path} stays, but the agent does not renew it: {advice}."
            )
        elif other not in remaining:
            notes.append(
                f"The {other} certificate {certificate.path} is replaced, so clients that support only {other} can no "
                f"longer connect. If you have such clients, {advice}."
            )
    return list(dict.fromkeys(notes))
