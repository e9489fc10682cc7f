"""Registers ACME accounts with a token's EAB credentials, updates them and rotates their keys. Runs on the leader."""

from __future__ import annotations

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.acme_server.accounts import PendingAccount, why_without_rights
from acme_manager.acme_server.jws import check_mac, check_signature, open_inner, read_key, thumbprint
from acme_manager.acme_server.middleware import Signed, read_payload
from acme_manager.acme_server.ordering import ended
from acme_manager.acme_server.problems import HOW, REGISTER_AGAIN, AcmeProblem
from acme_manager.acme_server.records import AccountStatus, AcmeAccount
from acme_manager.acme_server.server import AcmeServer
from acme_manager.api.responses import filled
from acme_manager.domain.sizes import shortened
from acme_manager.domain.times import milliseconds
from acme_manager.domain.token import Token
from acme_manager.errors import InvalidRequest, TokenNotFound

_MOST_CONTACTS = 10
_LONGEST = 300
_WRONG_KEY = (
    "the EAB credentials are wrong, or their token was revoked or replaced: get new EAB credentials from the Tokens "
    "page or an administrator"
)


@attrs.frozen(eq=False, repr=False)
class AccountActions:
    """Handles the requests that register, approve or change the account of an ACME client."""

    server: AcmeServer

    async def register(self, request: Signed, client: str, source: tuple[str, str]) -> tuple[AcmeAccount, bool]:
        """Return the account of the request's key, and whether it was created. Raises AcmeProblem, RateLimited.

        `source` is the client's IP address, and the address that a proxy reports.
        """
        payload = request.wanted
        accounts = self.server.accounts
        if request.account is not None:
            raise AcmeProblem(
                "malformed",
                "a newAccount request must be signed with the new account key: use 'jwk' instead of 'kid' in the "
                "protected header",
            )
        existing = await accounts.with_key(request.key)
        binding = payload.get("externalAccountBinding")
        if existing is not None:
            token = await self._bound_to(binding, request) if binding else None
            return await self._again(existing, token), False
        if payload.get("onlyReturnExisting") is True:
            raise AcmeProblem("accountDoesNotExist", "no ACME account exists for this key: register a new account")
        account = AcmeAccount(
            id=thumbprint(request.key),
            key=request.key,
            contact=read_contact(payload.get("contact")),
            client=shortened(client, _LONGEST),
            created_at=milliseconds(self.server.clock.now()),
        )
        if not binding and self.server.config.approval:
            account_fields = msgspec.structs.asdict(account)
            address, forwarded_for = source
            pending = PendingAccount(**account_fields, address=address, forwarded_for=forwarded_for)
            accounts.pending.add(pending)
            return pending, True
        if not binding:
            message = (
                "this server requires External Account Binding: configure the client with an EAB key ID and HMAC key; "
                f"{HOW}"
            )
            raise AcmeProblem("externalAccountRequired", message)
        return await self._create(account, await self._bound_to(binding, request)), True

    async def _again(self, known: AcmeAccount, token: Token | None) -> AcmeAccount:
        """Return the account of a client that registers again, bound to `token` if given. Raises AcmeProblem."""
        if known.status is not AccountStatus.VALID:
            raise ended()
        if token is not None and not known.token:
            return await self.approve(known.id, token)
        if isinstance(known, PendingAccount) and known.refused_at:
            raise why_without_rights(known)
        if token is None or token.id == known.token:
            return known
        if token.username != known.owner:
            raise AcmeProblem(
                "unauthorized",
                f"the EAB credentials belong to a different owner than this existing account: {REGISTER_AGAIN}",
            )
        return await self.server.accounts.change(known, token=token.id, ended_at=0)  # the token was replaced

    async def approve(self, id: str, token: Token) -> AcmeAccount:
        """Give a pending account a token's permissions. Raises NotFound, AcmeProblem, RateLimited, StaleVersion."""
        pending = self.server.accounts.pending
        bound_account = await self._create(filled(AcmeAccount, pending.find(id)), token)
        pending.remove(id)
        return bound_account

    async def _create(self, account: AcmeAccount, token: Token) -> AcmeAccount:
        bound_account = replace(account, token=token.id, owner=token.username)
        self.server.ordering.rights(bound_account)
        await self.server.accounts.create(bound_account)
        return bound_account

    async def _bound_to(self, binding: object, request: Signed) -> Token:
        """Return the token whose EAB credentials signed the account key (RFC 8555 section 7.3.4).

        Raises AcmeProblem.
        """
        envelope = open_inner(binding, "the external account binding")
        if envelope.text("url") != request.url:
            raise AcmeProblem(
                "malformed", "the 'url' of the external account binding must be the same as the 'url' of the request"
            )
        try:
            token = self.server.ordering.services.tokens.get(envelope.text("kid"))
            credentials = await self.server.master.key_of(token)
        except (TokenNotFound, InvalidRequest) as error:
            raise AcmeProblem("unauthorized", _WRONG_KEY) from error
        payload = read_payload(check_mac(envelope, credentials.secret, _WRONG_KEY))
        if read_key(payload, "the key in the external account binding") != request.key:
            raise AcmeProblem(
                "malformed", "the external account binding must contain the same account key that signs the request"
            )
        return token

    async def change(self, request: Signed) -> AcmeAccount:
        """Change the contacts of an account, or deactivate it. Raises AcmeProblem."""
        account = _approved(request.sender)
        payload = request.wanted
        if payload.get("status") == AccountStatus.DEACTIVATED:
            return await self.server.accounts.change(account, status=AccountStatus.DEACTIVATED)
        if "contact" in payload:
            return await self.server.accounts.change(account, contact=read_contact(payload["contact"]))
        return account

    async def change_key(self, request: Signed) -> AcmeAccount:
        """Verify a key change request, and replace the account's key (RFC 8555 section 7.3.5). Raises AcmeProblem."""
        account = _approved(request.sender)
        inner = open_inner(request.wanted, "the inner JWS of the key change")
        new_key = read_key(inner.header.get("jwk"))
        inner_payload = read_payload(check_signature(inner, new_key)) or {}
        account_url = str(inner_payload.get("account"))
        urls_match = inner.text("url") == request.url and account_url.endswith(f"/acme/account/{account.id}")
        if not urls_match or read_key(inner_payload.get("oldKey"), "'oldKey'") != account.key:
            raise AcmeProblem(
                "malformed",
                "the inner JWS of the key change must have the request's 'url', this account's URL as 'account', and "
                "its current key as 'oldKey'",
            )
        other_account = await self.server.accounts.with_key(new_key)
        if other_account is not None and other_account.id != account.id:
            account_url = self.server.url("account", other_account.id)
            raise AcmeProblem(
                "malformed",
                "another account already uses the new key: generate a different key",
                status=409,
                headers={"Location": account_url},
            )
        return await self.server.accounts.change_key(account, new_key)


def _approved(account: AcmeAccount) -> AcmeAccount:
    """Return the account. Raises AcmeProblem for a pending account, which is not in storage."""
    if not account.token:
        raise why_without_rights(account)
    return account


def read_contact(wanted: object) -> tuple[str, ...]:
    """Validate an account's `contact` field. Contacts are stored but never used. Raises AcmeProblem."""
    if wanted is None:
        return ()
    if not isinstance(wanted, list) or not all(
        isinstance(contact, str) and len(contact) <= _LONGEST for contact in wanted
    ):
        raise AcmeProblem("invalidContact", "'contact' must be a list of URLs like mailto:admin@example.com")
    if len(wanted) > _MOST_CONTACTS:
        raise AcmeProblem("invalidContact", f"an account may have at most {_MOST_CONTACTS} contacts: remove some")
    return tuple(wanted)
