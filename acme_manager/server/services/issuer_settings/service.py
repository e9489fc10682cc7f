"""Saves and deletes stored issuers and DNS credentials."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TypeVar

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.config.model import DnsCredentials, IssuerConfig
from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams
from acme_manager.common.config.stored_issuer import IssuerParams
from acme_manager.common.errors import Conflict, NotFound
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.impact.losses import CertificateLosses
from acme_manager.server.services.impact.model import Impact
from acme_manager.server.services.issuer_settings.change_impact import (
    SettingsImpactAnalyzer,
    describe_references,
    list_credentials_references,
    list_issuer_references,
)
from acme_manager.server.services.issuer_settings.record import IssuerSettingsRecord
from acme_manager.server.services.issuer_settings.store import IssuerSettingsStore
from acme_manager.server.services.issuer_settings.validation import IssuerSettingsValidator, build_read_only_error
from acme_manager.server.services.issuers.dns_status import UNKNOWN_ZONE, DnsStatusRecords
from acme_manager.server.services.settings import Settings

T = TypeVar("T")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class IssuerSettingsService:
    """Changes stored entries, on the leader. Methods raise NotFound and the errors of `IssuerSettingsStore.update`."""

    settings: Settings
    store: IssuerSettingsStore
    validator: IssuerSettingsValidator
    change_impact: SettingsImpactAnalyzer
    dns_status: DnsStatusRecords
    losses: CertificateLosses
    clean_up_deleted_credentials: Callable[[str], Awaitable[None]]

    async def save_issuer(self, name: str, params: IssuerParams) -> tuple[IssuerParams | None, IssuerParams]:
        """Create or replace an issuer, and return its previous and its new settings."""

        def add_issuer(record: IssuerSettingsRecord) -> IssuerSettingsRecord:
            return replace(record, issuers={**record.issuers, name: self.validator.validate_issuer(name, params)})

        before, after = await self.store.update(add_issuer)
        return before.issuers.get(name), after.issuers[name]

    async def restore_issuer(self, name: str, saved: IssuerParams, previous: IssuerParams) -> None:
        """Undo `save_issuer`, unless the issuer has been changed again."""

        def restore(record: IssuerSettingsRecord) -> IssuerSettingsRecord:
            if record.issuers.get(name) != saved:
                return record
            return replace(record, issuers={**record.issuers, name: previous})

        await self.store.update(restore)

    async def set_default_issuer(self, name: str, *, is_default: bool) -> tuple[str, str]:
        """Make an issuer the default, or end that. Return the previous and the new default, which may be empty."""

        def change_default(record: IssuerSettingsRecord) -> IssuerSettingsRecord:
            if name not in self.settings.issuers:
                raise NotFound(f"the server has no issuer '{name}': check the name")
            if not is_default:
                return _unset_default_issuer(record, name)
            self.validator.require_default_issuer_support()
            return replace(record, default_issuer=name)

        before, after = await self.store.update(change_default)
        return before.default_issuer or "", after.default_issuer or ""

    async def save_dns_credentials(
        self, name: str, params: DnsCredentialsParams
    ) -> tuple[DnsCredentialsParams | None, DnsCredentialsParams]:
        """Create or replace DNS credentials, and return their previous and their new settings."""

        def add_credentials(record: IssuerSettingsRecord) -> IssuerSettingsRecord:
            credentials = self.validator.validate_dns_credentials(name, params)
            return replace(record, dns_credentials={**record.dns_credentials, name: credentials})

        before, after = await self.store.update(add_credentials)
        previous = before.dns_credentials.get(name)
        saved = after.dns_credentials[name]
        if previous is None or (previous.provider, previous.fields) != (saved.provider, saved.fields):
            await self.dns_status.forget(name)
        elif previous.zones != saved.zones:
            await self.dns_status.forget(name, unchanged_zones={UNKNOWN_ZONE, *saved.zones})
        return previous, saved

    async def delete_issuer(self, name: str, *, force: bool) -> IssuerParams:
        """Delete and return an issuer. With `force`, even if certificates depend on the issuer."""
        impact = await self.change_impact.analyze_issuer(name)

        def remove_issuer(record: IssuerSettingsRecord) -> IssuerSettingsRecord:
            config = self.settings.config
            references = list_issuer_references(config, name)
            if name in config.issuers and config.issuers[name].is_stored:
                record = _unset_default_issuer(record, name)
            return replace(
                record, issuers=_remove_entry(record.issuers, config.issuers.get(name), references, impact, force=force)
            )

        before, _ = await self.store.update(remove_issuer)
        return before.issuers[name]

    async def delete_dns_credentials(self, name: str, *, force: bool) -> DnsCredentialsParams:
        """Delete and return DNS credentials. With `force`, even if certificates depend on the credentials."""
        impact, losses = await self.change_impact.analyze_dns_credentials(name)

        def remove_credentials(record: IssuerSettingsRecord) -> IssuerSettingsRecord:
            config = self.settings.config
            references = list_credentials_references(config, name)
            remaining = _remove_entry(
                record.dns_credentials, config.dns_credentials.get(name), references, impact, force=force
            )
            return replace(record, dns_credentials=remaining)

        before, _ = await self.store.update(remove_credentials)
        await self.dns_status.forget(name)
        async with write_batch() as batch:  # a failed write must not skip the cleanup
            await self.losses.record(batch, losses)
            if name not in self.settings.config.dns_credentials:  # else config.yml has overridden the deleted entry
                await self.clean_up_deleted_credentials(name)
        return before.dns_credentials[name]


def _unset_default_issuer(record: IssuerSettingsRecord, name: str) -> IssuerSettingsRecord:
    return replace(record, default_issuer=msgspec.UNSET) if record.default_issuer == name else record


def _remove_entry(
    stored: Mapping[str, T],
    active_entry: IssuerConfig | DnsCredentials | None,
    references: Sequence[str],
    impact: Impact,
    *,
    force: bool,
) -> dict[str, T]:
    """Return the entries without the subject of `impact`. Nothing depends on an entry that `config.yml` overrides."""
    name = impact.id
    if name not in stored:
        if active_entry is not None:
            raise build_read_only_error(name)
        raise NotFound(f"the server has no {impact.kind} '{name}': check the name")
    if active_entry is not None and active_entry.is_stored:
        if references:
            raise Conflict(describe_references(name, references))
        if impact.in_use and not force:
            details = " ".join((impact.summary, *impact.warnings))
            raise Conflict(f"'{name}' was not deleted. {details} Change what depends on it first, or set force=true")
    return {other_name: entry for other_name, entry in stored.items() if other_name != name}
