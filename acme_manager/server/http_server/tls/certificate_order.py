"""Orders the API's TLS certificate from a CA, and detects where TLS is missing.

The certificate is for the key that all nodes share (domain/cluster/server_identity.py), so storage has no private key
for it. Each node keeps a local copy, in the folder for certificates that storage can't accept yet. The node serves the
copy from its next start on, even if storage is down.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import attrs
import structlog
import trio

from acme_manager.common.config.model import Config, Flags, TlsConfig
from acme_manager.common.ports.cluster import Cluster
from acme_manager.common.util.files import read_text_file, write_text_atomically
from acme_manager.domain.certificates.certificate import API_CERTIFICATE_NAME, CertificateParams, StoredCertificate
from acme_manager.domain.certificates.names import IdentifierType, parse_identifier
from acme_manager.server.http_server.listener.server import is_api_reachable_from_other_hosts
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.http_server.tls.external_url import ExternalUrlProbe
from acme_manager.server.services.activity.plain_http import PlainHttpMonitor
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.server_certificate import ManagedServerCertificate
from acme_manager.server.services.node_checks.file_expiry import CertificateFileExpiryMonitor, CertificateSource
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.readiness import HealthResults
from acme_manager.server.services.settings import ConfigSubscriber, Settings
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)

_LOCAL_COPY_FILE_NAME = "api.tls.pem"
_CHECK_INTERVAL_SECONDS = 10.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ApiCertificateInstaller:
    """Defines the API's certificate according to the settings, and installs the issued certificate in `tls`."""

    tls: ServerTlsManager
    settings: Settings

    @property
    def _local_copy_path(self) -> Path | None:
        folder = self.settings.common.rootpath_certificate
        return folder / _LOCAL_COPY_FILE_NAME if folder else None

    def install_local_copy(self) -> None:
        """Serve the certificate that this node had before its start, if the certificate matches the server's key."""
        if self._local_copy_path is None or not self._local_copy_path.exists():
            return
        try:
            self.tls.install_ordered_certificate(read_text_file(self._local_copy_path))
        except (OSError, ValueError) as error:
            _log.warning(
                "the local copy of the API's TLS certificate can't be read; the certificate will be loaded from "
                "storage. No action is needed",
                file=str(self._local_copy_path),
                error=str(error),
            )

    def create_certificate_tracker(
        self, state: ClusterState, certificates: CertificateService, preflight: PreflightChecker
    ) -> ManagedServerCertificate:
        """Return the object that orders the API's certificate and installs each new version."""
        return ManagedServerCertificate(
            purpose="API",
            state=state,
            settings=self.settings,
            certificates=certificates,
            preflight=preflight,
            desired_params=self._build_certificate_params,
            install=self._install_and_save_copy,
        )

    def _build_certificate_params(self) -> CertificateParams | None:
        config = self.settings.config.tls
        identity = self.tls.identity
        if identity is None or not config.orders:
            return None
        names = sorted(map(parse_identifier, config.names), key=lambda name: name.type is IdentifierType.IP)
        return CertificateParams(
            domain=names[0].value,
            san=",".join(name.value for name in names[1:]),
            issuer=config.issuer,
            name=API_CERTIFICATE_NAME,
            csr=identity.build_csr(names),
        )

    async def _install_and_save_copy(self, stored: StoredCertificate) -> None:
        chain = f"{stored.cert}\n{stored.ca_issuer}"
        self.tls.install_ordered_certificate(chain)
        if self._local_copy_path is not None:
            try:
                self._local_copy_path.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
                await trio.to_thread.run_sync(write_text_atomically, self._local_copy_path, chain)
            except OSError as error:  # a full disk, for instance
                _log.warning(
                    "the local copy of the API's TLS certificate could not be written; after a restart, this node "
                    "must load the certificate from storage. Check the free space and permissions of the directory",
                    file=str(self._local_copy_path),
                    error=str(error),
                )


def register_tls_tasks(
    deps: NodeDeps,
    tls: ServerTlsManager,
    server_certificates: Sequence[ManagedServerCertificate],
    plain_http: PlainHttpMonitor,
    vault_certificates: CertificateSource,
) -> ConfigSubscriber:
    """Register the tasks that order and monitor the server's own certificates, of which the API's must be first.

    Return the subscriber to configuration changes.
    """
    context = deps.context
    tasks = deps.tasks
    flags = context.flags
    settings = context.settings
    ends = tasks.dependencies.expiry_times
    monitor = TlsStatusMonitor(tls=tls, flags=flags, settings=settings, cluster=deps.ring, plain_http=plain_http)
    expiry_monitor = CertificateFileExpiryMonitor(
        settings=settings,
        flags=flags,
        clock=context.clock,
        registry=context.registry,
        expiry_times=ends,
        read_vault_certificate=vault_certificates,
    )
    tasks.add_dependency_monitor(
        _CHECK_INTERVAL_SECONDS,
        "TLS",
        monitor.check_tls_status,
        expiry_monitor.check_expiry,
        *(certificate.check_readiness for certificate in server_certificates),
    )
    url_probe = ExternalUrlProbe(tls=tls, settings=settings)
    tasks.on_every_node.add_loops(url_probe.run, *(certificate.run_load_loop for certificate in server_certificates))
    tasks.on_leader.add_loops(*(certificate.run_order_loop for certificate in server_certificates))

    def wake_tasks(_config: Config) -> None:
        server_certificates[0].notify_params_changed()
        url_probe.wakeup.notify()

    return ConfigSubscriber(wake_tasks)


def is_api_exposed_without_tls(settings: TlsConfig, flags: Flags) -> bool:
    """Return whether other hosts can reach the API without TLS, although `allow_plain_http` is not set."""
    return not (
        settings.with_flags(flags).is_enabled or settings.allow_plain_http
    ) and is_api_reachable_from_other_hosts(flags)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TlsStatusMonitor:
    """Checks on each node whether the node's API is unencrypted or lacks the TLS that other nodes have."""

    tls: ServerTlsManager
    flags: Flags
    settings: Settings
    cluster: Cluster
    plain_http: PlainHttpMonitor

    async def check_tls_status(self) -> HealthResults:
        """Update `plain_http` with this node's TLS status.

        Return an error for `/ready` if only other nodes have TLS, or if changed certificate files are unusable.
        """
        uses_tls = self.tls.server_context is not None
        self.plain_http.set_exposed(is_api_exposed_without_tls(self.settings.config.tls, self.flags))
        self.plain_http.set_serves_plain_with_tls(uses_tls and self.tls.allows_plain_http)
        if self.tls.reload_error:
            return {"TLS files": self.tls.reload_error}
        return self._check_tls_mismatch_with_peers()

    def _check_tls_mismatch_with_peers(self) -> HealthResults:
        schemes = {
            str(member["name"]): str(member.get("url", "")).partition(":")[0]
            for member in self.cluster.describe_members()
            if member.get("state") == "ACTIVE"
        }
        tls_nodes = sorted(name for name, scheme in schemes.items() if scheme == "https")
        if self.tls.server_context is not None or schemes.get(self.cluster.name) != "http" or not tls_nodes:
            return {}
        return {
            "tls": f"TLS is off on this node, but on for {', '.join(tls_nodes)}: give this node the same TLS settings"
        }
