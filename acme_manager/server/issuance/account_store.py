"""Persists an issuer's ACME accounts: in storage for all nodes, and as a local copy in the Go program's format."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
import msgspec
import structlog

from acme_manager.common.errors import StaleVersion, StorageUnavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import Storage
from acme_manager.common.util.files import read_text_file, write_text_atomically
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.domain.text.encoding import parse_json_or_none
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.issuance.jws import AccountKey

_PERSISTED_ACCOUNT_FIELDS = ("status", "contact", "termsOfServiceAgreed", "orders")
_MAX_OTHER_CA_PERIODS = 20


def generate_account_key() -> str:
    """Return a new account key (EC P-256) as PEM."""
    return key_to_pem(generate_private_key(KeyType.EC256))


@attrs.frozen
class AccountRegistration:
    """An account's registration at a CA: the contact that was sent, the account URL and the CA's account object.

    The configured contact is compared with the contact that was sent, not with the CA's response, because many CAs
    don't return contacts.
    """

    email: str
    url: str
    body: Mapping[str, Any] = attrs.field(factory=dict, eq=False, repr=False)

    @classmethod
    def from_document(cls, document: Any) -> AccountRegistration | None:
        """Parse the Go program's `account.json`. Return None if it is invalid: the CA can be asked instead."""
        try:
            email = document.get("email") or ""
            url = document["registration"]["uri"]
            body = document["registration"].get("body") or {}
        except (KeyError, TypeError, AttributeError):
            return None
        is_valid = isinstance(email, str) and isinstance(url, str) and url and isinstance(body, Mapping)
        return cls(email, url, body) if is_valid else None

    def to_document(self) -> dict[str, Any]:
        """Return the registration in the format of the Go program's `account.json`."""
        persisted_fields = {name: self.body[name] for name in _PERSISTED_ACCOUNT_FIELDS if self.body.get(name)}
        return {"email": self.email, "registration": {"body": persisted_fields, "uri": self.url}}


class AccountOrigin(msgspec.Struct, frozen=True):
    """Identifies the CA (by directory URL) and the EAB credentials (by `kid`) that an account belongs to.

    An empty `directory` and a `kid` of None mean unknown. An empty `kid` means that the account has no binding.
    """

    directory: str = ""
    kid: str | None = None


@attrs.frozen(kw_only=True)
class CaAccountRecord:
    """A stored account: its key as the original PEM (PKCS#1, PKCS#8 or SEC1), and its registration, if any.

    `next_key` is the key of a rollover in progress, which will replace `key` or has already replaced it at the CA.
    """

    key: str = attrs.field(repr=False)
    next_key: str = attrs.field(default="", repr=False)
    registration: AccountRegistration | None = None
    origin: AccountOrigin = attrs.field(default=AccountOrigin(), eq=False)
    created_at: int = attrs.field(default=0, eq=False)  # time of registration, in Unix milliseconds; 0: unknown
    # When the issuer left this account for another CA, and when it returned, in Unix milliseconds; the latest last.
    other_ca_periods: tuple[tuple[int, int], ...] = ()

    @property
    def activation_times(self) -> Sequence[int]:
        """The times at which the issuer began or resumed to use this account, in Unix milliseconds."""
        return [self.created_at, *(end for _, end in self.other_ca_periods)]

    def has_key(self, key: AccountKey) -> bool:
        """Return whether `key` is the account's current key. Raises ValueError."""
        return AccountKey.from_pem(self.key) == key

    def is_same_account(self, other: CaAccountRecord) -> bool:
        """Return whether both records are the same account, even if one has the key from before a rollover."""
        registration = self.registration
        other_registration = other.registration
        if registration is not None and other_registration is not None and registration.url == other_registration.url:
            return True
        return self.key == other.key

    def with_next_key_promoted(self, next_key: str) -> CaAccountRecord:
        """Return the record with `next_key` as its key; unchanged if the record's next key has changed meanwhile."""
        return attrs.evolve(self, key=next_key, next_key="") if next_key == self.next_key else self

    def without_next_key(self, next_key: str) -> CaAccountRecord:
        """Return the record without `next_key`; unchanged if the record has a different next key or none."""
        return attrs.evolve(self, next_key="") if next_key == self.next_key else self


def account_record_from_json(value: Mapping[str, Any]) -> CaAccountRecord:
    """Parse one stored account. Raises ValueError."""
    key = value.get("private_key")
    next_key = value.get("next_private_key") or ""
    if not isinstance(key, str) or not isinstance(next_key, str):
        raise ValueError("'private_key' is missing")
    for pem in filter(None, (key, next_key)):
        AccountKey.from_pem(pem)
    directory = value.get("directory") or ""
    kid = value.get("kid")
    return CaAccountRecord(
        key=key,
        next_key=next_key,
        registration=AccountRegistration.from_document(value.get("account")),
        origin=AccountOrigin(str(directory), None if kid is None else str(kid)),
        created_at=int(value.get("created_at") or 0),
        other_ca_periods=tuple((int(start), int(end)) for start, end in value.get("other_ca_periods") or ()),
    )


