"""Finds the certificates of certbot, acme.sh and lego in the clients' usual folders, and whether they are renewed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.host.service_config import is_autorenew_enabled, read_first_leaf
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.web_config.client_folders import (
    ACME_SH,
    CERTBOT,
    LEGO,
    glob_readable,
    list_usual_client_folders,
)
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.hosts.host_report import OldClientCertificate
from acme_manager.domain.hosts.report_limits import MAX_OLD_CLIENT_CERTIFICATES

_ROOT = Path("/")


@attrs.frozen
class OldClientLeaf:
    """The current version of another ACME client's certificate. `is_renewed` is None if the files don't tell."""

    client: str
    leaf: LeafCertificate
    is_renewed: bool | None


def read_old_client_leaves() -> Sequence[OldClientLeaf]:
    """Return the readable certificates of all known clients. Blocks."""
    leaves = []
    for client, file, is_renewed in _list_certificate_files():
        leaf = read_first_leaf(file)
        if leaf is not None:
            leaves.append(OldClientLeaf(client, leaf, is_renewed))
    return leaves


def find_replaced_certificates(
    old_leaves: Iterable[OldClientLeaf], installed: InstalledCertificateIndex
) -> Mapping[str, Sequence[OldClientCertificate]]:
    """Return the old certificates that each installed certificate replaces, by identity, as a report lists them."""
    replaced = defaultdict(list)
    for old in sorted(old_leaves, key=lambda old: not old.is_renewed):
        reported = OldClientCertificate(client=old.client, serial=old.leaf.serial, renews=bool(old.is_renewed))
        for identity in installed.find_replacements(old.leaf):
            replaced[identity].append(reported)
    return {identity: entries[:MAX_OLD_CLIENT_CERTIFICATES] for identity, entries in replaced.items()}


def _list_certificate_files() -> Iterator[tuple[str, Path, bool | None]]:
    """Yield the client and the file of each certificate, and whether the client renews the certificate."""
    for folder in list_usual_client_folders(_ROOT, CERTBOT):
        for file in glob_readable(folder, "live/*/fullchain.pem"):
            renewal_file = folder / "renewal" / f"{file.parent.name}.conf"
            yield CERTBOT, file, renewal_file.exists() and is_autorenew_enabled(renewal_file)
    for folder in list_usual_client_folders(_ROOT, ACME_SH):
        for file in glob_readable(folder, "*/fullchain.cer"):
            renewal_file = file.with_name(f"{file.parent.name.removesuffix('_ecc')}.conf")
            yield ACME_SH, file, renewal_file.exists()  # `acme.sh --remove` renames the file
    for folder in list_usual_client_folders(_ROOT, LEGO):
        for file in glob_readable(folder, "certificates/*.json"):
            yield LEGO, file.with_suffix(".crt"), None  # lego stores no settings
