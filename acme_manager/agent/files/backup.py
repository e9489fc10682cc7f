"""Backs up certificates and keys in Vault (`certificate_backup`), for pull mode and for hosts that lose their keys.

Backups have their own path below their owner, because the server overwrites its secrets as a whole: a key merged into
such a secret would be lost at the next renewal. A backup left by the Go original is read, and kept up to date as well.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from acme_manager.agent.files.formats import key_matches_certificate, key_matches_csr
from acme_manager.common.errors import AcmeManagerError, StaleVersion
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.keys import parse_leaf_certificate

_MAX_WRITE_ATTEMPTS = 3  # if several hosts write the same backup at once
_MAX_VERSIONS_SEARCHED = 10  # KV v2 keeps this many versions by default
_SERVER_SECRET_FIELDS = set(Certificate.__struct_encode_fields__) | {"url", "private_key"}


class BackupRefused(AcmeManagerError):
    """The backup was not written, because it would be useless or replace a better backup."""


class VaultKeyBackup(msgspec.Struct, frozen=True, kw_only=True):
    """Saves and loads private keys in Vault. `prefix` is the certificate prefix.

    Both methods may raise StorageUnavailable and StorageDenied; the stored state is then unknown.
    """

    storage: Storage
    prefix: str

    async def save(self, stored: StoredCertificate, key: str) -> None:
        """Store a certificate and its key (PEM). An empty `key` reuses the key that is already stored.

        Raises BackupRefused, or StaleVersion if other hosts keep writing the same backup.
        """
        certificate = stored.certificate
        key = key or await self.load(certificate) or ""
        if not key_matches_certificate(key, stored.cert):
            raise BackupRefused("the key does not match the certificate" if key else "there is no key to back up")
        backup_path = keys.build_private_key_backup_path(self.prefix, certificate.id)
        await self._merge_into_secret(backup_path, {"certificate": stored.cert, "chain": stored.ca_issuer, "key": key})
        legacy_path = _get_legacy_backup_path(self.prefix, certificate)
        await self._merge_into_secret(
            legacy_path, {"cert": stored.cert, "ca_issuer": stored.ca_issuer, "key": key}, only_if_legacy_backup=True
        )

    async def load(self, certificate: Certificate) -> str | None:
        """Return the newest key that matches the certificate's CSR, or the newest key of all if none does."""
        newest: str | None = None
        for path in (
            keys.build_private_key_backup_path(self.prefix, certificate.id),
            _get_legacy_backup_path(self.prefix, certificate),
        ):
            secret = await self.storage.get(path)
            # Check older versions, too: the server may have overwritten a backup of the Go original with its own
            # secret. Read them by number: a policy made for the Go original may not allow listing versions.
            for version in range(secret.version, max(secret.version - _MAX_VERSIONS_SEARCHED, 0), -1):
                if version != secret.version:
                    secret = await self.storage.get(path, version)
                key = (secret.value or {}).get("key")
                if not isinstance(key, str) or not key:
                    continue
                if key_matches_csr(key, certificate.csr):
                    return key
                newest = newest or key
        return newest

    async def _merge_into_secret(
        self, path: str, new_fields: Mapping[str, str], *, only_if_legacy_backup: bool = False
    ) -> None:
        """Merge `new_fields` into the secret at `path`, unless the secret has a newer certificate.

        With `only_if_legacy_backup`, write only to a backup of the Go original, because the server may keep its own
        secret at that path.
        """
        for attempts_left in reversed(range(_MAX_WRITE_ATTEMPTS)):
            secret = await self.storage.get(path)
            old_fields = secret.value or {}
            if only_if_legacy_backup and ("key" not in old_fields or set(old_fields) & _SERVER_SECRET_FIELDS):
                return
            if {**old_fields, **new_fields} == old_fields or _get_not_before_timestamp(
                old_fields
            ) > _get_not_before_timestamp(new_fields):
                return
            try:
                await self.storage.put(path, {**old_fields, **new_fields}, expected=secret.version)
            except StaleVersion:
                if not attempts_left:
                    raise
            else:
                return


def _get_legacy_backup_path(prefix: str, certificate: Certificate) -> str:
    """Return the Go original's backup path. For unnamed certificates, the server may keep its own secret there."""
    certificate_id = certificate.id
    return (
        keys.build_legacy_named_certificate_path(prefix, certificate_id)
        if certificate_id.name
        else keys.build_certificate_path(prefix, certificate_id)
    )


def _get_not_before_timestamp(backup: Mapping[str, Any]) -> float:
    """Return when the certificate in a backup becomes valid; 0 if there is none."""
    try:
        return parse_leaf_certificate(str(backup.get("certificate") or backup.get("cert"))).not_before.timestamp()
    except ValueError:
        return 0.0
