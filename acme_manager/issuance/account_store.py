"""The record of an account, and its places: storage, for all nodes, and a copy in the Go program's files."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
import msgspec
import structlog

from acme_manager.domain import formats
from acme_manager.domain.encoding import from_json
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.keys import KeyType, key_to_pem, make_key
from acme_manager.errors import StaleVersion, StorageUnavailable
from acme_manager.issuance.jws import AccountKey
from acme_manager.ports.storage import Storage
from acme_manager.util.files import read_text, replace_text

_KEPT = ("status", "contact", "termsOfServiceAgreed", "orders")


def new_key() -> str:
    """Return a new account key (EC P-256) as PEM."""
    return key_to_pem(make_key(KeyType.EC256))


@attrs.frozen
class Registration:
    """What the CA has registered: the contact that we sent, the account's URL, and the account as the CA describes it.

    The configured contact is compared with the one that we sent, not with the CA's response: many CAs don't return
    contacts.
    """

    email: str
    url: str
    body: Mapping[str, Any] = attrs.field(factory=dict, eq=False, repr=False)

    @classmethod
    def from_document(cls, document: Any) -> Registration | None:
        """Read the Go program's `account.json`. Return None if it is invalid: the CA can be asked instead."""
        try:
            email, url, body = (
                document.get("email") or "",
                document["registration"]["uri"],
                document["registration"].get("body") or {},
            )
        except (KeyError, TypeError, AttributeError):
            return None
        sound = isinstance(email, str) and isinstance(url, str) and url and isinstance(body, Mapping)
        return cls(email, url, body) if sound else None

    def to_document(self) -> dict[str, Any]:
        """Return it in the format of the Go program's `account.json`."""
        kept = {name: self.body[name] for name in _KEPT if self.body.get(name)}
        return {"email": self.email, "registration": {"body": kept, "uri": self.url}}


class AccountOrigin(msgspec.Struct, frozen=True):
    """What an account is for: the CA with this directory, and the binding with this `kid`.

    Empty and None: not known. An empty `kid`: the account has no binding.
    """

    directory: str = ""
    kid: str | None = None


@attrs.frozen(kw_only=True)
class AccountRecord:
    """An account: its key as the original PEM (PKCS#1, PKCS#8 or SEC1), and its registration, if any.

    `next_key` is the key of a rollover in progress: it is going to replace `key`, or already has at the CA.
    """

    key: str = attrs.field(repr=False)
    next_key: str = attrs.field(default="", repr=False)
    registration: Registration | None = None
    origin: AccountOrigin = attrs.field(default=AccountOrigin(), eq=False)
    created_at: int = attrs.field(default=0, eq=False)  # when the CA registered it, in Unix milliseconds; 0: not known

    def holds(self, key: AccountKey) -> bool:
        """Return whether this is the account's key. Raises ValueError."""
        return AccountKey.of_pem(self.key) == key

    def same_account(self, other: AccountRecord) -> bool:
        """Return whether both are the same account, even if one has the key from before a rollover."""
        ours, theirs = self.registration, other.registration
        return (ours is not None and theirs is not None and ours.url == theirs.url) or self.key == other.key

    def adopted(self, next_key: str) -> AccountRecord:
        """Return the record with `next_key` as its key; unchanged if that is no longer its next key."""
        return attrs.evolve(self, key=next_key, next_key="") if next_key == self.next_key else self

    def without(self, next_key: str) -> AccountRecord:
        """Return the record without that next key; unchanged if it has another or none."""
        return attrs.evolve(self, next_key="") if next_key == self.next_key else self


def record_from_json(value: Mapping[str, Any]) -> AccountRecord:
    """Read an account. Raises ValueError."""
    key, next_key = value.get("private_key"), value.get("next_private_key") or ""
    if not isinstance(key, str) or not isinstance(next_key, str):
        raise ValueError("'private_key' is missing")
    for pem in filter(None, (key, next_key)):
        AccountKey.of_pem(pem)
    directory, kid = value.get("directory") or "", value.get("kid")
    return AccountRecord(
        key=key,
        next_key=next_key,
        registration=Registration.from_document(value.get("account")),
        origin=AccountOrigin(str(directory), None if kid is None else str(kid)),
        created_at=int(value.get("created_at") or 0),
    )


