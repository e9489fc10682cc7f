"""The sites of a host, its managed certificates, and the differences between both."""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec

from acme_manager.agent.web_config.model import Directive
from acme_manager.domain.hosts.sites import SiteStatus


class ManagedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that the agent installs. The primary name comes first.

    `is_fixed` is true if `sync` can't change the names: the configuration requests the certificate, or it was imported.
    `has_other_uses` is true if the entry also supplies an export, a destination or a service other than a web server.
    `lost_names` are among the `names`, but the server no longer has them, for example after a restore.
    """

    identity: str
    uid: str
    names: Sequence[str]
    is_fixed: bool = False
    has_other_uses: bool = False
    lost_names: Sequence[str] = ()


class SiteSource(msgspec.Struct, frozen=True, array_like=True):
    """One configuration of a web server. `main_file` has its links resolved."""

    web_server: str  # "nginx", "apache" or "haproxy"
    main_file: str


class FileOrigin(enum.Enum):
    """Where a site's certificate file comes from."""

    MANAGED = enum.auto()
    ACME = enum.auto()  # from another ACME client
    PLACEHOLDER = enum.auto()  # from the web server's package, or missing
    OWN = enum.auto()  # purchased or private
    UNKNOWN = enum.auto()  # chosen at run time, or unreadable


