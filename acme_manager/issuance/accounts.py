"""Manages an issuer's ACME account at its CA (RFC 8555 section 7.3).

The account is loaded from storage, otherwise looked up by its key, otherwise registered.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import attrs
import msgspec
import structlog
import trio
from acme import messages

from acme_manager.config.model import IssuerConfig
from acme_manager.domain.encoding import object_in
from acme_manager.domain.rate_limits import known_ca
from acme_manager.domain.times import milliseconds
from acme_manager.errors import (
    IN_FILE,
    AccountRefused,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    Problem,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.issuance.account_store import AccountRecord, AccountStore, Registration, new_key
from acme_manager.issuance.client import AcmeClient
from acme_manager.issuance.documents import CaBroken, read_identities
from acme_manager.issuance.jws import Account, AccountKey, bind_external_account
from acme_manager.issuance.transport import CaResponse
from acme_manager.util.concurrency import Turn

_log = structlog.get_logger(__name__)

_UNKNOWN = "accountDoesNotExist"
_UNBOUND = "externalAccountRequired"
_MAY_BE_THE_ACCOUNT = frozenset({_UNKNOWN, "unauthorized", "malformed", "badPublicKey"})
_NOT_ACCEPTED = frozenset({_UNKNOWN, "unauthorized"})
_WANTS_MORE = frozenset({_UNBOUND, "malformed", "userActionRequired"})  # the CA requires a full registration
_CREATED = 201
_ANOTHER = (
    f"to register a new account, set 'unregister: true' for the issuer {IN_FILE}, wait for 'account deactivated' in "
    "the server log, then remove the setting"
)
_CONTACT_PATIENCE = 10.0  # orders also work without the update
_LOOK_UP_PATIENCE = 5.0  # for checking whether the account caused an error


class Accounts:
    """Registers, verifies, recovers and deactivates an issuer's ACME account, and rotates its key.

    Methods raise the errors of AcmeClient, StorageUnavailable or StorageDenied if the account has to be read or
    written, and IssuanceFailed if the stored account is unreadable.
    """

    def __init__(self, client: AcmeClient, config: IssuerConfig, store: AccountStore) -> None:
        self._client = client
        self._config = config
        self.store = store
        self._account: Account | None = None
        self._shown = True  # the CA answers POST-as-GET requests for account URLs
        self._lock = trio.Lock()

    async def get(self) -> Account:
        """Return the account, loading or registering it at the first call.

        Concurrent callers wait for the first call. Later calls work without storage.
        """
        async with Turn(self._lock):
            if self._account is None:
                with self._naming_the_account():
                    self._account = await self._settled(await self.store.load())
            with suppress(StorageUnavailable, StorageDenied, ValueError):
                await self.store.mark()
            return self._account

    async def read(self) -> None:
        """Check that the stored account, if any, is readable. Sends no request to the CA."""
        with self._naming_the_account():
            await self.store.find()

    async def earlier(self) -> Sequence[tuple[str, Account]]:
        """Return (directory URL, account) for each account used with other EAB credentials or at another CA."""
        with self._naming_the_account():
            previous_accounts = []
            for record in await self.store.others():
                account = _account_of(record)
                if account:
                    previous_accounts.append((record.origin.directory, account))
            return previous_accounts

    async def verify(self, account: Account) -> None:
        """Raise AccountRefused unless the CA reports the account as valid.

        An account may have been deactivated or revoked, which is permanent (section 7.1.6).
        """
        try:
            status = (await self._describe(account)).get("status") or "valid"
        except IssuanceFailed as error:
            raise AccountRefused(f"{error}; {_ANOTHER}", error.problem) from error
        if status != "valid":
            message = f"the CA reports that the ACME account {account.url} is {status}"
            raise AccountRefused(f"issuer '{self._config.name}': {message}; {_ANOTHER}")

    async def _describe(self, account: Account) -> Mapping[str, Any]:
        """Return the CA's account object, or an empty mapping if the CA provides none (orders may still work).

        Several CAs don't serve accounts at their URLs (section 7.1.2), but support a lookup by key. Raises
        IssuanceFailed if the CA rejects the account.
        """
        if self._shown:
            try:
                return _body(await self._client.post("read account", account.url, None, account))
            except (IssuanceFailed, IssuerUnavailable) as error:
                if _code(error) in _NOT_ACCEPTED:
                    raise
        try:
            response = await self._find(account.key)
        except IssuanceFailed as error:
            if _code(error) in _NOT_ACCEPTED:
                raise
            return {}
        if response is None:
            message = f"issuer '{self._config.name}': the CA does not know the ACME account {account.url}"
            raise IssuanceFailed(message, Problem(f"urn:ietf:params:acme:error:{_UNKNOWN}"))
        self._shown = False
        return _body(response)

    async def recover(self, lost: Account, refusal: IssuanceFailed | CaBroken) -> Account | None:
        """Return the account to retry with after the CA rejected a request, or None if the account isn't the cause.

        Another process may have rotated the key. Or the CA may have lost the account, which is then registered again.
        """
        code = _code(refusal)
        is_ambiguous = isinstance(refusal, AccountRefused | CaBroken)
        if code not in _MAY_BE_THE_ACCOUNT and not is_ambiguous:
            return None
        unknown_to_ca = code == _UNKNOWN or (is_ambiguous and await self._is_lost(lost))
        async with self._lock:
            # Compare by identity: an account that was registered again may have the same URL.
            if self._account is not None and self._account is not lost:
                return self._account
            with self._naming_the_account():
                replacement = await self._replacement(lost, unknown=unknown_to_ca)
            self._account = replacement or self._account
            return replacement

    async def unregister(self) -> bool:
        """Deactivate the account (section 7.3.6), and delete it from storage and disk.

        Return False if there was no account.
        """
        async with self._lock:
            self._account = None
            with self._naming_the_account():
                record = await self.store.find()
                if record is None:
                    return False
                for pem in filter(None, (record.key, record.next_key)):
                    await self._deactivate(AccountKey.of_pem(pem))
                if not await self.store.forget():
                    return False
        _log.info("account deactivated", issuer=self._config.name)
        return True

    async def roll_over(self) -> None:
        """Replace the account key with a new key (key rollover, section 7.3.5).

        The new key is stored before it is sent to the CA, and replaces the old key afterwards. If the process dies in
        between, both keys are stored, and the next process to use the account asks the CA which key is valid.
        """
        account = await self.get()
        async with self._lock:
            with self._naming_the_account():
                url = await self._client.url_of("keyChange")
                next_key = (await self.store.change(_with_next_key)).next_key
                key = AccountKey.of_pem(next_key)
                request = {"account": account.url, "oldKey": account.key.jwk}
                inner_jws = json.loads(key.sign(url, msgspec.json.encode(request)))
                try:
                    await self._client.post("key change", url, inner_jws, account)
                except IssuerRateLimited:
                    raise  # the CA may accept the new key later
                except IssuanceFailed:
                    # If this call is cancelled, the next key stays in storage, as if the process had died.
                    await self._give_up(next_key)  # noqa: ASYNC120
                    raise
                await self._adopt(next_key)
                self._account = Account(key, account.url)
        _log.info("ACME account key rotated", issuer=self._config.name, account=account.url)

    @contextmanager
    def _naming_the_account(self) -> Iterator[None]:
        """Convert errors in the block to AccountRefused, with advice if possible. Rate limit errors pass unchanged."""
        try:
            yield
        except (OSError, ValueError) as error:
            raise AccountRefused(
                f"issuer '{self._config.name}': can't load or save the ACME account: {error}"
            ) from error
        except IssuerRateLimited:
            raise
        except IssuanceFailed as error:
            advice = _advice(self._config, error.problem)
            raise AccountRefused(f"{error}; {advice}" if advice else str(error), error.problem) from error

    async def _is_lost(self, account: Account) -> bool:
        """Return True if a lookup by key shows that the CA does not know the account.

        Other requests may fail with the same error for an unknown and for a disabled account.
        """
        with trio.move_on_after(_LOOK_UP_PATIENCE), suppress(IssuanceFailed, IssuerUnavailable):
            return await self._find(account.key) is None
        return False

    async def _replacement(self, lost: Account, *, unknown: bool) -> Account | None:
        """Return a newer account from storage, or register again if the CA lost the account; otherwise None."""
        try:
            record = await (self.store.load() if unknown else self.store.stored())
        except (StorageUnavailable, StorageDenied):
            if unknown:
                raise
            return None  # most errors from the CA are unrelated to the account
        if record is None:
            return None
        stored_account = _account_of(record)
        if stored_account is not None and stored_account != lost:
            return stored_account
        if unknown:
            _log.warning(
                "the CA no longer knows the ACME account; registering it again. No action is needed",
                issuer=self._config.name,
                account=lost.url,
            )
            return await self._settled(attrs.evolve(record, registration=None))
        account = await self._settled(record) if record.next_key else lost
        return None if account == lost else account

    async def _settled(self, record: AccountRecord) -> Account:
        """Return the record's account, after completing any interrupted key rollover or registration."""
        if record.next_key and await self._knows(AccountKey.of_pem(record.next_key)):
            # If the CA doesn't know the next key, the key stays stored: another process may be about to send it.
            record = await self._adopt(record.next_key)
        account = _account_of(record)
        if account is None:
            return await self._find_or_register(AccountKey.of_pem(record.key))
        if record.registration is not None and record.registration.email != self._config.contact:
            return await self._update_contact(account) or account
        return account

    async def _knows(self, key: AccountKey) -> bool:
        try:
            return await self._find(key) is not None
        except IssuanceFailed:
            return False  # if the current key is invalid too, the CA rejects it, and `recover_account` checks again

    async def _adopt(self, next_key: str) -> AccountRecord:
        return await self.store.change(lambda record: _existing(record).adopted(next_key))

    async def _give_up(self, next_key: str) -> None:
        """Delete a rejected next key, unless the CA accepted it in an earlier attempt or does not respond."""
        with suppress(IssuanceFailed, IssuerUnavailable, StorageUnavailable, StorageDenied):
            if await self._find(AccountKey.of_pem(next_key)) is None:
                await self.store.change(lambda record: _existing(record).without(next_key))

    async def _deactivate(self, key: AccountKey) -> None:
        try:
            response = await self._find(key)
            if response is not None:
                url = self._location(response)
                await self._client.post("deactivate account", url, {"status": "deactivated"}, Account(key, url))
        except IssuanceFailed as error:
            # CAs answer `unauthorized` for an account that is already deactivated; with some, the lookup still works.
            if _code(error) != "unauthorized":
                raise

    async def _find(self, key: AccountKey, binding: Any = None, *, alone: bool = False) -> CaResponse | None:
        """Return the CA's response with the account of a key, or None if there is no such account (section 7.3.1).

        Some CAs require a contact for a lookup, as for a registration; step-ca rejects every unnecessary field. The
        external account binding is sent only to CAs that ask for it, because others accept each binding only once.
        """
        contact = {} if alone else self._contact_if_any()
        registration = messages.NewRegistration(only_return_existing=True, external_account_binding=binding, **contact)
        try:
            return await self._post_new_account("find account", registration, key)
        except IssuanceFailed as error:
            code = _code(error)
            if code == _UNKNOWN:
                return None
            retry_with_binding = code == _UNBOUND and binding is None and self._config.eab
            alone = code == "malformed" and bool(contact)
            if not (retry_with_binding or alone):
                raise
        if retry_with_binding:
            binding = await self._binding(key)
        return await self._find(key, binding, alone=alone)

    async def _find_or_register(self, key: AccountKey) -> Account:
        response = None
        try:
            response = await self._find(key)
        except IssuanceFailed as error:
            if _code(error) not in _WANTS_MORE or not self._config.contacts:
                raise
        if response is None:
            try:
                return await self._register(key)
            except IssuanceFailed as error:
                registration_error = error
            # Another node may have registered first, with a binding that the CA accepts only once.
            response = await self._find(key) if self._config.eab else None
            if response is None:
                raise registration_error
        account = Account(key, self._location(response))
        updated = await self._update_contact(account) if self._config.contact else None
        return updated or await self._save(account, response)

    async def _register(self, key: AccountKey) -> Account:
        # For a known key, the CA returns the existing account, so a race with another node is harmless.
        identities = read_identities((await self._client.directory())["meta"].caa_identities)
        if not self._config.contacts and known_ca(identities).needs_contact:
            # Checked in advance, because a rejected registration would use up the EAB credentials.
            raise IssuanceFailed(
                f"issuer '{self._config.name}': this CA requires a contact email address for the account; set the "
                "issuer's 'contact' in config.yml"
            )
        registration = messages.NewRegistration(
            terms_of_service_agreed=True, external_account_binding=await self._binding(key), **self._contact_if_any()
        )
        response = await self._post_new_account("register account", registration, key)
        account = Account(key, self._location(response))
        _log.info("account registered", issuer=self._config.name, account=account.url)
        return await self._save(account, response)

    async def _update_contact(self, account: Account) -> Account | None:
        """Send the configured contact to the CA. Return None if the update fails, which does not affect orders."""
        update = messages.UpdateRegistration(contact=self._contact())
        try:
            with trio.fail_after(_CONTACT_PATIENCE):
                response = await self._client.post("update account", account.url, update.to_json(), account)
        except (IssuanceFailed, IssuerUnavailable, trio.TooSlowError) as error:
            reason = str(error) or f"no answer within {_CONTACT_PATIENCE:g} s"
            _log.error(
                "can't update the ACME account's contact at the CA; orders still work, but check the issuer's "
                "'contact' setting",
                issuer=self._config.name,
                account=account.url,
                error=reason,
            )
            return None
        return await self._save(account, response)

    async def _post_new_account(self, doing: str, wanted: messages.NewRegistration, key: AccountKey) -> CaResponse:
        return await self._client.post(doing, await self._client.url_of("newAccount"), wanted.to_json(), Account(key))

    async def _binding(self, key: AccountKey) -> Any:
        config = self._config
        directory = await self._client.directory()
        if config.eab:
            return bind_external_account(key, await self._client.url_of("newAccount"), config.kid, config.hmac)
        if directory["meta"].external_account_required:
            raise IssuanceFailed(
                f"issuer '{config.name}': the CA requires External Account Binding (EAB)",
                Problem(f"urn:ietf:params:acme:error:{_UNBOUND}"),
            )
        return None

    def _contact(self) -> tuple[str, ...]:
        return tuple(f"mailto:{address}" for address in self._config.contacts)

    def _contact_if_any(self) -> Mapping[str, Any]:
        return {"contact": self._contact()} if self._config.contacts else {}

    def _location(self, answer: CaResponse) -> str:
        if not answer.location:
            raise IssuerUnavailable(
                f"issuer '{self._config.name}': the CA did not return the account's URL (Location header); if "
                "this persists, contact the CA's operator"
            )
        return answer.location

    async def _save(self, account: Account, answer: CaResponse) -> Account:
        """Store the registration, and return the account to use: another node may have stored a different one."""
        registration = Registration(self._config.contact, account.url, _body(answer))

        def with_registration(record: AccountRecord | None) -> AccountRecord:
            current = _existing(record)
            if not current.holds(account.key):
                return current
            if answer.status == _CREATED:  # for an existing account, only the configuration shows the binding
                current = attrs.evolve(current, origin=self.store.origin, created_at=milliseconds(answer.at))
            return attrs.evolve(current, registration=registration)

        return _account_of(await self.store.change(with_registration)) or account


