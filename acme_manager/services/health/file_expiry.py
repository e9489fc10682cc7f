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
_SERVER, _VAULT = "server certificate", "storage.vault.url"
Shown = Callable[[], bytes]
_NOTICE = timedelta(days=60)  # for a CA: everything that it has issued has to be replaced before
_MANY = 10  # CAs in a file: one that has more is a collection, of which nobody uses all


def _certificate_files(config: Config, flags: Flags) -> Iterator[tuple[str, Path]]:
    """Yield all files with certificates that a server reads, each after the setting that names it."""
    tls = config.tls.with_flags(flags)
    own = {_SERVER: tls.cert_file, "CA of clients": tls.client_ca_file, "storage.vault.ca_file": config.vault.ca_file}
    yield from ((name, file) for name, file in own.items() if file is not None)
    for steps, file in trusted_files(config.issuers, config.ui):
        yield ".".join(map(str, steps)), file
    for one in filter(None, config.environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep)):
        yield "LEGO_CA_CERTIFICATES", Path(one)


@attrs.define(kw_only=True, eq=False, repr=False)
class ExpiryWatch:
    """Reads the certificates in configured files, the server's own and the CAs that it trusts, and what Vault shows.

    A file that can't be read is reported by whoever uses it.
    """

    settings: Settings
    flags: Flags
    clock: Clock
    registry: CollectorRegistry
    ends: dict[str, float]  # Dependencies.ends
    vault: Shown
    _ends: Gauge = attrs.field(init=False)

    @_ends.default
    def _registered(self) -> Gauge:
        help = "Unix time at which the certificate in a configured file expires; for a CA bundle, the latest expiry"
        name = "acme_manager_certificate_file_expires_timestamp_seconds"
        return Gauge(name, help, ["setting"], registry=self.registry)

    async def look(self) -> Findings:
        """Return a part `expiry <setting>` of `/ready` for each file that somebody has to do something about."""
        found, now = dict[str, str | None](), self.clock.now()
        self._ends.clear()
        for part in [one for one in self.ends if one.startswith(_PART)]:
            del self.ends[part]
        for setting, path in (*_certificate_files(self.settings.config, self.flags), (_VAULT, None)):
            if path is None:
                certificates = _read(self.vault)
            else:
                certificates = await trio.to_thread.run_sync(_certificates_in, setting, path, state_of_files(path))
            if not certificates:
                continue
            last = max(one.not_valid_after_utc for one in certificates)
            self._ends.labels(setting).set(last.timestamp())
            self.ends[_PART + setting] = last.timestamp()
            notice = SOON if setting in {_SERVER, _VAULT} else _NOTICE
            if ending := [one for one in certificates if _is_due(one, certificates, now, notice)]:
                where = (
                    f"in {path}" if path else "and without this certificate of Vault, nothing can be stored or renewed"
                )
                found[_PART + setting] = f"{', '.join(_end_of(one, now) for one in ending)}, {where}"
        return found


@lru_cache(64)  # it is read anew when its `_state` has changed
def _certificates_in(setting: str, path: Path, _state: object) -> tuple[x509.Certificate, ...]:
    found = _read(path.read_bytes)
    return tuple(leaf_first(found)[:1]) if setting == _SERVER else found


def _read(source: Shown) -> tuple[x509.Certificate, ...]:
    try:
        return tuple(PkiFile(source()).certificates)
    except OSError:
        return ()


def _is_due(one: x509.Certificate, among: Sequence[x509.Certificate], now: datetime, notice: timedelta) -> bool:
    """Return whether a certificate ends soon or has ended, unless a collection has others that are valid."""
    if len(among) > _MANY and any(other.not_valid_after_utc > now + _NOTICE for other in among):
        return False
    end = one.not_valid_after_utc
    return end <= now or ends_soon(one.not_valid_before_utc, end, now, notice)


def _end_of(one: x509.Certificate, now: datetime) -> str:
    names, end = one.subject.get_attributes_for_oid(NameOID.COMMON_NAME), one.not_valid_after_utc
    subject = str(names[0].value) if names else one.subject.rfc4514_string()
    return f"'{subject}' {'expires' if end > now else 'expired'} on {end:%-d %b %Y}"
