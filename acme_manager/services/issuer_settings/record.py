"""The storage record with all stored issuers and DNS credentials.

Entries refer to each other. With a single record, a check-and-set write keeps the references valid, and no node ever
reads half of a change.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from acme_manager.config.model import Config
from acme_manager.config.stored_dns_credentials import (
    DnsCredentialsParams,
    build_dns_credentials,
    normalize_dns_credentials,
)
from acme_manager.config.stored_entries import StoredEntries, with_stored_entries
from acme_manager.config.stored_issuer import IssuerParams, build_issuer_config
from acme_manager.domain.limits.sizes import KIB
from acme_manager.errors import Conflict, InvalidRequest
from acme_manager.ports.storage import Storage
from acme_manager.storage import keys
from acme_manager.storage.records import RecordStore

_MAX_RECORD_BYTES = 400 * KIB  # as a JSON string inside the secret


class IssuerSettingsRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The entries by name, with their secrets. `revision` is random, and changes with every write."""

    revision: str = ""
    issuers: dict[str, IssuerParams] = {}
    dns_credentials: dict[str, DnsCredentialsParams] = {}
    default_issuer: str | msgspec.UnsetType = msgspec.UNSET

    def build_entries(self) -> StoredEntries:
        """Return the entries as parts of the configuration. Raises InvalidRequest."""
        return StoredEntries(
            issuers={name: build_issuer_config(name, params) for name, params in self.issuers.items()},
            dns_credentials={
                name: build_dns_credentials(name, params) for name, params in self.dns_credentials.items()
            },
            default_issuer=self.default_issuer or "",
        )


def open_record_store(storage: Storage, prefix: str) -> RecordStore[str]:
    """Return access to the record's JSON text."""
    return RecordStore(
        storage, prefix, keys.ISSUER_SETTINGS, lambda secret: str(secret.get("record")), lambda text: {"record": text}
    )


def encode_record(record: IssuerSettingsRecord) -> str:
    """Return the record's JSON text. Raises InvalidRequest if storage might refuse its size."""
    text = msgspec.json.encode(record).decode()
    if len(msgspec.json.encode(text)) > _MAX_RECORD_BYTES:
        raise InvalidRequest(
            f"the stored issuers and DNS credentials would exceed {_MAX_RECORD_BYTES // KIB} KiB: delete unused "
            "entries, or shorten the CA bundles"
        )
    return text


def decode_record(text: str | None) -> IssuerSettingsRecord:
    """Parse the record. Raises Conflict for a damaged record, which must not be mistaken for an empty record."""
    if text is None:
        return IssuerSettingsRecord()
    try:
        record = msgspec.json.decode(text, type=IssuerSettingsRecord)
        record.build_entries()
        # The allowlist also applies to a record that was written directly to storage.
        credentials = {name: normalize_dns_credentials(params, None) for name, params in record.dns_credentials.items()}
    except (msgspec.DecodeError, InvalidRequest) as error:
        raise Conflict(
            f"the stored issuers and DNS credentials can't be read: {error}. Restore the storage record "
            f"'{keys.ISSUER_SETTINGS.path}' from a backup, or delete the record"
        ) from None
    return replace(record, dns_credentials=credentials)


async def read_complete_config(storage: Storage, config: Config) -> Config:
    """Add the stored entries to the configuration of a one-shot command. Raises Conflict and storage errors."""
    text, _ = await open_record_store(storage, config.vault.certificate_prefix).get()
    return with_stored_entries(config, decode_record(text).build_entries())