def _code(error: IssuanceFailed | IssuerUnavailable) -> str:
    problem = error.problem if isinstance(error, IssuanceFailed) else None
    return problem.code if problem else ""


def _body(answer: CaResponse) -> Mapping[str, Any]:
    """Return the account object in a response, or an empty mapping: some CAs send only the account URL."""
    return object_in(answer.body) or {}


def _advice(config: IssuerConfig, problem: Problem | None) -> str:
    """Return advice on which issuer setting to change after an account error, or "" if there is none."""
    code = problem.code if problem else ""
    detail = problem.detail.lower() if problem else ""
    if code == _UNBOUND and not config.eab:
        return "get EAB credentials from the CA, and set the issuer's 'eab', 'kid' and 'hmac' in config.yml"
    if not config.contacts and (code == _UNBOUND or "contact" in detail or "email" in detail):
        return "set the issuer's 'contact' in config.yml"  # without a contact, ZeroSSL reports an EAB error
    if config.eab and code in {_UNBOUND, "unauthorized"}:
        return (
            "get new EAB credentials ('kid' and 'hmac') from the CA: most CAs accept them only once, and some only "
            "for a few days"
        )
    return ""


def _account_of(record: AccountRecord) -> Account | None:
    registration = record.registration
    return None if registration is None else Account(AccountKey.of_pem(record.key), registration.url)


def _existing(record: AccountRecord | None) -> AccountRecord:
    if record is None:
        raise ValueError("the account was removed from storage during the operation; try again")
    return record


def _with_next_key(record: AccountRecord | None) -> AccountRecord:
    current = _existing(record)
    return current if current.next_key else attrs.evolve(current, next_key=new_key())