def records_from_json(value: Mapping[str, Any]) -> Sequence[AccountRecord]:
    """Read a secret: all accounts of an issuer, that of the last change first. Raises ValueError."""
    others = value.get("others") or []
    if not isinstance(others, list) or not all(isinstance(one, Mapping) for one in others):
        raise ValueError("'others' is not a list of accounts")
    return [record_from_json(one) for one in (value, *others)]


def record_to_json(record: AccountRecord, *, origin: bool = False) -> dict[str, Any]:
    """Return an account as it is stored, with what it is for if `origin` is set."""
    value: dict[str, Any] = {"private_key": record.key}
    if record.next_key:
        value["next_private_key"] = record.next_key
    if record.registration is not None:
        value["account"] = record.registration.to_document()
    if origin and record.origin.directory:
        value["directory"] = record.origin.directory
    if origin and record.origin.kid is not None:
        value["kid"] = record.origin.kid
    if origin and record.created_at:
        value["created_at"] = record.created_at
    return value


def records_to_json(records: Sequence[AccountRecord], *, origins: bool) -> dict[str, Any]:
    """Return the secret to store. Without `origins`, it is one that older nodes keep whole: the first account."""
    first, *others = records
    value = {"owner": RECORD_OWNER, **record_to_json(first, origin=origins)}
    if origins and others:
        value["others"] = [record_to_json(one, origin=True) for one in others]
    return value


def index_of(records: Sequence[AccountRecord], wanted: AccountOrigin) -> int | None:
    """Return which record is that of an issuer with this configuration, or None if it has none of its own yet."""
    for number, one in enumerate(records):
        bound = bool(wanted.kid) and one.registration is not None and one.origin.kid not in {None, wanted.kid}
        if one.origin.directory in {"", wanted.directory} and not bound:
            return number
    return None


def chosen(records: Sequence[AccountRecord], wanted: AccountOrigin) -> AccountRecord | None:
    """Return the account that an issuer with this configuration uses, or None if it needs another key.

    At a CA that is new to us, the keys from before are good too: it may be the same CA under another name, which finds
    the account by its key (RFC 8555 section 7.3.1). But an account is bound for good: another `kid` needs another key.
    """
    index = index_of(records, wanted)
    if index is not None:
        return _used_at(wanted.directory, records[index])
    bound = {
        one.key
        for one in records
        if wanted.kid and (one.origin.directory == wanted.directory or one.origin.kid not in {None, "", wanted.kid})
    }
    key = next((one.key for one in records if one.key not in bound), None)
    return None if key is None else AccountRecord(key=key)


def new_ca_since(records: Sequence[AccountRecord], directory: str) -> int:
    """Return when an issuer began to use a CA instead of another, in Unix milliseconds; 0 if it did not.

    A CA that already knew our account is the same as before, under another name.
    """
    here = [one.created_at for one in records if one.origin.directory == directory]
    return min(here, default=0) if len(here) < len(records) else 0


def _used_at(directory: str, record: AccountRecord) -> AccountRecord:
    """Return the record, without a registration that may be another CA's: of older records, only its URL tells."""
    found = record.registration
    if found is None or record.origin.directory or urlsplit(found.url).netloc == urlsplit(directory).netloc:
        return record
    return attrs.evolve(record, registration=None)


def marked(record: AccountRecord, wanted: AccountOrigin) -> AccountRecord:
    """Return the record with what it is for, as far as that is known from its use with this configuration."""
    kid = record.origin.kid
    if kid is None or record.registration is None:
        kid = wanted.kid or None  # the `kid` of a binding may be taken out of the configuration once it is used
    return attrs.evolve(record, origin=AccountOrigin(wanted.directory, kid))


