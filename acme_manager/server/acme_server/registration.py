"""Registers ACME accounts with a token's EAB credentials, updates them and rotates their keys. Runs on the leader."""

from __future__ import annotations

from typing import Any

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, TokenNotFound
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import Token
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.acme_server.accounts import PendingAccount, build_not_approved_problem
from acme_manager.server.acme_server.eab_key_id import EabKeyId
from acme_manager.server.acme_server.jws import (
    canonicalize_jwk,
    compute_jwk_thumbprint,
    parse_inner_jws,
    verify_eab_mac,
    verify_jws_signature,
)
from acme_manager.server.acme_server.middleware import VerifiedAcmeRequest, parse_jws_payload
from acme_manager.server.acme_server.ordering import build_account_deactivated_problem
from acme_manager.server.acme_server.problems import MANUAL_HINT, REGISTER_AGAIN_HINT, AcmeProblem
from acme_manager.server.acme_server.records import AcmeAccount, AcmeAccountStatus
from acme_manager.server.acme_server.server import AcmeServer
from acme_manager.server.http_server.responses.json import build_struct_from_attributes
from acme_manager.server.services.access.offboarding.offboarded_users import describe_unreadable_offboarding

_MAX_CONTACTS = 10
_MAX_TEXT_LENGTH = 300
_INVALID_EAB_MESSAGE = (
    "the EAB credentials are wrong, or their token was revoked or replaced: get new EAB credentials from the Tokens "
    "page or an administrator"
)


