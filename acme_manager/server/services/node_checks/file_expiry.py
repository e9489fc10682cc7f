"""Monitors the expiry of the certificates in configured files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from functools import lru_cache
from pathlib import Path

import attrs
import trio
from cryptography import x509
from cryptography.x509.oid import NameOID
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.common.config.model import Config, Flags
from acme_manager.common.config.server_checks import list_optional_ca_files
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.files import get_file_fingerprints
from acme_manager.common.util.pki_files import PkiFile, sort_chain_leaf_first
from acme_manager.domain.access.token import EXPIRY_NOTICE, is_credential_expiring_soon
from acme_manager.server.services.runtime.readiness import HealthResults
from acme_manager.server.services.settings import Settings

_COMPONENT_PREFIX = "expiry "
_SERVER_CERTIFICATE_SETTING = "server certificate"
_CLIENT_CA_SETTING = "CA of clients"
_API_TLS_SETTINGS = (_SERVER_CERTIFICATE_SETTING, _CLIENT_CA_SETTING)  # their errors have the alert "TLS files"
_VAULT_URL_SETTING = "storage.vault.url"
CertificateSource = Callable[[], bytes]
_CA_EXPIRY_NOTICE = timedelta(days=60)  # everything that the CA has issued must be replaced first
_MAX_CAS_IN_NON_BUNDLE = 10  # a file with more is a bundle, whose CAs are not all in use


def _list_configured_certificate_files(config: Config, flags: Flags) -> Iterator[tuple[str, Path]]:
    """Yield the setting and the path of each certificate file that a server reads."""
    tls = config.tls.with_flags(flags)
    server_files = {
        _SERVER_CERTIFICATE_SETTING: tls.cert_file,
        _CLIENT_CA_SETTING: tls.client_ca_file,
        "storage.vault.ca_file": config.vault.ca_file,
    }
    yield from ((name, file) for name, file in server_files.items() if file is not None)
    for steps, file in list_optional_ca_files(config.issuers, config.ui):
        yield ".".join(map(str, steps)), file
    for path in filter(None, config.environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep)):
        yield "LEGO_CA_CERTIFICATES", Path(path)


@attrs.define(kw_only=True, eq=False, repr=False)
class CertificateFileExpiryMonitor:
    """Monitors the expiry of the server's certificate, the trusted CAs, and the certificate that Vault presents.

    A component reports a file that it can't load at all. But a component keeps working with the loaded copy of a CA
    file that becomes unreadable, so this monitor reports that file.
    """

    settings: Settings
    flags: Flags
    clock: Clock
    registry: CollectorRegistry
    expiry_times: dict[str, float]  # shared with DependencyHealthTracker
    read_vault_certificate: CertificateSource
    _once_readable: set[Path] = attrs.field(factory=set, init=False)
    _expiry_gauge: Gauge = attrs.field(init=False)

    @_expiry_gauge.default
    def _make_expiry_gauge(self) -> Gauge:
        help = "Unix time at which the certificate in a configured file expires; for a CA bundle, the latest expiry"
        name = "acme_manager_certificate_file_expires_timestamp_seconds"
        return Gauge(name, help, ["setting"], registry=self.registry)

    async def check_expiry(self) -> HealthResults:
        """Return a component of `/ready` for each file that has become unreadable, or has an expiring certificate."""
        results = dict[str, str | None]()
        now = self.clock.now()
        self._expiry_gauge.clear()
        for part in [name for name in self.expiry_times if name.startswith(_COMPONENT_PREFIX)]:
            del self.expiry_times[part]
        for setting, path in (
            *_list_configured_certificate_files(self.settings.config, self.flags),
            (_VAULT_URL_SETTING, None),
        ):
            if path is None:
                certificates = _parse_certificates_or_empty(self.read_vault_certificate)
            else:
                certificates = await trio.to_thread.run_sync(
                    _read_certificate_file_cached, setting, path, get_file_fingerprints(path)
                )
                if certificates:
                    self._once_readable.add(path)
                elif path in self._once_readable and setting not in _API_TLS_SETTINGS:
                    results[f"unreadable {setting}"] = f"{path} can't be read, or contains no certificate"
            if not certificates:
                continue
            latest_expiry = max(certificate.not_valid_after_utc for certificate in certificates)
            self._expiry_gauge.labels(setting).set(latest_expiry.timestamp())
            self.expiry_times[_COMPONENT_PREFIX + setting] = latest_expiry.timestamp()
            notice = (
                EXPIRY_NOTICE if setting in {_SERVER_CERTIFICATE_SETTING, _VAULT_URL_SETTING} else _CA_EXPIRY_NOTICE
            )
            if expiring := [
                certificate
                for certificate in certificates
                if _needs_expiry_warning(certificate, certificates, now, notice)
            ]:
                where = (
                    f"in {path}" if path else "and without this certificate of Vault, nothing can be stored or renewed"
                )
                results[_COMPONENT_PREFIX + setting] = (
                    f"{', '.join(_describe_expiry(certificate, now) for certificate in expiring)}, {where}"
                )
        return results


@lru_cache(64)  # a changed `_state` makes it read the file again
def _read_certificate_file_cached(setting: str, path: Path, _state: object) -> tuple[x509.Certificate, ...]:
    certificates = _parse_certificates_or_empty(path.read_bytes)
    return tuple(sort_chain_leaf_first(certificates)[:1]) if setting == _SERVER_CERTIFICATE_SETTING else certificates


def _parse_certificates_or_empty(source: CertificateSource) -> tuple[x509.Certificate, ...]:
    try:
        return tuple(PkiFile(source()).certificates)
    except OSError:
        return ()


def _needs_expiry_warning(
    certificate: x509.Certificate, bundle: Sequence[x509.Certificate], now: datetime, notice: timedelta
) -> bool:
    """Return whether a certificate expires soon or has expired, unless it is in a large bundle with valid others."""
    if len(bundle) > _MAX_CAS_IN_NON_BUNDLE and any(
        other.not_valid_after_utc > now + _CA_EXPIRY_NOTICE for other in bundle
    ):
        return False
    end = certificate.not_valid_after_utc
    return end <= now or is_credential_expiring_soon(certificate.not_valid_before_utc, end, now, notice)


def _describe_expiry(certificate: x509.Certificate, now: datetime) -> str:
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    end = certificate.not_valid_after_utc
    subject = str(names[0].value) if names else certificate.subject.rfc4514_string()
    return f"'{subject}' {'expires' if end > now else 'expired'} on {end:%-d %b %Y}"
