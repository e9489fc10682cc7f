"""Our account at a CA (RFC 8555 section 7.3): taken from storage, otherwise found by its key, otherwise registered."""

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
_WANTS_MORE = frozenset({_UNBOUND, "malformed", "userActionRequired"})  # than there is in a look-up
_CREATED = 201
_ANOTHER = (
    f"to register a new account, set 'unregister: true' for the issuer {IN_FILE}, wait for 'account deactivated' in "
    "the server log, then remove the setting"
)
_CONTACT_PATIENCE = 10.0  # seconds to change the contact, without which orders work too
_LOOK_UP_PATIENCE = 5.0  # seconds to ask whether a refusal is about the account


class Accounts:
    """Manages an issuer's account.

    Raises what AcmeClient raises, StorageUnavailable or StorageDenied if the account has to be read or written, and
    IssuanceFailed if it can't be read.
    """

    def __init__(self, client: AcmeClient, config: IssuerConfig, store: AccountStore) -> None:
        self._client, self._config, self.store = client, config, store
        self._account: Account | None = None
        self._shown = True  # the CA shows accounts under their URLs
        self._lock = trio.Lock()

    async def get(self) -> Account:
        """Return the account. The first call prepares it while others wait; later calls don't need storage."""
        async with Turn(self._lock):
            if self._account is None:
                with self._naming_the_account():
                    self._account = await self._settled(await self.store.load())
            with suppress(StorageUnavailable, StorageDenied, ValueError):
                await self.store.mark()
            return self._account

    async def read(self) -> None:
        """Check that the stored account can be read, if there is one, without asking the CA."""
        with self._naming_the_account():
            await self.store.find()

    async def earlier(self) -> Sequence[tuple[str, Account]]:
        """Return the accounts that we had with other bindings or at other CAs, each after its CA's directory."""
        with self._naming_the_account():
            return [(one.origin.directory, found) for one in await self.store.others() if (found := _account_of(one))]

    async def verify(self, account: Account) -> None:
        """Check the account at the CA: it may have been deactivated or revoked, for good (section 7.1.6)."""
        try:
            status = (await self._describe(account)).get("status") or "valid"
        except IssuanceFailed as error:
            raise AccountRefused(f"{error}; {_ANOTHER}", error.problem) from error
        if status != "valid":
            told = f"the CA reports that the ACME account {account.url} is {status}"
            raise AccountRefused(f"issuer '{self._config.name}': {told}; {_ANOTHER}")

    async def _describe(self, account: Account) -> Mapping[str, Any]:
        """Return the account as the CA describes it; empty if the CA doesn't, which says nothing about orders.

        Several CAs don't show accounts under their URLs (section 7.1.2), but find them by their keys. Raises
        IssuanceFailed if the CA does not accept the account.
        """
        if self._shown:
            try:
                return _body(await self._client.post("read account", account.url, None, account))
            except (IssuanceFailed, IssuerUnavailable) as error:
                if _code(error) in _NOT_ACCEPTED:
                    raise
        try:
            found = await self._find(account.key)
        except IssuanceFailed as error:
            if _code(error) in _NOT_ACCEPTED:
                raise
            return {}
        if found is None:
            told = f"issuer '{self._config.name}': the CA does not know the ACME account {account.url}"
            raise IssuanceFailed(told, Problem(f"urn:ietf:params:acme:error:{_UNKNOWN}"))
        self._shown = False
        return _body(found)

    async def recover(self, lost: Account, refusal: IssuanceFailed | CaBroken) -> Account | None:
        """Return the account to continue with after the CA refused `lost`, or None if the account isn't the cause.

        Another process may have changed the key. Or the CA may have lost the account, which is then registered again.
        """
        code, vague = _code(refusal), isinstance(refusal, AccountRefused | CaBroken)
        if code not in _MAY_BE_THE_ACCOUNT and not vague:
            return None
        unknown = code == _UNKNOWN or (vague and await self._is_lost(lost))
        async with self._lock:
            # By identity: an account that was registered again may have the same URL.
            if self._account is not None and self._account is not lost:
                return self._account
            with self._naming_the_account():
                found = await self._replacement(lost, unknown=unknown)
            self._account = found or self._account
            return found

    async def unregister(self) -> bool:
        """Deactivate the account (section 7.3.6), and delete it from storage and disk. False if there was none."""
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
        """Give the account a new key (section 7.3.5).

        The new key is stored before it is sent to the CA, and replaces the old one afterwards. If the process dies in
        between, both are stored, and the next one to use the account asks the CA which is valid.
        """
        account = await self.get()
        async with self._lock:
            with self._naming_the_account():
                url = await self._client.url_of("keyChange")
                next_key = (await self.store.change(_with_next_key)).next_key
                key = AccountKey.of_pem(next_key)
                request = {"account": account.url, "oldKey": account.key.jwk}
                inner = json.loads(key.sign(url, msgspec.json.encode(request)))
                try:
                    await self._client.post("key change", url, inner, account)
                except IssuerRateLimited:
                    raise  # it may be accepted later
                except IssuanceFailed:
                    await self._give_up(next_key)  # noqa: ASYNC120 if cancelled, it stays, as if the process had died
                    raise
                await self._adopt(next_key)
                self._account = Account(key, account.url)
        _log.info("ACME account key rotated", issuer=self._config.name, account=account.url)

    @contextmanager
    def _naming_the_account(self) -> Iterator[None]:
        """Raise what goes wrong with the account in the block as an error that says so."""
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
        """Ask the CA for an account by its key: other requests may be refused alike if it is unknown or disabled."""
        with trio.move_on_after(_LOOK_UP_PATIENCE), suppress(IssuanceFailed, IssuerUnavailable):
            return await self._find(account.key) is None
        return False

    async def _replacement(self, lost: Account, *, unknown: bool) -> Account | None:
        try:
            record = await (self.store.load() if unknown else self.store.stored())
        except (StorageUnavailable, StorageDenied):
            if unknown:
                raise
            return None  # most refusals have nothing to do with the account
        if record is None:
            return None
        kept = _account_of(record)
        if kept is not None and kept != lost:
            return kept
        if unknown:
            _log.warning(
                "the CA no longer knows the ACME account; registering it again. No action is needed",
                issuer=self._config.name,
                account=lost.url,
            )
            return await self._settled(attrs.evolve(record, registration=None))
        settled = await self._settled(record) if record.next_key else lost
        return None if settled == lost else settled

    async def _settled(self, record: AccountRecord) -> Account:
        """Return the record's account, after completing any rollover or registration that was interrupted."""
        if record.next_key and await self._knows(AccountKey.of_pem(record.next_key)):
            # If the CA doesn't know the next key, keep it: another process may be about to send it.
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
            return False  # if the other key isn't valid either, the CA refuses it, and `recover` asks again

    async def _adopt(self, next_key: str) -> AccountRecord:
        return await self.store.change(lambda record: _existing(record).adopted(next_key))

    async def _give_up(self, next_key: str) -> None:
        """Forget a key that the CA has refused, unless it has it from an earlier attempt, or does not answer."""
        with suppress(IssuanceFailed, IssuerUnavailable, StorageUnavailable, StorageDenied):
            if await self._find(AccountKey.of_pem(next_key)) is None:
                await self.store.change(lambda record: _existing(record).without(next_key))

    async def _deactivate(self, key: AccountKey) -> None:
        try:
            if (found := await self._find(key)) is not None:
                url = self._location(found)
                await self._client.post("deactivate account", url, {"status": "deactivated"}, Account(key, url))
        except IssuanceFailed as error:
            if _code(error) != "unauthorized":  # so CAs refuse one that was deactivated before; some still find it
                raise

    async def _find(self, key: AccountKey, binding: Any = None, *, alone: bool = False) -> CaResponse | None:
        """Return the CA's response about a key's account, or None if it knows of none (section 7.3.1).

        Some CAs want a contact for that, as if it were a registration; step-ca refuses everything that is not needed.
        The binding is sent only to those that ask for it: others accept each binding only once.
        """
        contact = {} if alone else self._contact_if_any()
        wanted = messages.NewRegistration(only_return_existing=True, external_account_binding=binding, **contact)
        try:
            return await self._post_new_account("find account", wanted, key)
        except IssuanceFailed as error:
            code = _code(error)
            if code == _UNKNOWN:
                return None
            unbound = code == _UNBOUND and binding is None and self._config.eab
            alone = code == "malformed" and bool(contact)
            if not (unbound or alone):
                raise
        return await self._find(key, await self._binding(key) if unbound else binding, alone=alone)

    async def _find_or_register(self, key: AccountKey) -> Account:
        found = None
        try:
            found = await self._find(key)
        except IssuanceFailed as error:
            if _code(error) not in _WANTS_MORE or not self._config.contacts:
                raise
        if found is None:
            try:
                return await self._register(key)
            except IssuanceFailed as error:
                refusal = error
            # Another node may have been faster, with a binding that the CA accepts only once.
            found = await self._find(key) if self._config.eab else None
            if found is None:
                raise refusal
        account = Account(key, self._location(found))
        updated = await self._update_contact(account) if self._config.contact else None
        return updated or await self._save(account, found)

    async def _register(self, key: AccountKey) -> Account:
        # For a key that it knows, the CA returns the existing account, so a race with another node does no harm.
        identities = read_identities((await self._client.directory())["meta"].caa_identities)
        if not self._config.contacts and known_ca(identities).needs_contact:
            # Known in advance, because the refusal would use up the binding.
            raise IssuanceFailed(
                f"issuer '{self._config.name}': this CA requires a contact email address for the account; set the "
                "issuer's 'contact' in config.yml"
            )
        wanted = messages.NewRegistration(
            terms_of_service_agreed=True, external_account_binding=await self._binding(key), **self._contact_if_any()
        )
        answer = await self._post_new_account("register account", wanted, key)
        account = Account(key, self._location(answer))
        _log.info("account registered", issuer=self._config.name, account=account.url)
        return await self._save(account, answer)

    async def _update_contact(self, account: Account) -> Account | None:
        """Tell the CA the configured contact. Return None if it does not accept that: orders work all the same."""
        wanted = messages.UpdateRegistration(contact=self._contact())
        try:
            with trio.fail_after(_CONTACT_PATIENCE):
                answer = await self._client.post("update account", account.url, wanted.to_json(), account)
        except (IssuanceFailed, IssuerUnavailable, trio.TooSlowError) as error:
            why = str(error) or f"no answer within {_CONTACT_PATIENCE:g} s"
            _log.error(
                "can't update the ACME account's contact at the CA; orders still work, but check the issuer's "
                "'contact' setting",
                issuer=self._config.name,
                account=account.url,
                error=why,
            )
            return None
        return await self._save(account, answer)

    async def _post_new_account(self, doing: str, wanted: messages.NewRegistration, key: AccountKey) -> CaResponse:
        return await self._client.post(doing, await self._client.url_of("newAccount"), wanted.to_json(), Account(key))

    async def _binding(self, key: AccountKey) -> Any:
        config, directory = self._config, await self._client.directory()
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
        """Store the registration. Return the account to use, which may be another one that was stored meanwhile."""
        registration = Registration(self._config.contact, account.url, _body(answer))

        def registered(record: AccountRecord | None) -> AccountRecord:
            kept = _existing(record)
            if not kept.holds(account.key):
                return kept
            if answer.status == _CREATED:  # else its binding is known only from the configuration
                kept = attrs.evolve(kept, origin=self.store.origin, created_at=milliseconds(answer.at))
            return attrs.evolve(kept, registration=registration)

        return _account_of(await self.store.change(registered)) or account


