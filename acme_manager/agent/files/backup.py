"""Certificates with their keys in Vault, for hosts that lose theirs and for pull mode (`certificate_backup`).

Backups have their own path below their owner, because the server overwrites its secrets as a whole: a key merged into
one would be lost at the next renewal. A backup that the Go original has left is read, and kept up to date as well.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from acme_manager.agent.files.formats import asked_with, made_for
from acme_manager.domain.certificate import Certificate, StoredCertificate
from acme_manager.domain.keys import describe
from acme_manager.errors import AcmeManagerError, StaleVersion
from acme_manager.ports.storage import Storage
from acme_manager.storage import keys

_ATTEMPTS = 3  # if several hosts write the same backup at once
_OLDEST = 10  # versions to search for a key; KV v2 keeps as many by default
_OF_THE_SERVER = set(Certificate.__struct_encode_fields__) | {"url", "private_key"}


class BackupRefused(AcmeManagerError):
    """A backup would be useless, or replace a better one."""


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """Stores and finds keys; `prefix` is the certificate prefix.

    Both methods may raise StorageUnavailable and StorageDenied; then it is unknown what is stored.
    """

    storage: Storage
    prefix: str

    async def save(self, stored: StoredCertificate, key: str) -> None:
        """Store a certificate and its key (PEM); an empty key means the one already stored.

        Raises BackupRefused, and StaleVersion if others keep writing the same backup.
        """
        certificate = stored.certificate
        key = key or await self.load(certificate) or ""
        if not made_for(key, stored.cert):
            raise BackupRefused("the key does not match the certificate" if key else "there is no key to back up")
        ours = keys.backup_key(self.prefix, certificate.id)
        await self._write(ours, {"certificate": stored.cert, "chain": stored.ca_issuer, "key": key})
        gos = _gos_place(self.prefix, certificate)
        await self._write(gos, {"cert": stored.cert, "ca_issuer": stored.ca_issuer, "key": key}, over_gos=True)

    async def load(self, certificate: Certificate) -> str | None:
        """Return the newest key that matches the certificate's CSR, or the newest key of all if none does."""
        newest: str | None = None
        for place in (keys.backup_key(self.prefix, certificate.id), _gos_place(self.prefix, certificate)):
            there = await self.storage.get(place)
            # Check older versions, too: the server may have overwritten a backup of the Go original with its own
            # secret. Read them by number: a policy made for the Go original may not allow listing versions.
            for version in range(there.version, max(there.version - _OLDEST, 0), -1):
                if version != there.version:
                    there = await self.storage.get(place, version)
                key = (there.value or {}).get("key")
                if not isinstance(key, str) or not key:
                    continue
                if asked_with(key, certificate.csr):
                    return key
                newest = newest or key
        return newest

    async def _write(self, place: str, new: Mapping[str, str], *, over_gos: bool = False) -> None:
        """Merge into the existing secret, unless that has a newer certificate.

        With `over_gos`, only into a backup of the Go original: the server may have a secret of its own there.
        """
        for left in reversed(range(_ATTEMPTS)):
            there = await self.storage.get(place)
            old = there.value or {}
            if over_gos and ("key" not in old or set(old) & _OF_THE_SERVER):
                return
            if {**old, **new} == old or _begins(old) > _begins(new):
                return
            try:
                await self.storage.put(place, {**old, **new}, expected=there.version)
            except StaleVersion:
                if not left:
                    raise
            else:
                return


def _gos_place(prefix: str, certificate: Certificate) -> str:
    """Return the Go original's path for a backup. For unnamed certificates, our server may keep its secret there."""
    id = certificate.id
    return keys.old_named_key(prefix, id) if id.name else keys.certificate_key(prefix, id)


def _begins(backup: Mapping[str, Any]) -> float:
    """Return when the certificate in a backup becomes valid; 0 if there is none."""
    try:
        return describe(str(backup.get("certificate") or backup.get("cert"))).not_before.timestamp()
    except ValueError:
        return 0.0