class CertificateFile(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate file that a site names. Only a managed file has an `identity`."""

    path: Path
    origin: FileOrigin
    names: Sequence[str] = ()
    identity: str = ""


class SiteBlock(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A `server` of nginx or a virtual host of Apache. For HAProxy, a certificate of a `bind`, or a name without one.

    `names` include patterns. A block that is not `is_editable` keeps its names and certificates in use, but is no site
    for `sync`: for example a backend on another port, or a block of a stopped web server.
    """

    source: SiteSource
    file: Path
    names: Sequence[str]
    http_hosts: Sequence[str] = ()  # the addresses at which the block has port 80
    https_hosts: Sequence[str] = ()  # the addresses at which the block has TLS on port 443
    has_tls: bool = False
    certificates: Sequence[CertificateFile] = ()
    is_catch_all: bool = False  # has content for names that the block does not list
    may_be_leftover: bool = False  # the certificate is in a folder of HAProxy, which has no rule for its names
    is_default: bool = False  # declared as the site for unknown names
    is_https_fallback: bool = False  # gets the unknown names on port 443, as the declared or else the first site
    plain_position: int = 0  # among the blocks without TLS, in the order in which the web server loads them
    redirects_to_https: bool = False
    is_editable: bool = True
    is_generated: bool = False  # a comment says that another program overwrites the file
    directive: Directive | None = None  # of nginx or Apache
    inherited_rules: Sequence[Directive] = ()  # the access rules outside all blocks
    excluded_names: Collection[str] = ()  # by a comment
    text_digest: str = ""  # without its includes; empty for HAProxy

    @property
    def identities(self) -> Sequence[str]:
        """The managed certificates that the block names."""
        return [file.identity for file in self.certificates if file.identity]


class HostBlocks(msgspec.Struct, frozen=True, kw_only=True):
    """The blocks in the `sources` that were read. `proxied_names` get TLS from another program, such as Caddy."""

    blocks: Sequence[SiteBlock]
    sources: Collection[SiteSource]
    proxied_names: Collection[str] = ()
    read_errors: Sequence[str] = ()


class SiteHistory(msgspec.Struct, frozen=True, kw_only=True):
    """What the present configuration can't show.

    `site_names` has, for each certificate's identity, the names that a site with that certificate has ever had, as far
    as the certificate covered them. `sources` has the configuration in which each of these names was last seen.
    """

    site_names: Mapping[str, frozenset[str]] = {}
    sources: Mapping[str, SiteSource] = {}
    left_out_names: frozenset[str] = frozenset()


class TlsAlias(msgspec.Struct, frozen=True, kw_only=True):
    """A name that only a site's block for port 80 has, and that `sync` adds to the site's TLS blocks.

    Those blocks are in `files`, and each has one of the `shared_names`.
    """

    name: str
    files: frozenset[Path]
    shared_names: frozenset[str]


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
    acme_files: Sequence[Path] = ()  # those of `foreign_files` that an ACME client has written
    possible_leftovers: Sequence[Path] = ()  # those of `foreign_files` that a removed site of HAProxy may have left
    block_digests: Sequence[str] = ()
    uncovered_names: Sequence[str] = ()  # that get a managed or own certificate which does not cover them
    has_stand_in: bool = False  # an own certificate for none of the site's names, which works only behind a proxy
    borrowing_names: Sequence[str] = ()  # whose stand-in on port 443 is the own certificate of another site
    names_without_tls: Sequence[str] = ()  # that are on port 80, but are missing from the TLS block in `file`
    tls_aliases: Sequence[TlsAlias] = ()  # that `sync` adds to the TLS block
    left_out_names: Sequence[str] = ()  # that a person has left out of the site's managed certificate
    own_certificate_names: Sequence[str] = ()  # that keep an unmanaged certificate, unlike the site's other names
    internal_names: Sequence[str] = ()  # that deny all public addresses, and that no ACME certificate has yet

    @property
    def key(self) -> tuple[object, ...]:
        """What tells the site from the host's other sites."""
        return self.web_server, self.file, self.identity, *self.names

    def list_names_to_add_manually(self, *, keeps_site_files: bool) -> Sequence[str]:
        """Return the names that a person has to add to the site's TLS block."""
        added_names = set() if keeps_site_files else {alias.name for alias in self.tls_aliases}
        return [name for name in self.names_without_tls if name not in added_names]


class CertificateChange(msgspec.Struct, frozen=True, kw_only=True):
    """A new certificate, or a managed `certificate` that differs from its sites.

    The certificate should have its present names, then `added_names`, without `dropped_names`. It is no longer needed
    if `is_unused`, and then has no `dropped_names`. `unbound_names` are covered already, but their sites have another
    file or no TLS.
    """

    certificate: ManagedCertificate | None = None
    sites: Sequence[ComparedSite] = ()
    added_names: Sequence[str] = ()
    dropped_names: Sequence[str] = ()
    unbound_names: Sequence[str] = ()
    is_unused: bool = False


class UnchangedReason(enum.Enum):
    """Why a name stays on its certificate although no site lists it, or why a site's name gets no certificate."""

    DEFAULT_SITE = enum.auto()
    FILES_IN_USE = enum.auto()
    NEVER_LISTED = enum.auto()
    FIXED_CERTIFICATE = enum.auto()
    OTHER_USES = enum.auto()
    NO_DNS_NAME = enum.auto()
    NOT_EDITABLE = enum.auto()
    PROXIED = enum.auto()


class UnchangedName(msgspec.Struct, frozen=True, kw_only=True):
    """A name that `sync` keeps on the certificate with this `identity`, or else skips."""

    name: str
    reason: UnchangedReason
    identity: str = ""


class UnicodeName(msgspec.Struct, frozen=True, kw_only=True):
    """A name that the site in `file` spells in Unicode, so that no request matches the name."""

    name: str
    ascii_name: str
    file: Path


class HiddenName(msgspec.Struct, frozen=True, kw_only=True):
    """A name whose requests to port 80 of one IP address get another site, because that site names the address."""

    name: str
    address: str
    hiding_file: Path


class SiteComparison(msgspec.Struct, frozen=True, kw_only=True):
    """All sites, and the changes that they need. With `read_errors`, no change drops a name or a certificate.

    `unlisted_names` has the names that no site lists, by their certificate's identity. A default site may serve them.
    `excluded_names` count as left out, because their sites have a comment that says so.
    """

    sites: Sequence[ComparedSite]
    changes: Sequence[CertificateChange]
    certificates: Sequence[ManagedCertificate] = ()
    unlisted_names: Mapping[str, Sequence[str]] = {}
    unchanged_names: Sequence[UnchangedName] = ()
    web_servers: Collection[str] = ()  # whose configuration was read
    unicode_names: Sequence[UnicodeName] = ()
    hidden_names: Sequence[HiddenName] = ()
    excluded_names: Collection[str] = ()
    read_errors: Collection[str] = ()

    def list_present_sites(self, identity: str) -> list[ComparedSite]:
        """Return the sites that have a certificate, without the entries that stand for its former sites."""
        unserved_names = self.list_unserved_names(identity)
        return [site for site in self.sites if site.identity == identity and not unserved_names.issuperset(site.names)]

    def list_unserved_names(self, identity: str) -> set[str]:
        """Return the names of a certificate that certainly neither a site nor another service of this host serves."""
        names = {
            unchanged.name
            for unchanged in self.unchanged_names
            if unchanged.identity == identity and unchanged.reason is UnchangedReason.NEVER_LISTED
        }
        for change in self.changes:
            if change.certificate and change.certificate.identity == identity:
                names.update(change.certificate.names if change.is_unused else change.dropped_names)
        return names

    def list_skipped_names(self) -> list[str]:
        """Return the names whose sites stay as they are until a person names them."""
        names = list[str]()
        for site in self.sites:
            is_skipped = site.status in {SiteStatus.LEFT_OUT, SiteStatus.OWN_CERTIFICATE}
            names += site.names if is_skipped else [*site.left_out_names, *site.own_certificate_names]
        return names
