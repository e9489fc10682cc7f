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

from acme_manager.config.model import Config, Flags
from acme_manager.config.warnings import trusted_files
from acme_manager.domain.token import SOON, ends_soon
from acme_manager.ports.clock import Clock
from acme_manager.services.runtime.readiness import Findings
from acme_manager.services.settings import Settings
from acme_manager.util.files import state_of_files
from acme_manager.util.pki_files import PkiFile, leaf_first

_PART = "expiry "
_SERVER = "server certificate"
_VAULT = "storage.vault.url"
Shown = Callable[[], bytes]
_NOTICE = timedelta(days=60)  # everything that the CA has issued must be replaced first
_MANY = 10  # a file with more is a bundle, whose CAs are not all in use


def _certificate_files(config: Config, flags: Flags) -> Iterator[tuple[str, Path]]:
    """Yield the setting and the path of each certificate file that a server reads."""
    tls = config.tls.with_flags(flags)
    server_files = {
        _SERVER: tls.cert_file,
        "CA of clients": tls.client_ca_file,
        "storage.vault.ca_file": config.vault.ca_file,
    }
    yield from ((name, file) for name, file in server_files.items() if file is not None)
    for steps, file in trusted_files(config.issuers, config.ui):
        yield ".".join(map(str, steps)), file
    for path in filter(None, config.environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep)):
        yield "LEGO_CA_CERTIFICATES", Path(path)


@attrs.define(kw_only=True, eq=False, repr=False)
class ExpiryWatch:
    """Monitors the expiry of the server's certificate, the trusted CAs, and the certificate that Vault presents.

    An unreadable file is reported by the component that uses it.
    """

    settings: Settings
    flags: Flags
    clock: Clock
    registry: CollectorRegistry
    ends: dict[str, float]  # shared with DependencyHealthTracker
    vault: Shown
    _ends: Gauge = attrs.field(init=False)

    @_ends.default
    def _registered(self) -> Gauge:
        help = "Unix time at which the certificate in a configured file expires; for a CA bundle, the latest expiry"
        name = "acme_manager_certificate_file_expires_timestamp_seconds"
        return Gauge(name, help, ["setting"], registry=self.registry)

    async def look(self) -> Findings:
        """Return a component `expiry <setting>` of `/ready` for each file with an expiring or expired certificate."""
        results = dict[str, str | None]()
        now = self.clock.now()
        self._ends.clear()
        for part in [name for name in self.ends if name.startswith(_PART)]:
            del self.ends[part]
        for setting, path in (*_certificate_files(self.settings.config, self.flags), (_VAULT, None)):
            if path is None:
                certificates = _read(self.vault)
            else:
                certificates = await trio.to_thread.run_sync(_certificates_in, setting, path, state_of_files(path))
            if not certificates:
                continue
            latest_expiry = max(certificate.not_valid_after_utc for certificate in certificates)
            self._ends.labels(setting).set(latest_expiry.timestamp())
            self.ends[_PART + setting] = latest_expiry.timestamp()
            notice = SOON if setting in {_SERVER, _VAULT} else _NOTICE
            if expiring := [
                certificate for certificate in certificates if _is_due(certificate, certificates, now, notice)
            ]:
                where = (
                    f"in {path}" if path else "and without this certificate of Vault, nothing can be stored or renewed"
                )
                results[_PART + setting] = (
                    f"{', '.join(_end_of(certificate, now) for certificate in expiring)}, {where}"
                )
        return results


@lru_cache(64)  # a changed `_state` makes it read the file again
def _certificates_in(setting: str, path: Path, _state: object) -> tuple[x509.Certificate, ...]:
    certificates = _read(path.read_bytes)
    return tuple(leaf_first(certificates)[:1]) if setting == _SERVER else certificates


def _read(source: Shown) -> tuple[x509.Certificate, ...]:
    try:
        return tuple(PkiFile(source()).certificates)
    except OSError:
        return ()


def _is_due(one: x509.Certificate, among: Sequence[x509.Certificate], now: datetime, notice: timedelta) -> bool:
    """Return whether a certificate expires soon or has expired, unless it is in a large bundle with valid others."""
    if len(among) > _MANY and any(other.not_valid_after_utc > now + _NOTICE for other in among):
        return False
    end = one.not_valid_after_utc
    return end <= now or ends_soon(one.not_valid_before_utc, end, now, notice)


def _end_of(one: x509.Certificate, now: datetime) -> str:
    names = one.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    end = one.not_valid_after_utc
    subject = str(names[0].value) if names else one.subject.rfc4514_string()
    return f"'{subject}' {'expires' if end > now else 'expired'} on {end:%-d %b %Y}"
