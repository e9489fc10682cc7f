"""Orders the API's TLS certificate from a CA, and detects where TLS is missing.

The certificate is for the key that all nodes share (domain/server_identity.py), so storage has no private key for it.
Each node keeps a local copy, in the folder for certificates that storage can't accept yet. The node serves the copy
from its next start on, even if storage is down.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import attrs
import structlog
import trio

from acme_manager.api.server import is_reachable
from acme_manager.api.tls import Tls
from acme_manager.config.model import Flags, TlsConfig
from acme_manager.domain.certificate import API, CertificateParams, StoredCertificate
from acme_manager.domain.names import IdentifierType, parse_identifier
from acme_manager.ports.cluster import Cluster
from acme_manager.services.activity.plain_http import PlainHttp
from acme_manager.services.certificates.actions import Certificates
from acme_manager.services.certificates.server_certificate import OwnCertificate
from acme_manager.services.health.file_expiry import ExpiryWatch, Shown
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.readiness import Findings
from acme_manager.services.settings import Follower, Settings
from acme_manager.services.state.state import State
from acme_manager.util.files import read_text, replace_text

_log = structlog.get_logger(__name__)

_COPY = "api.tls.pem"
_INTERVAL = 10.0

EXPOSED = "anyone on the network path can read tokens, API keys and private keys"
REMEDY = "run 'acme-manager-server init -tls', or set tls.allow_plain_http if a proxy or VPN encrypts the traffic"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TlsOrder:
    """Defines the API's certificate according to the settings, and installs the issued certificate in `tls`."""

    tls: Tls
    settings: Settings

    @property
    def _copy(self) -> Path | None:
        folder = self.settings.common.rootpath_certificate
        return folder and folder / _COPY

    def show_copy(self) -> None:
        """Serve the certificate that this node had before its start, if the certificate matches the server's key."""
        if self._copy is None or not self._copy.exists():
            return
        try:
            self.tls.show(read_text(self._copy))
        except (OSError, ValueError) as error:
            _log.warning(
                "the local copy of the API's TLS certificate can't be read; the certificate will be loaded from "
                "storage. No action is needed",
                file=str(self._copy),
                error=str(error),
            )

    def certificate(self, state: State, certificates: Certificates) -> OwnCertificate:
        """Return the object that orders the API's certificate and installs each new version."""
        return OwnCertificate(
            purpose="API",
            state=state,
            settings=self.settings,
            certificates=certificates,
            wanted=self._wanted,
            use=self._use,
        )

    def _wanted(self) -> CertificateParams | None:
        config = self.settings.config.tls
        identity = self.tls.identity
        if identity is None or not config.orders:
            return None
        names = sorted(map(parse_identifier, config.names), key=lambda name: name.type is IdentifierType.IP)
        return CertificateParams(
            domain=names[0].value,
            san=",".join(name.value for name in names[1:]),
            issuer=config.issuer,
            name=API,
            csr=identity.csr(names),
        )

    async def _use(self, stored: StoredCertificate) -> None:
        chain = f"{stored.cert}\n{stored.ca_issuer}"
        self.tls.show(chain)
        if self._copy is not None:
            try:
                self._copy.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
                await trio.to_thread.run_sync(replace_text, self._copy, chain)
            except OSError as error:  # a full disk, for instance
                _log.warning(
                    "the local copy of the API's TLS certificate could not be written; after a restart, this node "
                    "must load the certificate from storage. Check the free space and permissions of the directory",
                    file=str(self._copy),
                    error=str(error),
                )


def look_after_tls(base: Base, tls: Tls, own: Sequence[OwnCertificate], plain: PlainHttp, vault: Shown) -> Follower:
    """Register the tasks that order and monitor the server's own certificates, of which the API's must be first.

    Return the subscriber to configuration changes.
    """
    context = base.context
    tasks = base.duties
    flags = context.flags
    settings = context.settings
    ends = tasks.dependencies.ends
    monitor = TlsWatch(tls=tls, flags=flags, settings=settings, cluster=base.ring, plain=plain)
    expiry_monitor = ExpiryWatch(
        settings=settings, flags=flags, clock=context.clock, registry=context.registry, ends=ends, vault=vault
    )
    tasks.watch(_INTERVAL, "TLS", monitor.look, expiry_monitor.look, *(certificate.look for certificate in own))
    tasks.always.run(*(certificate.follow for certificate in own))
    tasks.leading.run(*(certificate.order for certificate in own))
    return Follower(lambda _config: own[0].wants_changed())


def is_exposed(settings: TlsConfig, flags: Flags) -> bool:
    """Return whether other hosts can reach the API without TLS, although `allow_plain_http` is not set."""
    return not (settings.with_flags(flags).is_on or settings.allow_plain_http) and is_reachable(flags)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TlsWatch:
    """Checks on each node whether the node's API is unencrypted or lacks the TLS that other nodes have."""

    tls: Tls
    flags: Flags
    settings: Settings
    cluster: Cluster
    plain: PlainHttp

    async def look(self) -> Findings:
        """Update `plain_http` with this node's TLS status.

        Return an error for `/ready` if only other nodes have TLS.
        """
        uses_tls = self.tls.server is not None
        is_unencrypted = is_exposed(self.settings.config.tls, self.flags)
        if is_unencrypted and not self.plain.exposed:
            _log.warning(
                f"THE API IS NOT ENCRYPTED: {EXPOSED}",
                address=self.flags.listen_address,
                remedy=REMEDY,
            )
        self.plain.exposed = is_unencrypted
        self.plain.serve_beside_tls(uses_tls and self.tls.admits_plain)
        return self._alone()

    def _alone(self) -> Findings:
        schemes = {
            str(member["name"]): str(member.get("url", "")).partition(":")[0]
            for member in self.cluster.members()
            if member.get("state") == "ACTIVE"
        }
        tls_nodes = sorted(name for name, scheme in schemes.items() if scheme == "https")
        if self.tls.server is not None or schemes.get(self.cluster.name) != "http" or not tls_nodes:
            return {}
        return {
            "tls": f"TLS is off on this node, but on for {', '.join(tls_nodes)}: give this node the same TLS settings"
        }
