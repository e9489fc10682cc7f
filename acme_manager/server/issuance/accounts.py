"""Manages an issuer's ACME account at its CA (RFC 8555 section 7.3).

The account is loaded from storage, otherwise looked up by its key, otherwise registered.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import attrs
import msgspec
import structlog
import trio
from acme import messages

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import (
    IN_CONFIG_FILE_HINT,
    AccountRefused,
    AcmeProblemDocument,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.common.util.concurrency import FastAcquire
from acme_manager.domain.limits.ca_rate_limits import get_ca_capabilities
from acme_manager.domain.text.encoding import parse_json_object_or_none
from acme_manager.domain.text.sentences import append_sentence
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.issuance.account_store import (
    AccountRegistration,
    CaAccountRecord,
    CaAccountStore,
    generate_account_key,
)
from acme_manager.server.issuance.client import AcmeClient
from acme_manager.server.issuance.documents import parse_caa_identities
from acme_manager.server.issuance.jws import AccountKey, CaAccount, build_external_account_binding
from acme_manager.server.issuance.responses import CaInternalError, NonAcmeResponse
from acme_manager.server.issuance.transport import CaResponse

_log = structlog.get_logger(__name__)

_ACCOUNT_DOES_NOT_EXIST = "accountDoesNotExist"
_EAB_REQUIRED = "externalAccountRequired"
_POSSIBLE_ACCOUNT_ERROR_CODES = frozenset({_ACCOUNT_DOES_NOT_EXIST, "unauthorized", "malformed", "badPublicKey"})
_ACCOUNT_REJECTED_CODES = frozenset({_ACCOUNT_DOES_NOT_EXIST, "unauthorized"})
# These codes mean that the CA requires a full registration.
_INCOMPLETE_LOOKUP_CODES = frozenset({_EAB_REQUIRED, "malformed", "userActionRequired"})
_KEY_USED_IN_OTHER_VAULT_DIRECTORY = "account part of different ACME directory path"
_HTTP_CREATED = 201
# The last alternative is all that Vault and OpenBao say about a revoked account.
_MENTIONS_CLOSED_ACCOUNT = re.compile(
    r"deactivated|revoked|not active|^the client lacks sufficient authorization$", re.IGNORECASE
)
_MENTIONS_BINDING = re.compile(r"external ?account|\b(?:eab|kid)\b", re.IGNORECASE)
_CONTACT_UPDATE_TIMEOUT_SECONDS = 10.0  # orders also work without the update
_LOOKUP_TIMEOUT_SECONDS = 5.0  # for checking whether the account caused an error


class CaAccountManager:
    """Registers, verifies, recovers and deactivates an issuer's ACME account, and rotates its key.

    Methods raise the errors of AcmeClient, StorageUnavailable or StorageDenied if the account has to be read or
    written, and IssuanceFailed if the stored account is unreadable.
    """

    def __init__(self, client: AcmeClient, config: IssuerConfig, store: CaAccountStore) -> None:
        self._client = client
        self._config = config
        self.store = store
        self._account: CaAccount | None = None
        self._account_url_readable = True  # the CA answers POST-as-GET requests for account URLs
        self._lock = trio.Lock()

    async def get_account(self) -> CaAccount:
        """Return the account, loading or registering it at the first call.

        Concurrent callers wait for the first call. Later calls work without storage.
        """
        async with FastAcquire(self._lock):
            if self._account is None:
                with self._translate_account_errors():
                    self._account = await self._ensure_registered(await self.store.load_or_create_account())
            with suppress(StorageUnavailable, StorageDenied, ValueError):
                await self.store.store_origin_if_missing()
            return self._account

    async def check_stored_account(self) -> None:
        """Check that the stored account, if any, is readable. Sends no request to the CA."""
        with self._translate_account_errors():
            await self.store.find_account()

    async def is_registered(self) -> bool:
        """Return True if storage has a readable, registered account. Sends no request to the CA."""
        with suppress(OSError, ValueError):
            record = await self.store.find_account()
            return record is not None and record.registration is not None
        return False

    async def list_previous_accounts(self) -> Sequence[tuple[str, CaAccount]]:
        """Return (directory URL, account) for each account used with other EAB credentials or at another CA."""
        with self._translate_account_errors():
            previous_accounts = []
            for record in await self.store.list_other_accounts():
                account = _account_from_record(record)
                if account:
                    previous_accounts.append((record.origin.directory, account))
            return previous_accounts

    async def verify_account_status(self, account: CaAccount) -> None:
        """Raise AccountRefused unless the CA reports the account as valid.

        An account may have been deactivated or revoked, which is permanent (section 7.1.6).
        """
        advice = _advise_on_new_account(self._config)
        try:
            status = (await self._fetch_account_details(account)).get("status") or "valid"
        except IssuanceFailed as error:
            message = append_sentence(error, advice) if _reports_closed_account(error.problem) else str(error)
            raise AccountRefused(message, error.problem) from error
        if status != "valid":
            message = f"the CA reports that the ACME account {account.url} is {status}"
            raise AccountRefused(f"issuer '{self._config.name}': {message}; {advice}")

    async def _fetch_account_details(self, account: CaAccount) -> Mapping[str, Any]:
        """Return the CA's account object, or an empty mapping if the CA provides none (orders may still work).

        Several CAs don't serve accounts at their URLs (section 7.1.2), but support a lookup by key. Raises
        IssuanceFailed if the CA rejects the account.
        """
        if self._account_url_readable:
            try:
                return _parse_account_object(await self._client.post_signed("read account", account.url, None, account))
            except (IssuanceFailed, IssuerUnavailable) as error:
                if _get_problem_code(error) in _ACCOUNT_REJECTED_CODES:
                    raise
        try:
            response = await self._look_up_account_by_key(account.key)
        except IssuanceFailed as error:
            if _get_problem_code(error) in _ACCOUNT_REJECTED_CODES:
                raise
            return {}
        if response is None:
            message = f"issuer '{self._config.name}': the CA does not know the ACME account {account.url}"
            raise IssuanceFailed(message, AcmeProblemDocument(f"urn:ietf:params:acme:error:{_ACCOUNT_DOES_NOT_EXIST}"))
        self._account_url_readable = False
        return _parse_account_object(response)

    async def recover_account(
        self, rejected_account: CaAccount, error: IssuanceFailed | CaInternalError
    ) -> CaAccount | None:
        """Return the account to retry with after the CA rejected a request, or None if the account isn't the cause.

        Another process may have rotated the key. Or the CA may have lost the account, which is then registered again.
        """
        code = _get_problem_code(error)
        is_ambiguous = isinstance(error, AccountRefused | CaInternalError)
        if code not in _POSSIBLE_ACCOUNT_ERROR_CODES and not is_ambiguous:
            return None
        unknown_to_ca = code == _ACCOUNT_DOES_NOT_EXIST or (
            is_ambiguous and await self._is_unknown_to_ca(rejected_account)
        )
        async with self._lock:
            # Compare by identity: an account that was registered again may have the same URL.
            if self._account is not None and self._account is not rejected_account:
                return self._account
            with self._translate_account_errors():
                replacement = await self._find_replacement_account(rejected_account, unknown_to_ca=unknown_to_ca)
            self._account = replacement or self._account
            return replacement

    async def deactivate_account(self) -> bool:
        """Deactivate the account (section 7.3.6), and delete it from storage and disk.

        Return False if there was no account.
        """
        async with self._lock:
            self._account = None
            with self._translate_account_errors():
                record = await self.store.find_account()
                if record is None:
                    return False
                for pem in filter(None, (record.key, record.next_key)):
                    await self._deactivate_account_by_key(AccountKey.from_pem(pem))
                if not await self.store.delete_account():
                    return False
        _log.info("account deactivated", issuer=self._config.name)
        return True

    async def rotate_account_key(self) -> None:
        """Replace the account key with a new key (key rollover, section 7.3.5).

        The new key is stored before it is sent to the CA, and replaces the old key afterwards. If the process dies in
        between, both keys are stored, and the next process to use the account asks the CA which key is valid.
        """
        account = await self.get_account()
        async with self._lock:
            with self._translate_account_errors():
                url = await self._client.require_resource_url("keyChange")
                next_key = (await self.store.update_account(_ensure_next_key)).next_key
                key = AccountKey.from_pem(next_key)
                request = {"account": account.url, "oldKey": account.key.jwk}
                inner_jws = json.loads(key.sign_jws(url, msgspec.json.encode(request)))
                try:
                    await self._client.post_signed("key change", url, inner_jws, account)
                except IssuerRateLimited:
                    raise  # the CA may accept the new key later
                except (IssuanceFailed, NonAcmeResponse) as error:
                    if isinstance(error, NonAcmeResponse) and not error.is_refusal:
                        raise  # the request may still reach the CA
                    # If this call is cancelled, the next key stays in storage, as if the process had died.
                    await self._discard_next_key(next_key)  # noqa: ASYNC120
                    raise
                await self._promote_next_key(next_key)
                self._account = CaAccount(key, account.url)
        _log.info("ACME account key rotated", issuer=self._config.name, account=account.url)

    @contextmanager
    def _translate_account_errors(self) -> Iterator[None]:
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
            advice = _suggest_config_fix(self._config, error.problem)
            raise AccountRefused(append_sentence(error, advice), error.problem) from error

    async def _is_unknown_to_ca(self, account: CaAccount) -> bool:
        """Return True if a lookup by key shows that the CA does not know the account.

        Other requests may fail with the same error for an unknown and for a disabled account.
        """
        with trio.move_on_after(_LOOKUP_TIMEOUT_SECONDS), suppress(IssuanceFailed, IssuerUnavailable):
            return await self._look_up_account_by_key(account.key) is None
        return False

    async def _find_replacement_account(self, rejected_account: CaAccount, *, unknown_to_ca: bool) -> CaAccount | None:
        """Return a newer account from storage, or register again if the CA lost the account; otherwise None."""
        try:
            record = await (self.store.load_or_create_account() if unknown_to_ca else self.store.load_stored_account())
        except (StorageUnavailable, StorageDenied):
            if unknown_to_ca:
                raise
            return None  # most errors from the CA are unrelated to the account
        if record is None:
            return None
        stored_account = _account_from_record(record)
        if stored_account is not None and stored_account != rejected_account:
            return stored_account
        if unknown_to_ca:
            _log.warning(
                "the CA no longer knows the ACME account; registering it again. No action is needed",
                issuer=self._config.name,
                account=rejected_account.url,
            )
            return await self._ensure_registered(attrs.evolve(record, registration=None))
        account = await self._ensure_registered(record) if record.next_key else rejected_account
        return None if account == rejected_account else account

    async def _ensure_registered(self, record: CaAccountRecord) -> CaAccount:
        """Return the record's account, after completing any interrupted key rollover or registration."""
        if record.next_key and await self._is_key_registered(AccountKey.from_pem(record.next_key)):
            # If the CA doesn't know the next key, the key stays stored: another process may be about to send it.
            record = await self._promote_next_key(record.next_key)
        account = _account_from_record(record)
        if account is None:
            return await self._register_with_usable_key(AccountKey.from_pem(record.key))
        if record.registration is not None and record.registration.email != self._config.contact:
            return await self._update_contact(account) or account
        return account

    async def _is_key_registered(self, key: AccountKey) -> bool:
        try:
            return await self._look_up_account_by_key(key) is not None
        except IssuanceFailed:
            return False  # if the current key is invalid too, the CA rejects it, and `recover_account` checks again

    async def _promote_next_key(self, next_key: str) -> CaAccountRecord:
        return await self.store.update_account(lambda record: _require_record(record).with_next_key_promoted(next_key))

    async def _discard_next_key(self, next_key: str) -> None:
        """Delete a rejected next key, unless the CA accepted it in an earlier attempt or does not respond."""
        with suppress(IssuanceFailed, IssuerUnavailable, StorageUnavailable, StorageDenied):
            if await self._look_up_account_by_key(AccountKey.from_pem(next_key)) is None:
                await self.store.update_account(lambda record: _require_record(record).without_next_key(next_key))

    async def _deactivate_account_by_key(self, key: AccountKey) -> None:
        try:
            response = await self._look_up_account_by_key(key)
            if response is not None:
                url = self._require_account_url(response)
                update = messages.UpdateRegistration(status=messages.STATUS_DEACTIVATED)
                await self._client.post_signed("deactivate account", url, update.to_json(), CaAccount(key, url))
        except IssuanceFailed as error:
            # CAs answer `unauthorized` for an account that is already deactivated; with some, the lookup still works.
            if _get_problem_code(error) != "unauthorized":
                raise

    async def _look_up_account_by_key(
        self, key: AccountKey, binding: Any = None, *, omit_contact: bool = False
    ) -> CaResponse | None:
        """Return the CA's response with the account of a key, or None if there is no such account (section 7.3.1).

        Some CAs require a contact for a lookup, as for a registration; step-ca rejects every unnecessary field. The
        external account binding is sent only to CAs that ask for it, because others accept each binding only once.
        """
        contact = {} if omit_contact else self._build_contact_field()
        registration = messages.NewRegistration(only_return_existing=True, external_account_binding=binding, **contact)
        try:
            return await self._post_new_account("find account", registration, key)
        except IssuanceFailed as error:
            code = _get_problem_code(error)
            if code == _ACCOUNT_DOES_NOT_EXIST:
                return None
            retry_with_binding = code == _EAB_REQUIRED and binding is None and self._config.eab
            omit_contact = code == "malformed" and bool(contact)
            if not (retry_with_binding or omit_contact):
                raise
        if retry_with_binding:
            binding = await self._build_external_account_binding(key)
        return await self._look_up_account_by_key(key, binding, omit_contact=omit_contact)

    async def _register_with_usable_key(self, key: AccountKey) -> CaAccount:
        """Find or register the account of a key, or of a new key if this key belongs to another directory of the CA.

        A PKI engine of Vault or OpenBao has a directory for each role and issuer, and accepts a key at only one.
        """
        try:
            return await self._find_or_register_account(key)
        except IssuanceFailed as error:
            if _KEY_USED_IN_OTHER_VAULT_DIRECTORY not in str(error):
                raise

        def with_new_key(record: CaAccountRecord | None) -> CaAccountRecord:
            current = _require_record(record)
            if not current.has_key(key):
                return current  # another node has already replaced the key
            return CaAccountRecord(key=generate_account_key())

        record = await self.store.update_account(with_new_key)
        return _account_from_record(record) or await self._find_or_register_account(AccountKey.from_pem(record.key))

    async def _find_or_register_account(self, key: AccountKey) -> CaAccount:
        response = None
        try:
            response = await self._look_up_account_by_key(key)
        except IssuanceFailed as error:
            if _get_problem_code(error) not in _INCOMPLETE_LOOKUP_CODES or not self._config.contacts:
                raise
        if response is None:
            try:
                return await self._register_account(key)
            except IssuanceFailed as error:
                registration_error = error
            # Another node may have registered first, with a binding that the CA accepts only once.
            response = await self._look_up_account_by_key(key) if self._config.eab else None
            if response is None:
                raise registration_error
        account = CaAccount(key, self._require_account_url(response))
        updated = await self._update_contact(account) if self._config.contact else None
        return updated or await self._save_registration(account, response)

    async def _register_account(self, key: AccountKey) -> CaAccount:
        # For a known key, the CA returns the existing account, so a race with another node is harmless.
        identities = parse_caa_identities((await self._client.get_directory())["meta"].caa_identities)
        if not self._config.contacts and get_ca_capabilities(identities).needs_contact:
            # Checked in advance, because a rejected registration would use up the EAB credentials.
            raise IssuanceFailed(
                f"issuer '{self._config.name}': this CA requires a contact email address for the account; set the "
                f"issuer's 'contact' {_describe_where_to_set_contact(self._config)}"
            )
        registration = messages.NewRegistration(
            terms_of_service_agreed=True,
            external_account_binding=await self._build_external_account_binding(key),
            **self._build_contact_field(),
        )
        response = await self._post_new_account("register account", registration, key)
        account = CaAccount(key, self._require_account_url(response))
        _log.info("account registered", issuer=self._config.name, account=account.url)
        return await self._save_registration(account, response)

    async def _update_contact(self, account: CaAccount) -> CaAccount | None:
        """Send the configured contact to the CA. Return None if the update fails, which does not affect orders."""
        update = messages.UpdateRegistration(contact=self._build_contact_urls())
        try:
            with trio.fail_after(_CONTACT_UPDATE_TIMEOUT_SECONDS):
                response = await self._client.post_signed("update account", account.url, update.to_json(), account)
        except (IssuanceFailed, IssuerUnavailable, trio.TooSlowError) as error:
            reason = str(error) or f"no answer within {_CONTACT_UPDATE_TIMEOUT_SECONDS:g} s"
            _log.error(
                "can't update the ACME account's contact at the CA; orders still work, but check the issuer's "
                "'contact' setting",
                issuer=self._config.name,
                account=account.url,
                error=reason,
            )
            return None
        return await self._save_registration(account, response)

    async def _post_new_account(
        self, action: str, registration: messages.NewRegistration, key: AccountKey
    ) -> CaResponse:
        return await self._client.post_signed(
            action, await self._client.require_resource_url("newAccount"), registration.to_json(), CaAccount(key)
        )

    async def _build_external_account_binding(self, key: AccountKey) -> Any:
        config = self._config
        directory = await self._client.get_directory()
        if config.eab:
            return build_external_account_binding(
                key, await self._client.require_resource_url("newAccount"), config.kid, config.hmac
            )
        if directory["meta"].external_account_required:
            raise IssuanceFailed(
                f"issuer '{config.name}': the CA requires External Account Binding (EAB)",
                AcmeProblemDocument(f"urn:ietf:params:acme:error:{_EAB_REQUIRED}"),
            )
        return None

    def _build_contact_urls(self) -> tuple[str, ...]:
        return tuple(f"mailto:{address}" for address in self._config.contacts)

    def _build_contact_field(self) -> Mapping[str, Any]:
        return {"contact": self._build_contact_urls()} if self._config.contacts else {}

    def _require_account_url(self, response: CaResponse) -> str:
        if not response.location:
            raise IssuerUnavailable(
                f"issuer '{self._config.name}': the CA did not return the account's URL (Location header); if "
                "this persists, contact the CA's operator"
            )
        return response.location

    async def _save_registration(self, account: CaAccount, response: CaResponse) -> CaAccount:
        """Store the registration, and return the account to use: another node may have stored a different one."""
        registration = AccountRegistration(self._config.contact, account.url, _parse_account_object(response))

        def with_registration(record: CaAccountRecord | None) -> CaAccountRecord:
            current = _require_record(record)
            if not current.has_key(account.key):
                return current
            if response.status == _HTTP_CREATED:  # for an existing account, only the configuration shows the binding
                current = attrs.evolve(current, origin=self.store.origin, created_at=to_unix_milliseconds(response.at))
            return attrs.evolve(current, registration=registration)

        return _account_from_record(await self.store.update_account(with_registration)) or account