def which_counts(stored: AccountRecord | None, local: AccountRecord | None) -> AccountRecord | None:
    """Choose between the account in storage and the one in this node's folder.

    Storage's takes precedence, so that all nodes use the same. But if only the folder's is registered, use that: a CA
    with external account binding may not accept a second registration.
    """
    if stored is None or local is None:
        return stored or local
    return local if stored.registration is None and local.registration is not None else stored


_log = structlog.get_logger(__name__)

_TRIES = 10  # each failure means that another node's change has succeeded


@attrs.frozen(eq=False, repr=False)
class AccountPlace:
    """Where storage has an issuer's accounts. `format` returns the version of records to write."""

    storage: Storage
    key: str
    format: Callable[[], int] = lambda: formats.FIRST


class AccountStore:
    """The account that an issuer uses with its present configuration.

    All methods raise StorageUnavailable, StorageDenied, and ValueError or OSError for an account that can't be read.
    """

    def __init__(self, place: AccountPlace, files: AccountFiles | None, origin: AccountOrigin) -> None:
        self.origin = origin
        self._storage, self._key, self._format, self._files = place.storage, place.key, place.format, files
        self._says_origins = False  # what storage has; it stays that way, whoever writes it
        self.new_ca_since = 0  # when this CA took the place of another, in Unix milliseconds; 0: it did not
        self._unmarked = False  # it does not say yet what this account is for

    async def load(self) -> AccountRecord:
        """Return the account from storage, otherwise from the folder, otherwise a new one without a registration.

        The first node to store an account sets it for all nodes.
        """
        local, trouble, copied = None, None, False
        try:
            local = self._files.load() if self._files else None
        except (OSError, ValueError) as error:
            trouble = error

        def first(records: Sequence[AccountRecord]) -> AccountRecord:
            nonlocal copied
            if not records and trouble is not None:
                raise trouble  # the operator wants to use this account, not a new one
            brought = [] if local is None or any(one.same_account(local) for one in records) else [local]
            own = chosen(brought, self.origin)
            record = which_counts(chosen(records, self.origin), own)
            copied = record is not None and record is own
            return record or AccountRecord(key=new_key())

        record = await self._change(first)
        if copied:
            _log.info("ACME account imported from its directory into storage", key=self._key)
        return record

    async def stored(self) -> AccountRecord | None:
        """Return the account in storage, if any."""
        records, _ = await self._read()
        record = chosen(records, self.origin)
        if record is not None:
            self._copy(record)
        return record

    async def others(self) -> Sequence[AccountRecord]:
        """Return the issuer's other accounts, also those at other CAs."""
        records, _ = await self._read()
        return [one for one in records if one != chosen(records, self.origin)]

    async def change(self, to: Callable[[AccountRecord | None], AccountRecord]) -> AccountRecord:
        """Store what `to` returns for the current record, retrying if another node was faster. Return the result."""
        return await self._change(lambda records: to(chosen(records, self.origin)))

    async def mark(self) -> None:
        """Let storage say what the account is for, once all nodes can read that."""
        if self._unmarked and self._format() >= formats.ORIGINS:
            await self._change(lambda records: chosen(records, self.origin) or AccountRecord(key=new_key()), mark=True)

    async def find(self) -> AccountRecord | None:
        """Return the account from storage, otherwise from the folder, without changing anything."""
        records, _ = await self._read()
        if not records and self._files is not None:
            local = self._files.load()
            records = [] if local is None else [local]
        return chosen(records, self.origin)

    async def forget(self) -> bool:
        """Delete the account from storage, and from the folder. Return False if that had been done before.

        If the issuer has others, a new key takes its place, since theirs may be the same.
        """
        records, _ = await self._read()
        index = index_of(records, self.origin)
        if len(records) > 1 or (records and index is None):
            if index is not None and records[index].registration is None:
                return False
            await self._change(lambda _: AccountRecord(key=new_key()))
        else:
            await self._storage.purge(self._key)
        if self._files:
            self._files.forget()
        return True

    async def _change(
        self, to: Callable[[Sequence[AccountRecord]], AccountRecord], *, mark: bool = False
    ) -> AccountRecord:
        for _ in range(_TRIES):
            before, version = await self._read()
            record = to(before)
            if mark or record != chosen(before, self.origin):
                index = index_of(before, self.origin)
                others = [one for number, one in enumerate(before) if number != index]
                origins = self._says_origins or self._format() >= formats.ORIGINS
                after = [marked(record, self.origin), *others]
                value = records_to_json(after, origins=origins)
                try:
                    await self._storage.put(self._key, value, expected=version)
                except StaleVersion:
                    continue
                self._unmarked, self.new_ca_since = not origins, new_ca_since(after, self.origin.directory)
            self._copy(record)
            return record
        raise StorageUnavailable(f"can't save the ACME account '{self._key}': other nodes keep changing it; try again")

    async def _read(self) -> tuple[Sequence[AccountRecord], int]:
        found = await self._storage.get(self._key)
        if found.value is None:  # or another node has just stored it
            found = await self._storage.get_current(self._key)
        try:
            records = records_from_json(found.value) if found.value else []
        except ValueError as error:
            raise ValueError(f"'{self._key}' in storage is not a valid ACME account: {error}") from error
        self._says_origins = any(one.origin.directory for one in records)
        self.new_ca_since = new_ca_since(records, self.origin.directory)
        index = index_of(records, self.origin)
        self._unmarked = index is not None and marked(records[index], self.origin).origin != records[index].origin
        return records, found.version

    def _copy(self, record: AccountRecord) -> None:
        if self._files is None:
            return
        try:
            self._files.save(record)
        except (OSError, ValueError) as error:
            _log.warning(
                "can't copy the ACME account to its local directory; the account in storage is still used. Check the "
                "directory's permissions and free disk space",
                folder=str(self._files.folder),
                error=str(error),
            )


