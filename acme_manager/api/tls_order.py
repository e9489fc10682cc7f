"""What a node does about its TLS by itself: it orders a certificate from a CA, and notices where TLS is missing.

The certificate is for the key that all nodes have (domain/server_identity.py), so storage has no private key for it.
Each node keeps a copy beside what storage can't accept yet, to show it from its next start on, whatever storage does.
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
_INTERVAL = 10.0  # seconds

EXPOSED = "anyone on the network path can read tokens, API keys and private keys"
REMEDY = "run 'acme-manager-server init -tls', or set tls.allow_plain_http if a proxy or VPN encrypts the traffic"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TlsOrder:
    """Requests the certificate as the settings want it, and has `tls` show it."""

    tls: Tls
    settings: Settings

    @property
    def _copy(self) -> Path | None:
        folder = self.settings.common.rootpath_certificate
        return folder and folder / _COPY

    def show_copy(self) -> None:
        """Show the certificate that this node had before its start, if it fits."""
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
        """Return what orders and follows it."""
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
        names = sorted(map(parse_identifier, config.names), key=lambda one: one.type is IdentifierType.IP)
        return CertificateParams(
            domain=names[0].value,
            san=",".join(one.value for one in names[1:]),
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
    """Order and watch the server's `own` certificates, that of the API first. Return what follows their settings."""
    context = base.context
    duties = base.duties
    flags = context.flags
    settings = context.settings
    ends = duties.dependencies.ends
    watch = TlsWatch(tls=tls, flags=flags, settings=settings, cluster=base.ring, plain=plain)
    expiring = ExpiryWatch(
        settings=settings, flags=flags, clock=context.clock, registry=context.registry, ends=ends, vault=vault
    )
    duties.watch(_INTERVAL, "TLS", watch.look, expiring.look, *(one.look for one in own))
    duties.always.run(*(one.follow for one in own))
    duties.leading.run(*(one.order for one in own))
    return Follower(lambda _config: own[0].wants_changed())


def is_exposed(settings: TlsConfig, flags: Flags) -> bool:
    """Return whether other hosts reach an API without TLS, and nobody has said that this is right."""
    return not (settings.with_flags(flags).is_on or settings.allow_plain_http) and is_reachable(flags)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TlsWatch:
    """Every node looks at itself."""

    tls: Tls
    flags: Flags
    settings: Settings
    cluster: Cluster
    plain: PlainHttp

    async def look(self) -> Findings:
        """Tell `plain` how this node is reached, and return the part `tls` of `/ready` if only this node has none."""
        secure = self.tls.server is not None
        exposed = is_exposed(self.settings.config.tls, self.flags)
        if exposed and not self.plain.exposed:
            _log.warning(
                f"THE API IS NOT ENCRYPTED: {EXPOSED}",
                address=self.flags.listen_address,
                remedy=REMEDY,
            )
        self.plain.exposed = exposed
        self.plain.serve_beside_tls(secure and self.tls.admits_plain)
        return self._alone()

    def _alone(self) -> Findings:
        schemes = {
            str(one["name"]): str(one.get("url", "")).partition(":")[0]
            for one in self.cluster.members()
            if one.get("state") == "ACTIVE"
        }
        others = sorted(name for name, scheme in schemes.items() if scheme == "https")
        if self.tls.server is not None or schemes.get(self.cluster.name) != "http" or not others:
            return {}
        return {"tls": f"TLS is off on this node, but on for {', '.join(others)}: give this node the same TLS settings"}