def _get_problem_code(error: IssuanceFailed | IssuerUnavailable) -> str:
    problem = error.problem if isinstance(error, IssuanceFailed) else None
    return problem.code if problem else ""


def _parse_account_object(response: CaResponse) -> Mapping[str, Any]:
    """Return the account object in a response, or an empty mapping: some CAs send only the account URL."""
    return parse_json_object_or_none(response.body) or {}


def _reports_closed_account(problem: AcmeProblemDocument | None) -> bool:
    """Return whether the CA says that the account is permanently closed. `unauthorized` has other causes too."""
    if problem is None or problem.code != "unauthorized":
        return False
    return _MENTIONS_CLOSED_ACCOUNT.search(problem.detail) is not None


def _advise_on_new_account(config: IssuerConfig) -> str:
    """Return the way to replace the account that works for this issuer."""
    if not config.is_stored:
        return (
            f"to register a new account, set 'unregister: true' for the issuer {IN_CONFIG_FILE_HINT}, wait for "
            "'account deactivated' in the server log, then remove the setting"
        )
    if config.eab:
        return (
            "to register a new account, enter EAB credentials with a new key ID on the Issuers page "
            "(`acme-manager issuer update ISSUER --eab-kid KEY_ID --eab-hmac-file FILE`)"
        )
    return (
        "to register a new account, add a second issuer on the Issuers page "
        "(`acme-manager issuer create NAME --ca CA`), and move the certificates there"
    )