def account_records_from_json(value: Mapping[str, Any]) -> Sequence[CaAccountRecord]:
    """Parse the secret with all accounts of an issuer, the most recently changed first. Raises ValueError."""
    others = value.get("others") or []
    if not isinstance(others, list) or not all(isinstance(entry, Mapping) for entry in others):
        raise ValueError("'others' is not a list of accounts")
    return [account_record_from_json(entry) for entry in (value, *others)]


def account_record_to_json(record: CaAccountRecord) -> dict[str, Any]:
    """Return an account in its stored form."""
    value: dict[str, Any] = {"private_key": record.key}
    if record.next_key:
        value["next_private_key"] = record.next_key
    if record.registration is not None:
        value["account"] = record.registration.to_document()
    if record.origin.directory:
        value["directory"] = record.origin.directory
    if record.origin.kid is not None:
        value["kid"] = record.origin.kid
    if record.created_at:
        value["created_at"] = record.created_at
    if record.other_ca_periods:
        value["other_ca_periods"] = [list(period) for period in record.other_ca_periods]
    return value


def account_records_to_json(records: Sequence[CaAccountRecord]) -> dict[str, Any]:
    """Return the secret to store for an issuer's accounts."""
    first, *others = records
    value = {"owner": RECORD_OWNER, **account_record_to_json(first)}
    if others:
        value["others"] = [account_record_to_json(record) for record in others]
    return value


def find_account_index(records: Sequence[CaAccountRecord], origin: AccountOrigin) -> int | None:
    """Return the index of the record for this CA and these EAB credentials, or None if there is none yet."""
    for index, record in enumerate(records):
        has_other_binding = (
            bool(origin.kid) and record.registration is not None and record.origin.kid not in {None, origin.kid}
        )
        if record.origin.directory in {"", origin.directory} and not has_other_binding:
            return index
    return None


def select_account_for_origin(records: Sequence[CaAccountRecord], origin: AccountOrigin) -> CaAccountRecord | None:
    """Return the account to use for this CA and these EAB credentials, or None if a new key is needed.

    At a new CA, existing keys are reused: it may be the same CA under another name, which finds the account by its key
    (RFC 8555 section 7.3.1). But a binding is permanent, so a different `kid` needs a different key.
    """
    index = find_account_index(records, origin)
    if index is not None:
        return _drop_foreign_registration(origin.directory, records[index])
    bound_keys = {
        record.key
        for record in records
        if origin.kid
        and (record.origin.directory == origin.directory or record.origin.kid not in {None, "", origin.kid})
    }
    key = next((record.key for record in records if record.key not in bound_keys), None)
    return None if key is None else CaAccountRecord(key=key)


def get_ca_switch_time(records: Sequence[CaAccountRecord], directory: str) -> int:
    """Return when an issuer switched to this CA from another, in Unix milliseconds, or 0 if it did not.

    A CA that already knew the account counts as the previous CA under another name.
    """
    creation_times = [record.created_at for record in records if record.origin.directory == directory]
    return min(creation_times, default=0) if len(creation_times) < len(records) else 0


def _record_return_from_other_ca(
    record: CaAccountRecord, records: Sequence[CaAccountRecord], now: int
) -> CaAccountRecord:
    """Return the record with a new period if the issuer has used another CA since it last used this record's CA."""
    directory = record.origin.directory
    if not directory or records[0].origin.directory == directory:
        return record
    times = [(at, stored.origin.directory) for stored in records for at in stored.activation_times]
    last_used_at = max(at for at, used_directory in times if used_directory == directory)
    left_at = min((at for at, _ in times if at > last_used_at), default=None)
    if left_at is None:
        return record
    periods = (*record.other_ca_periods, (left_at, max(now, left_at)))
    return attrs.evolve(record, other_ca_periods=periods[-_MAX_OTHER_CA_PERIODS:])


def _drop_foreign_registration(directory: str, record: CaAccountRecord) -> CaAccountRecord:
    """Return the record without its registration if that may belong to another CA.

    Older records have no origin, so only the account URL identifies their CA.
    """
    registration = record.registration
    if (
        registration is None
        or record.origin.directory
        or urlsplit(registration.url).netloc == urlsplit(directory).netloc
    ):
        return record
    return attrs.evolve(record, registration=None)


def with_inferred_origin(record: CaAccountRecord, configured_origin: AccountOrigin) -> CaAccountRecord:
    """Return the record with its origin set, as far as its use with this configuration reveals the origin."""
    kid = record.origin.kid
    if kid is None or record.registration is None:
        kid = configured_origin.kid or None  # a `kid` may be removed from the configuration after its use
    return attrs.evolve(record, origin=AccountOrigin(configured_origin.directory, kid))


