"""Paths of a certificate's files: the Go original's layout, with or without a slash after `certificate_dir`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from pathlib import Path

import msgspec

from acme_manager.agent.config.model import CommonSection, Format

RECORD = ".acme-manager-client.json"
TOKENS = ".acme-manager-client.tokens"  # what the host's API token was renewed to
NODES = ".acme-manager-client.nodes"  # the addresses of the server's nodes
VERSIONS = ".acme-manager"
CURRENT = "current"
COPIED = "copied"

_EXTENSIONS = {
    Format.FULLCHAIN: ".fullchain.pem",
    Format.COMBINED: ".combined.pem",
    Format.PKCS12: ".p12",
    Format.JKS: ".jks",
    Format.DER: ".der",
}


class Paths(msgspec.Struct, frozen=True, kw_only=True):
    """The public names of one certificate's files, and the folder with its versions."""

    certificate: Path
    key: Path
    chain: Path
    formats: Mapping[Format, Path]  # without those whose name a configured extension gives to one of the others
    versions: Path
    current: Path  # the link to the installed version, which every public name goes through if it is a link
    pending: Path  # the key of a certificate that is being requested
    copied: Path  # the link to the version whose content all plain files have; it leads nowhere while they are written
    store: Path  # the folder with the versions of all certificates
    plain: bool = False  # the public names are plain files instead of links

    def every(self) -> tuple[Path, ...]:
        """Return all possible public names."""
        return (self.certificate, self.key, self.chain, *self.formats.values())


def clashes(common: CommonSection, identities: Iterable[str]) -> Mapping[str, str]:
    """Return the certificates that can have a file named like another one's, as `shop` and `shop.ca` do, and why."""
    found, first = {}, dict[Path, str]()
    for identity in identities:
        for public in paths_of(common, identity).every():
            if (other := first.setdefault(public, identity)) != identity:
                what = f"'{other}' and '{identity}' would both have a file '{public.name}'"
                found[other] = found[identity] = f"{what}: give the newer certificate a different `name`"
    return found


@lru_cache(256)  # each run needs them a dozen times
def paths_of(common: CommonSection, identity: str) -> Paths:
    """Return the paths of a certificate's files; `common.certificate_dir` must be set.

    The identity is used unchanged, including `*`, as in the Go original.
    """
    assert common.certificate_dir is not None
    folder = common.certificate_dir

    def beside(extension: str) -> Path:
        return folder / f"{identity}{extension}"

    taken = (common.certificate_file_ext, common.certificate_keyfile_ext, common.certificate_ca_file_ext)
    certificate, key, chain = map(beside, taken)
    # The suffix separates a certificate named like an issuer from that issuer's certificates.
    versions = folder / VERSIONS / f"{identity}.d"
    return Paths(
        certificate=certificate,
        key=key,
        chain=chain,
        formats={one: beside(extension) for one, extension in _EXTENSIONS.items() if extension not in taken},
        versions=versions,
        current=versions / CURRENT,
        pending=versions / "pending.key",
        copied=versions / COPIED,
        store=folder / VERSIONS,
        plain=common.certificate_plain_files,
    )