def _describe_where_to_set_contact(config: IssuerConfig) -> str:
    if config.is_stored:
        return "on the Issuers page (`acme-manager issuer update ISSUER --contact EMAIL`)"
    return IN_CONFIG_FILE_HINT


def _suggest_config_fix(config: IssuerConfig, problem: AcmeProblemDocument | None) -> str:
    """Return advice on which issuer setting to change after an account error, or "" if there is none."""
    code = problem.code if problem else ""
    detail = problem.detail.lower() if problem else ""
    if code == _EAB_REQUIRED and not config.eab:
        if config.is_stored:
            return (
                "get EAB credentials from the CA, and edit the issuer on the Issuers page "
                "(`acme-manager issuer update ISSUER --eab-kid KEY_ID --eab-hmac-file FILE`)"
            )
        return f"get EAB credentials from the CA, and set the issuer's 'eab', 'kid' and 'hmac' {IN_CONFIG_FILE_HINT}"
    if not config.contacts and (code == _EAB_REQUIRED or "contact" in detail or "email" in detail):
        # Without a contact, ZeroSSL reports an EAB error.
        return f"set the issuer's 'contact' {_describe_where_to_set_contact(config)}"
    if config.eab and (code == _EAB_REQUIRED or _MENTIONS_BINDING.search(detail)):
        return "check the issuer's 'kid' and 'hmac', or get new EAB credentials from the CA"
    if _reports_closed_account(problem):
        return _advise_on_new_account(config)
    return ""


def _account_from_record(record: CaAccountRecord) -> CaAccount | None:
    registration = record.registration
    return None if registration is None else CaAccount(AccountKey.from_pem(record.key), registration.url)


def _require_record(record: CaAccountRecord | None) -> CaAccountRecord:
    if record is None:
        raise ValueError("the account was removed from storage during the operation; try again")
    return record


def _ensure_next_key(record: CaAccountRecord | None) -> CaAccountRecord:
    current = _require_record(record)
    return current if current.next_key else attrs.evolve(current, next_key=generate_account_key())