def choose_stored_or_local_account(
    stored: CaAccountRecord | None, local: CaAccountRecord | None
) -> CaAccountRecord | None:
    """Choose between the account in storage and the account in this node's folder.

    The stored account takes precedence, so that all nodes use the same. But if only the local account is registered, it
    is used: a CA with External Account Binding may not accept a second registration.
    """
    if stored is None or local is None:
        return stored or local
    return local if stored.registration is None and local.registration is not None else stored


_log = structlog.get_logger(__name__)

_MAX_WRITE_ATTEMPTS = 10  # each failure means that another node's write has succeeded


@attrs.frozen(eq=False, repr=False)
class AccountStorageLocation:
    """The storage and key that hold an issuer's accounts."""

    storage: Storage
    key: str


class CaAccountStore:
    """Loads and saves the ACME account that an issuer uses with its current configuration.

    All methods raise StorageUnavailable, StorageDenied, and ValueError or OSError for an unreadable account.
    """

    def __init__(
        self, location: AccountStorageLocation, files: LocalAccountFiles | None, origin: AccountOrigin, clock: Clock
    ) -> None:
        self.origin = origin
        self._clock = clock
        self._storage = location.storage
        self._key = location.key
        self._files = files
        self.new_ca_since = 0  # when this CA replaced another CA, in Unix milliseconds; 0: never
        self.other_ca_periods: tuple[tuple[int, int], ...] = ()  # of all accounts at this CA
        self._origin_missing = False  # storage does not record this account's origin yet

    async def load_or_create_account(self) -> CaAccountRecord:
        """Return the account from storage, otherwise from the folder, otherwise a new, unregistered account.

        The first node to store an account sets the account for all nodes.
        """
        local = None
        local_error = None
        imported = False
        try:
            local = self._files.load_account() if self._files else None
        except (OSError, ValueError) as error:
            local_error = error

        def select_or_create_record(records: Sequence[CaAccountRecord]) -> CaAccountRecord:
            nonlocal imported
            if not records and local_error is not None:
                raise local_error  # the operator wants to use this account, not a new one
            importable = []
            if local is not None and not any(stored.is_same_account(local) for stored in records):
                importable.append(local)
            local_candidate = select_account_for_origin(importable, self.origin)
            record = choose_stored_or_local_account(select_account_for_origin(records, self.origin), local_candidate)
            imported = record is not None and record is local_candidate
            if record is None:
                return CaAccountRecord(key=generate_account_key())
            return _record_return_from_other_ca(record, records, to_unix_milliseconds(self._clock.now()))

        record = await self._update_with_retries(select_or_create_record)
        if imported:
            _log.info("ACME account imported from its directory into storage", key=self._key)
        return record

    async def load_stored_account(self) -> CaAccountRecord | None:
        """Return the account in storage, if any, and update the local copy."""
        records, _ = await self._read_records_and_version()
        record = select_account_for_origin(records, self.origin)
        if record is not None:
            self._save_local_copy(record)
        return record

    async def list_other_accounts(self) -> Sequence[CaAccountRecord]:
        """Return the issuer's other accounts, including accounts at other CAs."""
        records, _ = await self._read_records_and_version()
        return [record for record in records if record != select_account_for_origin(records, self.origin)]

    async def update_account(self, transform: Callable[[CaAccountRecord | None], CaAccountRecord]) -> CaAccountRecord:
        """Store and return the result of `transform` for the current record, retrying after a write conflict."""
        return await self._update_with_retries(
            lambda records: transform(select_account_for_origin(records, self.origin))
        )

    async def store_origin_if_missing(self) -> None:
        """Record the account's origin in storage, if the account has none there."""
        if self._origin_missing:
            await self._update_with_retries(
                lambda records: (
                    select_account_for_origin(records, self.origin) or CaAccountRecord(key=generate_account_key())
                ),
                force_write=True,
            )

    async def find_account(self) -> CaAccountRecord | None:
        """Return the account from storage, otherwise from the folder, without changing anything."""
        records, _ = await self._read_records_and_version()
        if not records and self._files is not None:
            local = self._files.load_account()
            records = [] if local is None else [local]
        return select_account_for_origin(records, self.origin)

    async def delete_account(self) -> bool:
        """Delete the account from storage and from the folder. Return False if it was already deleted.

        If the issuer has other accounts, a new key replaces the deleted account, since they may share its key.
        """
        records, _ = await self._read_records_and_version()
        index = find_account_index(records, self.origin)
        if len(records) > 1 or (records and index is None):
            if index is not None and records[index].registration is None:
                return False
            await self._update_with_retries(lambda _: CaAccountRecord(key=generate_account_key()))
        else:
            await self._storage.purge(self._key)
        if self._files:
            self._files.delete_files()
        return True

    async def _update_with_retries(
        self, transform: Callable[[Sequence[CaAccountRecord]], CaAccountRecord], *, force_write: bool = False
    ) -> CaAccountRecord:
        for _ in range(_MAX_WRITE_ATTEMPTS):
            records, version = await self._read_records_and_version()
            record = transform(records)
            if force_write or record != select_account_for_origin(records, self.origin):
                index = find_account_index(records, self.origin)
                others = [other for position, other in enumerate(records) if position != index]
                updated_records = [with_inferred_origin(record, self.origin), *others]
                value = account_records_to_json(updated_records)
                try:
                    await self._storage.put(self._key, value, expected=version)
                except StaleVersion:
                    continue
                self._origin_missing = False
                self._update_ca_history(updated_records)
            self._save_local_copy(record)
            return record
        raise StorageUnavailable(f"can't save the ACME account '{self._key}': other nodes keep changing it; try again")

    async def _read_records_and_version(self) -> tuple[Sequence[CaAccountRecord], int]:
        secret = await self._storage.get(self._key)
        if secret.value is None:  # another node may have just stored the account
            secret = await self._storage.get_consistent(self._key)
        try:
            records = account_records_from_json(secret.value) if secret.value else []
        except ValueError as error:
            raise ValueError(f"'{self._key}' in storage is not a valid ACME account: {error}") from error
        self._update_ca_history(records)
        index = find_account_index(records, self.origin)
        self._origin_missing = (
            index is not None and with_inferred_origin(records[index], self.origin).origin != records[index].origin
        )
        return records, secret.version

    def _update_ca_history(self, records: Sequence[CaAccountRecord]) -> None:
        self.new_ca_since = get_ca_switch_time(records, self.origin.directory)
        own_records = (record for record in records if record.origin.directory == self.origin.directory)
        self.other_ca_periods = tuple(period for record in own_records for period in record.other_ca_periods)

    def _save_local_copy(self, record: CaAccountRecord) -> None:
        if self._files is None:
            return
        try:
            self._files.save_account(record)
        except (OSError, ValueError) as error:
            _log.warning(
                "can't copy the ACME account to its local directory; the account in storage is still used. Check the "
                "directory's permissions and free disk space",
                folder=str(self._files.folder),
                error=str(error),
            )


