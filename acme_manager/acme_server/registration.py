"""Accounts of ACME clients: registration with a token's ACME key, changes, and new keys. The leader runs all of it."""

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

_MOST_CONTACTS, _LONGEST = 10, 300
_WRONG_KEY = (
    "the EAB credentials are wrong, or their token was revoked or replaced: get new EAB credentials from the Tokens "
    "page or an administrator"
)


@attrs.frozen(eq=False, repr=False)
class AccountActions:
    """What clients may do with accounts."""

    server: AcmeServer

    async def register(self, request: Signed, client: str, source: tuple[str, str]) -> tuple[AcmeAccount, bool]:
        """Return the account of a key, and whether it is new. Raises AcmeProblem, RateLimited.

        `client` is its User-Agent; `source` is where it comes from, and what a proxy says about that.
        """
        wanted, accounts = request.wanted, self.server.accounts
        if request.account is not None:
            raise AcmeProblem(
                "malformed",
                "a newAccount request must be signed with the new account key: use 'jwk' instead of 'kid' in the "
                "protected header",
            )
        known, binding = await accounts.with_key(request.key), wanted.get("externalAccountBinding")
        if known is not None:
            return await self._again(known, await self._bound_to(binding, request) if binding else None), False
        if wanted.get("onlyReturnExisting") is True:
            raise AcmeProblem("accountDoesNotExist", "no ACME account exists for this key: register a new account")
        account = AcmeAccount(
            id=thumbprint(request.key),
            key=request.key,
            contact=read_contact(wanted.get("contact")),
            client=shortened(client, _LONGEST),
            created_at=milliseconds(self.server.clock.now()),
        )
        if not binding and self.server.config.approval:
            facts, (address, forwarded_for) = msgspec.structs.asdict(account), source
            pending = PendingAccount(**facts, address=address, forwarded_for=forwarded_for)
            accounts.pending.add(pending)
            return pending, True
        if not binding:
            told = (
                "this server requires External Account Binding: configure the client with an EAB key ID and HMAC key; "
                f"{HOW}"
            )
            raise AcmeProblem("externalAccountRequired", told)
        return await self._create(account, await self._bound_to(binding, request)), True

    async def _again(self, known: AcmeAccount, token: Token | None) -> AcmeAccount:
        """Return the account of a client that registers again, maybe with a token's ACME key. Raises AcmeProblem."""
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
        return await self.server.accounts.change(known, token=token.id, ended_at=0)  # its token has a successor

    async def approve(self, id: str, token: Token) -> AcmeAccount:
        """Give a pending account the rights of a token. Raises NotFound, AcmeProblem, RateLimited, StaleVersion."""
        pending = self.server.accounts.pending
        bound = await self._create(filled(AcmeAccount, pending.find(id)), token)
        pending.remove(id)
        return bound

    async def _create(self, account: AcmeAccount, token: Token) -> AcmeAccount:
        bound = replace(account, token=token.id, owner=token.username)
        self.server.ordering.rights(bound)
        await self.server.accounts.create(bound)
        return bound

    async def _bound_to(self, binding: object, request: Signed) -> Token:
        """Return the token whose ACME key has signed a client's key (RFC 8555 section 7.3.4). Raises AcmeProblem."""
        envelope = open_inner(binding, "the external account binding")
        if envelope.text("url") != request.url:
            raise AcmeProblem(
                "malformed", "the 'url' of the external account binding must be the same as the 'url' of the request"
            )
        try:
            token = self.server.ordering.services.tokens.get(envelope.text("kid"))
            key = await self.server.master.key_of(token)
        except (TokenNotFound, InvalidRequest) as error:
            raise AcmeProblem("unauthorized", _WRONG_KEY) from error
        payload = read_payload(check_mac(envelope, key.secret, _WRONG_KEY))
        if read_key(payload, "the key in the external account binding") != request.key:
            raise AcmeProblem(
                "malformed", "the external account binding must contain the same account key that signs the request"
            )
        return token

    async def change(self, request: Signed) -> AcmeAccount:
        """Change the addresses of an account, or deactivate it. Raises AcmeProblem."""
        account, wanted = _approved(request.sender), request.wanted
        if wanted.get("status") == AccountStatus.DEACTIVATED:
            return await self.server.accounts.change(account, status=AccountStatus.DEACTIVATED)
        if "contact" in wanted:
            return await self.server.accounts.change(account, contact=read_contact(wanted["contact"]))
        return account

    async def change_key(self, request: Signed) -> AcmeAccount:
        """Give an account another key (RFC 8555 section 7.3.5). Raises AcmeProblem."""
        account, inner = _approved(request.sender), open_inner(request.wanted, "the inner JWS of the key change")
        key = read_key(inner.header.get("jwk"))
        said = read_payload(check_signature(inner, key)) or {}
        place = str(said.get("account"))
        here = inner.text("url") == request.url and place.endswith(f"/acme/account/{account.id}")
        if not here or read_key(said.get("oldKey"), "'oldKey'") != account.key:
            raise AcmeProblem(
                "malformed",
                "the inner JWS of the key change must have the request's 'url', this account's URL as 'account', and "
                "its current key as 'oldKey'",
            )
        other = await self.server.accounts.with_key(key)
        if other is not None and other.id != account.id:
            place = self.server.url("account", other.id)
            raise AcmeProblem(
                "malformed",
                "another account already uses the new key: generate a different key",
                status=409,
                headers={"Location": place},
            )
        return await self.server.accounts.change_key(account, key)


def _approved(account: AcmeAccount) -> AcmeAccount:
    """Raise AcmeProblem for a pending account, which is not in storage."""
    if not account.token:
        raise why_without_rights(account)
    return account


def read_contact(wanted: object) -> tuple[str, ...]:
    """Read the addresses of an account: ours to know, never used. Raises AcmeProblem."""
    if wanted is None:
        return ()
    if not isinstance(wanted, list) or not all(isinstance(one, str) and len(one) <= _LONGEST for one in wanted):
        raise AcmeProblem("invalidContact", "'contact' must be a list of URLs like mailto:admin@example.com")
    if len(wanted) > _MOST_CONTACTS:
        raise AcmeProblem("invalidContact", f"an account may have at most {_MOST_CONTACTS} contacts: remove some")
    return tuple(wanted)
