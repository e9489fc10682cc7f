"""Paths of a certificate's files: the Go original's layout, with or without a slash after `certificate_dir`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property, lru_cache
from pathlib import Path

import msgspec

from acme_manager.agent.config.model import CertificateFileFormat, CommonSection

STATE_FILE_NAME = ".acme-manager-client.json"
TOKENS_FILE_NAME = ".acme-manager-client.tokens"  # the renewed API tokens of this host
NODES_FILE_NAME = ".acme-manager-client.nodes"  # the addresses of the server's nodes
EVIDENCE_FILE_PREFIX = ".acme-manager-client.verified."  # followed by the host name
SITE_HISTORY_FILE_PREFIX = ".acme-manager-client.sites."  # followed by the host name
AUTOMATIC_SYNC_STATE_FILE_PREFIX = ".acme-manager-client.automatic-sync."  # followed by the host name
RELOADS_FILE_PREFIX = ".acme-manager-client.reloads."  # followed by the host name
OWN_CHANGES_FILE_PREFIX = ".acme-manager-client.own-changes."  # followed by the host name
AUTOMATIC_SYNC_SETTINGS_FILE_NAME = "automatic-sync.json"  # beside the configuration
SETUP_RECORDS_FOLDER_NAME = "set-ups"  # beside a configuration that the install command has changed
SITE_LINKS_FOLDER_NAME = "sites"  # has a folder with links for each name, from `sync --files-only`
SITE_CERTIFICATE_LINK_NAME = "fullchain.pem"
VERSIONS_FOLDER_NAME = ".acme-manager"
RETAINED_KEYS_FOLDER_NAME = ".retained"  # in the folder of the versions
OFFERED_KEYS_FOLDER_NAME = ".offered"  # in the folder of the versions
CURRENT_MARKER_NAME = "current"
COPIED_MARKER_NAME = "copied"

_FORMAT_EXTENSIONS = {
    CertificateFileFormat.FULLCHAIN: ".fullchain.pem",
    CertificateFileFormat.COMBINED: ".combined.pem",
    CertificateFileFormat.PKCS12: ".p12",
    CertificateFileFormat.JKS: ".jks",
    CertificateFileFormat.DER: ".der",
}


class CertificatePaths(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """The public paths of one certificate's files, which services read, and the folder with its versions."""

    certificate: Path
    key: Path
    chain: Path
    # Omits formats whose extension is configured for the certificate, key or chain.
    formats: Mapping[CertificateFileFormat, Path]
    versions: Path
    store: Path  # the folder with the versions of all certificates
    uses_plain_files: bool = False  # the public paths are plain files instead of links

    @cached_property
    def current(self) -> Path:
        """The link to the installed version. Public paths that are links point through this link."""
        return self.versions / CURRENT_MARKER_NAME

    @property
    def pending_key(self) -> Path:
        """The key of a certificate that is being requested."""
        return self.versions / "pending.key"

    @property
    def key_origins(self) -> Path:
        """The record of the keys that the agent has generated or fetched."""
        return self.versions / "key-origins.json"

    @property
    def host_key_marker(self) -> Path:
        """The file that exists once the entry has had a key that this host holds for the server."""
        return self.versions / "host-key"

    @property
    def retained_keys(self) -> Path:
        """The folder in which keys outlast the removal of the certificate."""
        return self.store / RETAINED_KEYS_FOLDER_NAME / self.versions.relative_to(self.store)

    @cached_property
    def copied(self) -> Path:
        """The link to the version that all plain files contain. The link is dangling while these files are written."""
        return self.versions / COPIED_MARKER_NAME

    def list_public_paths(self) -> tuple[Path, ...]:
        """Return all public paths that the certificate can have, whether or not the files exist."""
        return (self.certificate, self.key, self.chain, *self.formats.values())


def find_file_name_collisions(common: CommonSection, identities: Iterable[str]) -> Mapping[str, str]:
    """Return a message for each certificate whose file name collides with another's, as `shop` and `shop.ca` do."""
    collisions = {}
    path_owners = dict[Path, str]()
    for identity in identities:
        for public_path in get_certificate_paths(common, identity).list_public_paths():
            other = path_owners.setdefault(public_path, identity)
            if other != identity:
                problem = f"'{other}' and '{identity}' would both have a file '{public_path.name}'"
                collisions[other] = collisions[identity] = f"{problem}: give the newer certificate a different `name`"
    return collisions


@lru_cache(4096)  # each run needs them a dozen times
def get_certificate_paths(common: CommonSection, identity: str) -> CertificatePaths:
    """Return the paths of a certificate's files; `common.certificate_dir` must be set.

    The identity is used unchanged, including `*`, as in the Go original.
    """
    assert common.certificate_dir is not None
    folder = common.certificate_dir

    def build_path(extension: str) -> Path:
        return folder / f"{identity}{extension}"

    pem_extensions = (common.certificate_file_ext, common.certificate_keyfile_ext, common.certificate_ca_file_ext)
    certificate, key, chain = map(build_path, pem_extensions)
    store = folder / VERSIONS_FOLDER_NAME
    return CertificatePaths(
        certificate=certificate,
        key=key,
        chain=chain,
        formats={
            file_format: build_path(extension)
            for file_format, extension in _FORMAT_EXTENSIONS.items()
            if extension not in pem_extensions
        },
        # The suffix separates a certificate named like an issuer from that issuer's certificates.
        versions=store / f"{identity}.d",
        store=store,
        uses_plain_files=common.certificate_plain_files,
    )
