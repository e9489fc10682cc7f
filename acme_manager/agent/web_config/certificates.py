"""Reads the certificates that sites are configured with."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import Site, WebConfigUnreadable
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.discovery.pem_files import find_leaf_certificates


def read_site_leaves(files: ConfigFiles, sites: Sequence[Site]) -> Iterator[tuple[Path, LeafCertificate]]:
    """Yield each readable certificate file of the sites, with its leaf."""
    for path in {path for site in sites for path in site.certificate_files}:
        # A path may contain variables. The handshakes still show what the site serves.
        with suppress(WebConfigUnreadable, *UNREADABLE_X509):
            for parsed in find_leaf_certificates(files.read_text(path).encode("utf-8", "surrogateescape"))[:1]:
                yield path, LeafCertificate.from_certificate(parsed.certificate)