@attrs.frozen(eq=False, repr=False)
class AcmeAccountActions:
    """Handles the requests that register, approve or change the account of an ACME client."""

    server: AcmeServer

    async def register_account(
        self, request: VerifiedAcmeRequest, user_agent: str, source: tuple[str, str]
    ) -> tuple[AcmeAccount, bool]:
        """Return the account of the request's key, and whether it was created. Raises AcmeProblem, RateLimited.

        `source` is the client's IP address, and the address that a proxy reports.
        """
        payload = request.required_payload
        accounts = self.server.accounts
        if request.account is not None:
            raise AcmeProblem(
                "malformed",
                "a newAccount request must be signed with the new account key: use 'jwk' instead of 'kid' in the "
                "protected header",
            )
        existing = await accounts.find_by_key(request.key)
        binding = payload.get("externalAccountBinding")
        if existing is not None:
            verified_binding = await self._verify_external_account_binding(binding, request) if binding else None
            return await self._reregister_account(existing, verified_binding), False
        if payload.get("onlyReturnExisting") is True:
            raise AcmeProblem("accountDoesNotExist", "no ACME account exists for this key: register a new account")
        account = AcmeAccount(
            id=compute_jwk_thumbprint(request.key),
            key=request.key,
            contact=parse_contacts(payload.get("contact")),
            client=truncate_text(user_agent, _MAX_TEXT_LENGTH),
            created_at=to_unix_milliseconds(self.server.clock.now()),
        )
        if not binding and self.server.config.approval:
            account_fields = msgspec.structs.asdict(account)
            address, forwarded_for = source
            pending = PendingAccount(**account_fields, address=address, forwarded_for=forwarded_for)
            await accounts.pending.add_account(pending)
            return pending, True
        if not binding:
            message = (
                "this server requires External Account Binding: configure the client with an EAB key ID and HMAC key; "
                f"{MANUAL_HINT}"
            )
            raise AcmeProblem("externalAccountRequired", message)
        token, origin = await self._verify_external_account_binding(binding, request)
        return await self._create_bound_account(account, token, origin), True

    async def _reregister_account(
        self, account: AcmeAccount, binding: tuple[Token, CredentialOrigin] | None
    ) -> AcmeAccount:
        """Return the account of a client that registers again, with the new binding if given. Raises AcmeProblem."""
        if account.status is not AcmeAccountStatus.VALID:
            raise build_account_deactivated_problem()
        if binding is not None and not account.token:
            return await self.approve_account(account.id, *binding)
        if isinstance(account, PendingAccount) and account.refused_at:
            raise build_not_approved_problem(account)
        if binding is None:
            return account
        token, origin = binding
        binding_fields = self._build_binding_fields(token, origin)
        if replace(account, **binding_fields) == account:
            return account
        if token.id != account.token and token.username != account.owner:
            raise AcmeProblem(
                "unauthorized",
                f"the EAB credentials belong to a different owner than this existing account: {REGISTER_AGAIN_HINT}",
            )
        return await self.server.accounts.update_account(account, **binding_fields, ended_at=0)

    def _build_binding_fields(self, token: Token, origin: CredentialOrigin) -> dict[str, Any]:
        """Return the fields that bind an account to a token."""
        return {"token": token.id, "origin": origin, "generation": token.provenance.account_generation}

    async def approve_account(self, account_id: str, token: Token, origin: CredentialOrigin) -> AcmeAccount:
        """Give a pending account a token's permissions. Raises NotFound, AcmeProblem, RateLimited, StaleVersion."""
        pending = self.server.accounts.pending
        bound_account = await self._create_bound_account(
            build_struct_from_attributes(AcmeAccount, pending.require_account(account_id)), token, origin
        )
        await pending.remove(account_id)
        return bound_account

    async def _create_bound_account(self, account: AcmeAccount, token: Token, origin: CredentialOrigin) -> AcmeAccount:
        bound_account = replace(account, **self._build_binding_fields(token, origin), owner=token.username)
        self.server.order_service.require_authorized_token(bound_account)
        await self.server.accounts.create_account(bound_account)
        return bound_account

    async def _verify_external_account_binding(
        self, binding: object, request: VerifiedAcmeRequest
    ) -> tuple[Token, CredentialOrigin]:
        """Return the token and the origin of the EAB credentials that signed the account key (RFC 8555 section 7.3.4).

        Raises AcmeProblem.
        """
        envelope = parse_inner_jws(binding, "the external account binding")
        if envelope.get_header_string("url") != request.url:
            raise AcmeProblem(
                "malformed", "the 'url' of the external account binding must be the same as the 'url' of the request"
            )
        key_id = EabKeyId.parse(envelope.get_header_string("kid"))
        try:
            token = self.server.tokens.get_token(key_id.token_id)
            credentials = await self.server.master_secret.get_eab_credentials(token, key_id)
        except (TokenNotFound, InvalidRequest) as error:
            raise AcmeProblem("unauthorized", _INVALID_EAB_MESSAGE) from error
        payload = parse_jws_payload(verify_eab_mac(envelope, credentials.secret, _INVALID_EAB_MESSAGE))
        if canonicalize_jwk(payload, "the key in the external account binding") != request.key:
            raise AcmeProblem(
                "malformed", "the external account binding must contain the same account key that signs the request"
            )
        self._require_current_recipient(key_id)
        return token, key_id.get_account_origin(token)

    def _require_current_recipient(self, key_id: EabKeyId) -> None:
        """Raise AcmeProblem if EAB credentials have ended with the access of the user who obtained them."""
        person = key_id.person
        if person is None:
            return
        if person.has_api_key:
            revision = self.server.invited_users.get_eab_revision(person)
            event = "was removed or suspended, or got another key or role"
        elif self.server.users.is_unreadable(person.name):
            raise AcmeProblem("unauthorized", describe_unreadable_offboarding(person.name))
        else:
            revision = self.server.users.get_revision(person.name)
            event = "was offboarded"
        if key_id.user_revision != revision:
            raise AcmeProblem(
                "unauthorized",
                f"these EAB credentials ended when the user who obtained them {event}: get new EAB credentials",
            )

    async def update_account(self, request: VerifiedAcmeRequest) -> AcmeAccount:
        """Change the contacts of an account, or deactivate it. Raises AcmeProblem."""
        account = _require_approved(request.required_account)
        payload = request.required_payload
        if payload.get("status") == AcmeAccountStatus.DEACTIVATED:
            return await self.server.accounts.update_account(account, status=AcmeAccountStatus.DEACTIVATED)
        if "contact" in payload:
            return await self.server.accounts.update_account(account, contact=parse_contacts(payload["contact"]))
        return account

    async def rotate_account_key(self, request: VerifiedAcmeRequest) -> AcmeAccount:
        """Verify a key change request, and replace the account's key (RFC 8555 section 7.3.5). Raises AcmeProblem."""
        account = _require_approved(request.required_account)
        inner = parse_inner_jws(request.required_payload, "the inner JWS of the key change")
        new_key = canonicalize_jwk(inner.header.get("jwk"))
        inner_payload = parse_jws_payload(verify_jws_signature(inner, new_key)) or {}
        account_url = str(inner_payload.get("account"))
        urls_match = inner.get_header_string("url") == request.url and account_url.endswith(
            f"/acme/account/{account.id}"
        )
        if not urls_match or canonicalize_jwk(inner_payload.get("oldKey"), "'oldKey'") != account.key:
            raise AcmeProblem(
                "malformed",
                "the inner JWS of the key change must have the request's 'url', this account's URL as 'account', and "
                "its current key as 'oldKey'",
            )
        other_account = await self.server.accounts.find_by_key(new_key)
        if other_account is not None and other_account.id != account.id:
            account_url = self.server.build_url("account", other_account.id)
            raise AcmeProblem(
                "malformed",
                "another account already uses the new key: generate a different key",
                status=409,
                headers={"Location": account_url},
            )
        return await self.server.accounts.rotate_account_key(account, new_key)


def _require_approved(account: AcmeAccount) -> AcmeAccount:
    """Return the account. Raises AcmeProblem for a pending account, which is not in storage."""
    if not account.token:
        raise build_not_approved_problem(account)
    return account


def parse_contacts(value: object) -> tuple[str, ...]:
    """Validate an account's `contact` field. Contacts are stored but never used. Raises AcmeProblem."""
    if value is None:
        return ()
    if not isinstance(value, list) or not all(
        isinstance(contact, str) and len(contact) <= _MAX_TEXT_LENGTH for contact in value
    ):
        raise AcmeProblem("invalidContact", "'contact' must be a list of URLs like mailto:admin@example.com")
    if len(value) > _MAX_CONTACTS:
        raise AcmeProblem("invalidContact", f"an account may have at most {_MAX_CONTACTS} contacts: remove some")
    return tuple(value)