class AccountFiles:
    """The Go program's files, for migrating from there and back. The account in storage takes precedence.

    Several processes may share the folder, so no file is ever visible half-written. All methods may raise OSError;
    `load` and `save` also ValueError.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._key, self._registration = folder / "private_key.pem", folder / "account.json"

    def load(self) -> AccountRecord | None:
        """Return the account, or None if there is no key. Raises ValueError for a key that can't be used."""
        try:
            pem = read_text(self._key).replace("\r\n", "\n")
            AccountKey.of_pem(pem)
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise ValueError(
                f"{self._key} is not a usable private key ({error}): restore the file, or rename it to register a new "
                "ACME account"
            ) from error
        return AccountRecord(key=pem, registration=self._load_registration())

    def save(self, record: AccountRecord) -> None:
        """Make the files a copy of the account in storage. Files of another account are renamed, not overwritten."""
        there = self.load()
        if there is not None and (there.key, there.registration) == (record.key, record.registration):
            return
        if there is not None and not there.same_account(record):
            self._set_aside(there)
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_text(self._key, record.key)
        if record.registration is not None:
            text = json.dumps(record.registration.to_document(), indent="\t", ensure_ascii=False)
            replace_text(self._registration, text)

    def forget(self) -> None:
        """Delete both files."""
        for file in (self._registration, self._key):
            file.unlink(missing_ok=True)

    def _load_registration(self) -> Registration | None:
        try:
            found = Registration.from_document(from_json(self._registration.read_bytes()))
        except FileNotFoundError:
            return None
        if found is None:
            _log.warning(
                "account.json can't be read; looking up the ACME account at the CA by its key. No action is needed",
                folder=str(self.folder),
            )
        return found

    def _set_aside(self, other: AccountRecord) -> None:
        name = AccountKey.of_pem(other.key).thumbprint[:12]
        for file in (self._key, self._registration):
            if file.exists():
                file.rename(file.with_name(f"{file.stem}.{name}{file.suffix}"))
        _log.warning(
            "the ACME account in the local directory differs from the account in storage; using storage, and renamed "
            "the local files. No action is needed",
            folder=str(self.folder),
            renamed=f"*.{name}.*",
        )
