"""Enrolls hosts: exchanges a single-use enrollment code for a token that can read one certificate and nothing else.

Enrollment codes are stored like node invitations. In place of the encrypted payload, the record holds the certificate's
storage key, which is not secret: the token is created only when the code is redeemed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from itertools import islice, takewhile
from operator import attrgetter

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.domain.access import Access, compared_name
from acme_manager.domain.audit import actor_name
from acme_manager.domain.certificate import OWNER, Certificate, certificate_from_json
from acme_manager.domain.invitation_code import InvitationCode
from acme_manager.domain.request import TokenParams
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import (
    AcmeManagerError,
    Conflict,
    InvalidRequest,
    NotFound,
    StaleVersion,
    StorageDenied,
    TokenNotFound,
    Unavailable,
)
from acme_manager.services.access.invitations import Invitation, Invitations
from acme_manager.services.access.tokens import Tokens, patterns_of
from acme_manager.services.activity.host_reports import HostReport
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.state import State
from acme_manager.storage import keys
from acme_manager.util.concurrency import Gently

HOST_RENEWABLE_DAYS = 730
"""For how long a host may renew its token."""
_HOST_TOKEN_DAYS = 90
PURPOSE = "host "
"""The prefix of a host token's purpose. The host name follows."""
_NOT_YOU = (
    "If you did not use it, lock out the host that did on the server's Hosts page, and replace the certificate's key"
)
_LONGEST = 500  # of an enrollment error that a host reports


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostCodes:
    """Creates enrollment codes for administrators, and redeems them for `acme-manager-client setup`."""

    invitations: Invitations
    tokens: Tokens
    state: State

    async def make(
        self, certificate: Certificate, *, actor: str = "", actor_purpose: str = ""
    ) -> tuple[InvitationCode, datetime]:
        """Return a new enrollment code and its expiry time. Raises InvalidRequest and storage errors.

        `actor` and `actor_purpose` are as in the audit log, and become the creator of the host's token.
        """
        if not _may_move(certificate):
            raise InvalidRequest(
                "the server does not have this certificate's private key, so it can't install the certificate on "
                "another host: copy the key file from the host that already has the certificate, or request a "
                "separate certificate"
            )
        code = InvitationCode.new()
        expires = await self.invitations.leave(code.host_id, certificate.key, actor=actor, actor_purpose=actor_purpose)
        return code, expires

    def offered(self, access: Access, most: int) -> list[Certificate]:
        """Return up to `limit` visible certificates that can be installed on a host."""
        visible = (certificate for _, certificate in self.state.certificates.items() if access.covers(certificate))
        installable = (certificate for certificate in visible if _may_move(certificate) and certificate.owner != OWNER)
        return sorted(islice(installable, most), key=attrgetter("key"))

    def count_with_key_on_host(self, access: Access) -> int:
        """Return how many visible certificates can't be installed, because the server does not have their keys."""
        without_key = (certificate for _, certificate in self.state.certificates.items() if not _may_move(certificate))
        return sum(map(access.covers, without_key))

    def certificate(self, invitation: Invitation) -> Certificate:
        """Return the certificate that a code is for. Raises Conflict if the code was used, and NotFound."""
        try:
            key = invitation.sealed
        except Conflict as error:
            raise Conflict(f"{error}. {_NOT_YOU}") from None
        certificate = self.state.certificates.get(key)
        if certificate is None:
            raise NotFound(
                f"the certificate '{key}' was deleted after the install command was created: request the certificate "
                "again, and create a new install command"
            )
        return certificate

    async def admit(self, invitation: Invitation, host: str, present: Token | None, *, by: str) -> tuple[Token, str]:
        """Redeem an enrollment code, and return the host's token and its new bearer value.

        The bearer value is empty if the host keeps its `current_token`. Raises Conflict if the code was used or the
        current token can't be given the certificate, NotFound, and the errors of `Tokens.create_token`.
        """
        certificate = self.certificate(invitation)
        purpose = purpose_of(host)
        by = f"{by}, by '{host}'"
        if present is None:
            names, issuers = patterns_of(certificate)
            params = TokenParams(
                username=certificate.owner, purpose=purpose, scope=(Scope.READ,), domains=names, issuers=issuers
            )
            token, bearer = await self.tokens.create(
                self.tokens.default_validity(params, _HOST_TOKEN_DAYS, HOST_RENEWABLE_DAYS),
                (certificate.key,),
                by=actor_name(invitation.actor, invitation.actor_purpose),
            )
            try:
                await self.invitations.take(invitation, by)  # last, so that the code can be used again after a failure
            except AcmeManagerError:
                await self.tokens.revoke(token.id)  # noqa: ASYNC120 nobody has its secret
                raise
            return token, bearer
        if present.username != certificate.owner:
            raise Conflict(
                f"the certificate is owned by '{certificate.owner}', but this host's agent is enrolled for "
                f"'{present.username}', and an agent can have only one owner. Choose a certificate owned by "
                f"'{present.username}'"
            )
        can_read = Scope.READ in present.scope
        if not (can_read and present.read_access.covers(certificate)) and not (can_read and present.purpose == purpose):
            raise Conflict(
                f"the token of this host's agent ({present.id}) may not read this certificate. Ask an administrator "
                "for a token that can read all certificates of this host, write the token to /etc/acme-manager/token, "
                "and run the install command again"
            )
        await self.invitations.take(invitation, by)
        if not present.read_access.covers(certificate):
            present = await self.tokens.extend(present.id, certificate)
        return present, ""

    async def note_trouble(self, invitation: Invitation, host: str, trouble: str) -> str:
        """Store why a host can't use a code yet, for the page that shows the install command.

        Returns the error as displayed: printable characters only, and truncated.
        """
        sanitized = "".join(character if character.isprintable() else " " for character in trouble)[:_LONGEST]
        await self.invitations.note(invitation, {"host": host, "trouble": sanitized})
        return sanitized

    async def trouble(self, id: str) -> tuple[str, str]:
        """Return the host that failed to use a code, and the error.

        Both are empty if no host has failed, or if the code was used.
        """
        with suppress(NotFound, Unavailable):  # the rest of the page needs no storage
            record = (await self.invitations.find(id)).record
            if "sealed" in record and "trouble" in record:
                return record["host"], record["trouble"]
        return "", ""

    def behind(self, report: HostReport) -> list[Token]:
        """Return the host tokens of all machines that report under one host name."""
        candidates = map(self.state.tokens.get, report.senders) if report.senders else self.tokens.list()
        return [token for token in candidates if token and is_from(report, token)]

    def unheard(self, reports: Iterable[HostReport]) -> list[Token]:
        """Return the host tokens that have sent none of these reports."""
        unreported = {token.id: token for token in self.tokens.list() if host_of(token)}
        token_ids_by_host = defaultdict[tuple[str, str], list[str]](list)
        for token in unreported.values():
            token_ids_by_host[token.username, host_of(token)].append(token.id)
        for report in reports:
            for token_id in report.senders or token_ids_by_host[report.owner, report.report.host]:
                unreported.pop(token_id, None)
        return list(unreported.values())