def _code(error: IssuanceFailed | IssuerUnavailable) -> str:
    problem = error.problem if isinstance(error, IssuanceFailed) else None
    return problem.code if problem else ""


def _body(answer: CaResponse) -> Mapping[str, Any]:
    """Return the account in a response; empty if there is none, since some CAs only send its URL."""
    return object_in(answer.body) or {}


def _advice(config: IssuerConfig, problem: Problem | None) -> str:
    """Return which of the issuer's settings to change after a refusal; empty if that is not known."""
    code, detail = (problem.code, problem.detail.lower()) if problem else ("", "")
    if code == _UNBOUND and not config.eab:
        return "get EAB credentials from the CA, and set the issuer's 'eab', 'kid' and 'hmac' in config.yml"
    if not config.contacts and (code == _UNBOUND or "contact" in detail or "email" in detail):
        return "set the issuer's 'contact' in config.yml"  # ZeroSSL complains about the binding if there is no contact
    if config.eab and code in {_UNBOUND, "unauthorized"}:
        return (
            "get new EAB credentials ('kid' and 'hmac') from the CA: most CAs accept them only once, and some only "
            "for a few days"
        )
    return ""


def _account_of(record: AccountRecord) -> Account | None:
    known = record.registration
    return None if known is None else Account(AccountKey.of_pem(record.key), known.url)


def _existing(record: AccountRecord | None) -> AccountRecord:
    if record is None:
        raise ValueError("the account was removed from storage during the operation; try again")
    return record


def _with_next_key(record: AccountRecord | None) -> AccountRecord:
    kept = _existing(record)
    return kept if kept.next_key else attrs.evolve(kept, next_key=new_key())
