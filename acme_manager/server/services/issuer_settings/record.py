"""The storage record with all stored issuers and DNS credentials.

Entries refer to each other. With a single record, a check-and-set write keeps the references valid, and no node ever
reads half of a change.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from acme_manager.common.config.model import Config
from acme_manager.common.config.stored_dns_credentials import (
    DnsCredentialsParams,
    build_dns_credentials,
    normalize_dns_credentials,
)
from acme_manager.common.config.stored_entries import StoredEntries, with_stored_entries
from acme_manager.common.config.stored_issuer import IssuerParams, build_issuer_config
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.domain.limits.sizes import KIB
from acme_manager.domain.relations import NotIndexed
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention, ShareRevisions
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.collections.stored import StoredCollection

REVISION_MAP_KEY = "issuer-settings/revision"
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


def check_record_size(record: IssuerSettingsRecord) -> None:
    """Raise InvalidRequest if storage might refuse the record's size."""
    text = msgspec.json.encode(record).decode()
    if len(msgspec.json.encode(text)) > _MAX_RECORD_BYTES:
        raise InvalidRequest(
            f"the stored issuers and DNS credentials would exceed {_MAX_RECORD_BYTES // KIB} KiB: delete unused "
            "entries, or shorten the CA bundles"
        )


def _decode_record(_key: str, text: bytes) -> IssuerSettingsRecord:
    try:
        record = msgspec.json.decode(text, type=IssuerSettingsRecord)
        record.build_entries()
        # The allowlist also applies to a record that was written directly to storage.
        credentials = {name: normalize_dns_credentials(params, None) for name, params in record.dns_credentials.items()}
    except InvalidRequest as error:
        raise ValueError(str(error)) from None
    return replace(record, dns_credentials=credentials)


def _list_parts(record: IssuerSettingsRecord) -> Iterator[tuple[str, str, object]]:
    for name, issuer in record.issuers.items():
        yield "Stored issuers", name, issuer
    for name, credentials in record.dns_credentials.items():
        yield "DNS credentials", name, credentials
    if record.default_issuer:
        yield "Default issuer", record.default_issuer, None


ISSUER_SETTINGS = Declaration[IssuerSettingsRecord](
    kind=keys.ISSUER_SETTINGS,
    title="Stored issuers and DNS credentials",
    entry_type=Codec(_decode_record),
    layout=RecordPerKey(),
    sharing=ShareRevisions(REVISION_MAP_KEY),
    retention=Retention("until deleted"),
    references=NotIndexed("The references of settings are looked up in the configuration, which includes config.yml"),
    label=lambda _key, record: ", ".join(sorted({*record.issuers, *record.dns_credentials})) or "default issuer",
    list_parts=_list_parts,
    has_secrets=True,
)


async def read_complete_config(storage: Storage, config: Config) -> Config:
    """Add the stored entries to the configuration of a one-shot command. Raises Conflict and storage errors."""
    record = await StoredCollection(ISSUER_SETTINGS, storage, config.vault.certificate_prefix).read("")
    return with_stored_entries(config, (record or IssuerSettingsRecord()).build_entries())