class LocalAccountFiles:
    """Reads and writes an account in the Go program's file format, for migration and rollback.

    The account in storage takes precedence. Several processes may share the folder, so files are replaced atomically.
    All methods may raise OSError; `load_account` and `save_account` also ValueError.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._key_path = folder / "private_key.pem"
        self._registration_path = folder / "account.json"

    def load_account(self) -> CaAccountRecord | None:
        """Return the account, or None if there is no key. Raises ValueError for a key that can't be used."""
        try:
            pem = read_text_file(self._key_path).replace("\r\n", "\n")
            AccountKey.from_pem(pem)
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise ValueError(
                f"{self._key_path} is not a usable private key ({error}): restore the file, or rename it to register "
                "a new ACME account"
            ) from error
        return CaAccountRecord(key=pem, registration=self._load_registration())

    def save_account(self, record: CaAccountRecord) -> None:
        """Make the files a copy of the account in storage. Files of another account are renamed, not overwritten."""
        existing = self.load_account()
        if existing is not None and (existing.key, existing.registration) == (record.key, record.registration):
            return
        if existing is not None and not existing.is_same_account(record):
            self._rename_files_as_backup(existing)
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_text_atomically(self._key_path, record.key)
        if record.registration is not None:
            text = json.dumps(record.registration.to_document(), indent="\t", ensure_ascii=False)
            write_text_atomically(self._registration_path, text)

    def delete_files(self) -> None:
        """Delete the key file and the registration file."""
        for file in (self._registration_path, self._key_path):
            file.unlink(missing_ok=True)

    def _load_registration(self) -> AccountRegistration | None:
        try:
            registration = AccountRegistration.from_document(parse_json_or_none(self._registration_path.read_bytes()))
        except FileNotFoundError:
            return None
        if registration is None:
            _log.warning(
                "account.json can't be read; looking up the ACME account at the CA by its key. No action is needed",
                folder=str(self.folder),
            )
        return registration

    def _rename_files_as_backup(self, record: CaAccountRecord) -> None:
        suffix = AccountKey.from_pem(record.key).thumbprint[:12]
        for file in (self._key_path, self._registration_path):
            if file.exists():
                file.rename(file.with_name(f"{file.stem}.{suffix}{file.suffix}"))
        _log.warning(
            "the ACME account in the local directory differs from the account in storage; using storage, and renamed "
            "the local files. No action is needed",
            folder=str(self.folder),
            renamed=f"*.{suffix}.*",
        )
