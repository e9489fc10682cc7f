"""The tokens of hosts, and the codes that they get them for: each is for one certificate, and reaches nothing else.

They are stored like the invitations of nodes. What those have encrypted is here the certificate's key, which is no
secret: the token is made when the code is used.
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
"""How the purpose of a host's own token begins."""
_NOT_YOU = (
    "If you did not use it, lock out the host that did on the server's Hosts page, and replace the certificate's key"
)
_LONGEST = 500  # characters of what is in the way


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostCodes:
    """Made for administrators, used by `acme-manager-client setup`."""

    invitations: Invitations
    tokens: Tokens
    state: State

    async def make(
        self, certificate: Certificate, *, actor: str = "", actor_purpose: str = ""
    ) -> tuple[InvitationCode, datetime]:
        """Return a new code, and when it expires. Raises InvalidRequest, and what storage does.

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
        """Return the certificates that hosts can get, at most so many of those in reach."""
        seen = (one for _, one in self.state.certificates.items() if access.covers(one))
        found = (one for one in seen if _may_move(one) and one.owner != OWNER)
        return sorted(islice(found, most), key=attrgetter("key"))

    def count_with_key_on_host(self, access: Access) -> int:
        """Return how many visible certificates are not offered, because the server does not have their keys."""
        without_key = (certificate for _, certificate in self.state.certificates.items() if not _may_move(certificate))
        return sum(map(access.covers, without_key))

    def certificate(self, invitation: Invitation) -> Certificate:
        """Return the certificate that a code is for. Raises Conflict if the code was used, and NotFound."""
        try:
            key = invitation.sealed
        except Conflict as error:
            raise Conflict(f"{error}. {_NOT_YOU}") from None
        found = self.state.certificates.get(key)
        if found is None:
            raise NotFound(
                f"the certificate '{key}' was deleted after the install command was created: request the certificate "
                "again, and create a new install command"
            )
        return found

    async def admit(self, invitation: Invitation, host: str, present: Token | None, *, by: str) -> tuple[Token, str]:
        """Return the host's token, and its new bearer value; that is empty if it goes on with its `present` token.

        Raises Conflict if the code was used, or if the present token can't have the certificate; NotFound; and what
        Tokens.create raises.
        """
        certificate, purpose, by = self.certificate(invitation), purpose_of(host), f"{by}, by '{host}'"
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
        reads = Scope.READ in present.scope
        if not (reads and present.read_access.covers(certificate)) and not (reads and present.purpose == purpose):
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
        """Keep why a host can't use a code yet, for the page that shows the line, and return it as it is shown."""
        shown = "".join(one if one.isprintable() else " " for one in trouble)[:_LONGEST]
        await self.invitations.note(invitation, {"host": host, "trouble": shown})
        return shown

    async def trouble(self, id: str) -> tuple[str, str]:
        """Return the host that could not use a code, and why; both are empty if there is none, or if it was used."""
        with suppress(NotFound, Unavailable):  # the rest of the page needs no storage
            record = (await self.invitations.find(id)).record
            if "sealed" in record and "trouble" in record:
                return record["host"], record["trouble"]
        return "", ""

    def behind(self, report: HostReport) -> list[Token]:
        """Return the own tokens of the machines that report as one host."""
        known = map(self.state.tokens.get, report.senders) if report.senders else self.tokens.list()
        return [one for one in known if one and is_from(report, one)]

    def unheard(self, reports: Iterable[HostReport]) -> list[Token]:
        """Return the own tokens of machines from which none of these reports is."""
        found = {one.id: one for one in self.tokens.list() if host_of(one)}
        names = defaultdict[tuple[str, str], list[str]](list)
        for one in found.values():
            names[one.username, host_of(one)].append(one.id)
        for report in reports:
            for id in report.senders or names[report.owner, report.report.host]:
                found.pop(id, None)
        return list(found.values())


def _may_move(certificate: Certificate) -> bool:
    """Return whether the server has the private key."""
    return not (certificate.csr or certificate.acme_account)


def purpose_of(host: str) -> str:
    """Return the purpose of a host's own token, by which it is found again."""
    return f"{PURPOSE}{host}"


def host_of(token: Token) -> str:
    """Return the host whose own token it is; empty: none."""
    return token.purpose.removeprefix(PURPOSE) if token.purpose.startswith(PURPOSE) else ""


def is_from(report: HostReport, token: Token) -> bool:
    """Return whether a report is from a machine with a token of its own; until its senders are known, by the name."""
    host = host_of(token)
    known = token.id in report.senders if report.senders else report.report.host == host
    return bool(host) and report.owner == token.username and known


_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostTokens:
    """Which certificates these tokens were made for, where that is not known yet, or no longer true.

    A token has only names if an earlier release has made or written it. Names that somebody has given to its
    certificate since then are not among them, but the certificate's history has the others.

    Used by the leader.
    """

    base: Base
    tokens: Tokens

    async def run_once(self) -> dict[str, int]:
        """Have these tokens reach exactly the certificates that they were made for, if they still exist.

        Raises StorageUnavailable, StorageDenied.
        """
        left = defaultdict[str, list[Token]](list)  # by owner
        for token in filter(_has_only_names, self.tokens.list()):
            left[token.username].append(token)
        done = 0
        for owner, tokens in left.items():
            named = defaultdict[str, list[Certificate]](list)  # by what their tokens have
            async for one in Gently(self.base.state.certificates.of(owner)):
                named[compared_name(one).replace("*", "[*]")].append(one)
            for token in tokens:
                near = [one for domain in token.domains for one in named[domain]]
                if found := [one.key for one in near if await self._was_for(token.write_access, one)]:
                    with suppress(TokenNotFound, StaleVersion):  # somebody changes or revokes it right now
                        await self.tokens.follow(token.id, found)
                        _log.info(
                            "a host token from an earlier release now grants access to the listed certificates, "
                            "instead of to any certificate with the same domain name",
                            id=token.id,
                            certificates=found,
                        )
                        done += 1
        return {"tokens": done}

    async def release(self, new: Certificate) -> None:
        """Before a certificate is stored whose key is free, take it from hosts of an earlier one with another name.

        They may have been given up together with that. Raises StorageUnavailable, StorageDenied.
        """
        for _, token in tuple(self.base.state.tokens.items()):
            if new.key in token.certificates and not attrs.evolve(token, certificates=()).write_access.covers(new):
                with suppress(TokenNotFound, StaleVersion):
                    await self.tokens.follow(token.id, [one for one in token.certificates if one != new.key])

    async def _was_for(self, access: Access, one: Certificate) -> bool:
        """Return whether a token reaches a certificate by its names, or by those that it had before."""
        if access.covers(one) or not access.covers(replace(one, san="")):
            return access.covers(one)
        key = keys.certificate_key(self.base.prefix, one.id)
        with suppress(StorageDenied):  # nobody has to let us read the history
            for version in takewhile(lambda one: not one.deleted, reversed(await self.base.storage.versions(key))):
                value = (await self.base.storage.get(key, version.version)).value
                with suppress(ValueError):
                    if value and access.covers(certificate_from_json(value)):
                        return True
        return False


def _has_only_names(token: Token) -> bool:
    """Return whether it is as a host gets it for a code, and not one with patterns that people have chosen."""
    patterns = "".join(token.domains).replace("[*]", "")
    return bool(host_of(token) and token.domains and not token.certificates) and not set(patterns) & set("*?[")
