"""The sites of a host, its managed certificates, and the differences between both."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec

from acme_manager.domain.hosts.sites import SiteStatus


class ManagedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that the agent installs. The primary name comes first.

    `is_fixed` is true if `sync` can't change the names: the configuration requests the certificate, or it was imported.
    `has_other_uses` is true if the entry also supplies an export, a destination or a service other than a web server.
    """

    identity: str
    uid: str
    names: Sequence[str]
    is_fixed: bool = False
    has_other_uses: bool = False


class SiteHistory(msgspec.Struct, frozen=True, kw_only=True):
    """What the present configuration can't show.

    `site_names` has, for each certificate's identity, the names that a site with that certificate has ever had.
    """

    site_names: Mapping[str, frozenset[str]] = {}
    left_out_names: frozenset[str] = frozenset()


class ComparedSite(msgspec.Struct, frozen=True, kw_only=True):
    """The blocks of one web server that belong together, such as a site's blocks for HTTP and HTTPS.

    `names` are in the order of the configuration. `identity` is that of the certificate that the site has or will get
    back. `foreign_files` are the site's certificates that the agent does not manage.
    """

    web_server: str  # "nginx", "apache" or "haproxy"
    names: Sequence[str]
    file: Path
    status: SiteStatus
    identity: str = ""
    foreign_files: Sequence[Path] = ()
    uncovered_names: Sequence[str] = ()  # that get a managed certificate which does not cover them


class CertificateChange(msgspec.Struct, frozen=True, kw_only=True):
    """A new certificate, or a managed `certificate` that differs from its sites.

    The certificate should have its present names, then `added_names`, without `dropped_names`. It is no longer needed
    if `is_unused`. `unbound_names` are covered already, but their sites have another file or no TLS.
    """

    certificate: ManagedCertificate | None = None
    sites: Sequence[ComparedSite] = ()
    added_names: Sequence[str] = ()
    dropped_names: Sequence[str] = ()
    unbound_names: Sequence[str] = ()
    is_unused: bool = False


class SiteComparison(msgspec.Struct, frozen=True, kw_only=True):
    """All sites, and the changes that they need. With `read_errors`, no change drops a name or a certificate."""

    sites: Sequence[ComparedSite]
    changes: Sequence[CertificateChange]
    read_errors: Collection[str] = ()