def _may_move(certificate: Certificate) -> bool:
    """Return True if the server has the private key, so the certificate can be installed on any host."""
    return not (certificate.csr or certificate.acme_account)


def purpose_of(host: str) -> str:
    """Return the purpose of a host's token, which identifies the host later."""
    return f"{PURPOSE}{host}"


def host_of(token: Token) -> str:
    """Return the name of the host that a token was created for, or "" if it is not a host token."""
    return token.purpose.removeprefix(PURPOSE) if token.purpose.startswith(PURPOSE) else ""


def is_from(report: HostReport, token: Token) -> bool:
    """Return True if a report was sent with this host token.

    Until the report's senders are known, the host name decides.
    """
    host = host_of(token)
    is_sender = token.id in report.senders if report.senders else report.report.host == host
    return bool(host) and report.owner == token.username and is_sender


_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostTokens:
    """Binds host tokens to their certificates, where the binding is missing or outdated. Runs on the leader.

    A token that an earlier release created or wrote has only domain names. Names that were added to its certificate
    since then are not among them, so the certificate's history is searched too.
    """

    base: Base
    tokens: Tokens

    async def run_once(self) -> dict[str, int]:
        """Limit each legacy host token to the certificates that it was created for, if they still exist.

        Raises StorageUnavailable, StorageDenied.
        """
        unbound_tokens = defaultdict[str, list[Token]](list)  # by owner
        for token in filter(_has_only_names, self.tokens.list()):
            unbound_tokens[token.username].append(token)
        bound_count = 0
        for owner, tokens in unbound_tokens.items():
            certificates_by_pattern = defaultdict[str, list[Certificate]](list)  # by the domain pattern in their tokens
            async for certificate in Gently(self.base.state.certificates.of(owner)):
                certificates_by_pattern[compared_name(certificate).replace("*", "[*]")].append(certificate)
            for token in tokens:
                candidates = [
                    certificate for domain in token.domains for certificate in certificates_by_pattern[domain]
                ]
                certificate_keys = [
                    candidate.key for candidate in candidates if await self._was_for(token.write_access, candidate)
                ]
                if certificate_keys:
                    with suppress(TokenNotFound, StaleVersion):  # the token is being changed or revoked concurrently
                        await self.tokens.follow(token.id, certificate_keys)
                        _log.info(
                            "a host token from an earlier release now grants access to the listed certificates, "
                            "instead of to any certificate with the same domain name",
                            id=token.id,
                            certificates=certificate_keys,
                        )
                        bound_count += 1
        return {"tokens": bound_count}

    async def release(self, new: Certificate) -> None:
        """Remove a new certificate's storage key from host tokens whose names don't cover the certificate.

        Call this before storing a certificate under an unused key. An earlier certificate with other names may have had
        that key, and its hosts may have been retired with it. Raises StorageUnavailable, StorageDenied.
        """
        for _, token in tuple(self.base.state.tokens.items()):
            if new.key in token.certificates and not attrs.evolve(token, certificates=()).write_access.covers(new):
                with suppress(TokenNotFound, StaleVersion):
                    await self.tokens.follow(token.id, [key for key in token.certificates if key != new.key])

    async def _was_for(self, access: Access, one: Certificate) -> bool:
        """Return True if a token's access covers a certificate's current names, or those of an earlier version."""
        if access.covers(one) or not access.covers(replace(one, san="")):
            return access.covers(one)
        key = keys.certificate_key(self.base.prefix, one.id)
        with suppress(StorageDenied):  # permission to read the history is optional
            for version in takewhile(lambda entry: not entry.deleted, reversed(await self.base.storage.versions(key))):
                value = (await self.base.storage.get(key, version.version)).value
                with suppress(ValueError):
                    if value and access.covers(certificate_from_json(value)):
                        return True
        return False


def _has_only_names(token: Token) -> bool:
    """Return True for an enrolled host's token that has literal names, no wildcard patterns and no certificates."""
    patterns = "".join(token.domains).replace("[*]", "")
    return bool(host_of(token) and token.domains and not token.certificates) and not set(patterns) & set("*?[")
