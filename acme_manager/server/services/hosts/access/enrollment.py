"""Enrolls hosts: exchanges a single-use enrollment code for a token that can read one certificate and nothing else.

Enrollment codes are stored like node invitations. In place of the encrypted payload, the record holds the certificate's
storage key, which is not secret: the token is created only when the code is redeemed. A code for an issuer's roots and
CRLs holds only the owner, and its token can read no certificate.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial
from itertools import islice
from operator import attrgetter

import attrs
import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    Conflict,
    InvalidRequest,
    NotFound,
    TokenNotFound,
    Unavailable,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.binding import INSTALL_COMMAND_GRANT
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.holder import MachineKind
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.origin import INSTALL_COMMAND_PARENT, CredentialOrigin
from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import HOST_PURPOSE_PREFIX, Scope, Token
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate, CertificateId
from acme_manager.domain.hosts.sharing import explain_unshareable, is_shareable
from acme_manager.domain.relations import Relation
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.services.access.install_commands import (
    InstallCommandCreator,
    InstallCommands,
)
from acme_manager.server.services.access.invitations import (
    LEAKED_INSTALL_COMMAND_ADVICE,
    TRUSTED_ISSUER_FIELD,
    Invitation,
    InvitationStore,
)
from acme_manager.server.services.access.restricted_keys import RestrictedKeys
from acme_manager.server.services.access.tokens.installs import find_bound_certificate
from acme_manager.server.services.access.tokens.service import Tokens, build_token_patterns
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.hosts.access.sync_permissions import SyncPermissions
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.state import ClusterState

# Optional fields of an invitation:
_NAMES_FIELD = "names_digest"
_UID_FIELD = "certificate_uid"
_ISSUER_FIELD = "certificate_issuer"
_SYNC_PERMISSION_FIELD = "sync_permission"
_MAX_ERROR_CHARACTERS = 500  # of an enrollment error that a host reports


@attrs.frozen
class EnrollingHost:
    """A host that runs an install command, with any token that its agent already has.

    `token_hosts` have reported with that token. If `is_cloned`, another machine may use the token.
    """

    name: str
    token: Token | None = None
    machine_id: str = ""
    token_hosts: Collection[str] = ()
    is_cloned: bool = False

    @property
    def has_own_token(self) -> bool:
        """Whether the token was enrolled under this host's name, or only this host uses it, as after a rename."""
        if self.token is None or not self.token.rules.is_enrolled:
            return False
        return self.token.enrolled_host == self.name or (self.name in self.token_hosts and not self.is_cloned)

    def needs_new_token(self, owner: str) -> bool:
        """Return True without a token, and for a clone whose token allows only what install commands can grant."""
        if self.token is None:
            return True
        reads_nothing = self.token.only_installs and not self.token.bindings
        only_installs = (self.token.has_copied_patterns or reads_nothing) and set(self.token.scope) == {Scope.READ}
        return self.is_cloned and self.token.rules.is_enrolled and only_installs and self.token.username == owner

    def can_read(self, certificate: Certificate) -> bool:
        """Return True if the host's existing token covers a certificate."""
        return self.token is not None and self.token.read_access.covers(certificate)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostEnrollment:
    """Creates enrollment codes for administrators, and redeems them for `acme-manager-client setup`."""

    invitations: InvitationStore
    commands: InstallCommands
    tokens: Tokens
    state: ClusterState
    sync_permissions: SyncPermissions
    restricted_keys: RestrictedKeys

    async def create_enrollment_code(
        self, certificate: Certificate, creator: InstallCommandCreator, sync_permission: SyncPermission | None = None
    ) -> tuple[InvitationCode, datetime]:
        """Return a new enrollment code and its expiry time. Raises InvalidRequest, RateLimited and storage errors."""
        if not is_shareable(certificate):
            raise InvalidRequest(explain_unshareable(certificate))
        code = InvitationCode.generate()
        fields = {
            **creator.to_record_fields(),
            _NAMES_FIELD: _digest_names(certificate),
            _UID_FIELD: certificate.ref.uid,
            _ISSUER_FIELD: certificate.issuer,
        }
        if sync_permission is not None:
            fields[_SYNC_PERMISSION_FIELD] = msgspec.json.encode(sync_permission).decode()
        return code, await self.invitations.create_invitation(code.host_id, certificate.key, creator_fields=fields)

    async def create_trust_code(
        self, owner: str, issuer: str, creator: InstallCommandCreator
    ) -> tuple[InvitationCode, datetime]:
        """Return a code for an issuer's roots and CRLs, and its expiry time. Raises RateLimited."""
        code = InvitationCode.generate()
        fields = {**creator.to_record_fields(), TRUSTED_ISSUER_FIELD: issuer}
        return code, await self.invitations.create_invitation(code.host_id, owner, creator_fields=fields)

    def get_grant(self, invitation: Invitation) -> tuple[str, Certificate | None]:
        """Return a code's owner, and its certificate unless the code is for roots and CRLs.

        Raises Conflict if the code was used, AccessDenied, NotFound.
        """
        if invitation.trusted_issuer:
            owner = invitation.sealed_payload
            self.commands.require_authorized_creator(invitation)
            return owner, None
        certificate = self.get_invited_certificate(invitation)
        return certificate.owner, certificate

    def list_installable_certificates(self, access: CertificateAccessFilter, limit: int) -> list[Certificate]:
        """Return up to `limit` visible certificates that can be installed on a host."""
        visible = (certificate for _, certificate in self.state.certificates.items() if access.covers(certificate))
        return sorted(islice(filter(is_shareable, visible), limit), key=attrgetter("key"))

    def count_with_key_on_host(self, access: CertificateAccessFilter) -> int:
        """Return how many visible certificates of users can't be installed, because the server lacks their keys."""
        without_key = (
            certificate
            for _, certificate in self.state.certificates.items()
            if not is_shareable(certificate) and certificate.owner != SERVER_OWNER
        )
        return sum(map(access.covers, without_key))

    def get_invited_certificate(self, invitation: Invitation) -> Certificate:
        """Return the certificate that a code is for. Raises Conflict if the code was used, AccessDenied, NotFound."""
        if invitation.is_for_migration:
            raise Conflict(
                "this install command has no certificate, and needs `acme-manager-client setup --migrate`: run the "
                "complete install command, which upgrades an older agent"
            )
        try:
            key = invitation.sealed_payload
        except Conflict as error:
            if invitation.is_cancelled:
                raise
            raise Conflict(f"{error}. {LEAKED_INSTALL_COMMAND_ADVICE}") from None
        self.commands.require_authorized_creator(invitation)
        certificate = self.state.certificates.get(key)
        if certificate is None:
            raise NotFound(
                f"the certificate '{shorten_id(key)}' was deleted after the install command was created: request the "
                "certificate again, and then repeat the install command"
            )
        if certificate.key_token:  # the key has moved since the install command was created
            raise Conflict(explain_unshareable(certificate))
        if invitation.record.get(_NAMES_FIELD) not in {None, _digest_names(certificate)}:
            raise Conflict(
                f"the certificate '{shorten_id(key)}' has other names than when the install command was created: "
                "create a new install command"
            )
        is_successor = invitation.record.get(_UID_FIELD) not in {None, certificate.ref.uid}
        if is_successor and invitation.record.get(_ISSUER_FIELD) != certificate.issuer:
            raise Conflict(
                f"a certificate from another issuer has taken the ID '{shorten_id(key)}' since the install command was "
                "created: create a new install command"
            )
        return certificate

    async def enroll_host(self, invitation: Invitation, host: EnrollingHost, *, by: str) -> tuple[Token, str]:
        """Redeem an enrollment code, and return the host's token and its new bearer value.

        The bearer value is empty if the host keeps its token. Raises Conflict if the code was used or the host's token
        can't be given the certificate, NotFound, and the errors of `Tokens.create_token`.
        """
        owner, certificate = self.get_grant(invitation)
        certificates = [certificate] if certificate else []
        origin = InstallCommandCreator.from_invitation(invitation).origin
        by = f"{by}, by '{host.name}'"
        if host.token is None or host.needs_new_token(owner):
            async with self.creating_host_token(host, owner, certificates, origin, invitation.id) as (token, bearer):
                granted_token = await self._grant_offered_sync(invitation, host, token)
                # Redeem the invitation last, so that the code can be used again after a failure.
                await self.invitations.redeem_invitation(invitation, by)
            return granted_token, bearer
        needs_grant = certificate is not None and self.needs_grant(host, certificate)
        if certificate is not None:
            await self.tokens.add_further_grants(host.token.id, {certificate.ref.uid: [INSTALL_COMMAND_GRANT]})
        await self.invitations.redeem_invitation(invitation, by)
        token = host.token
        if needs_grant:
            self.commands.require_authorized_creator(invitation)  # the creator may have been offboarded meanwhile
            token = await self.tokens.grant_certificates(token.id, certificates, origin)
        return await self._grant_offered_sync(invitation, host, token), ""

    async def _grant_offered_sync(self, invitation: Invitation, host: EnrollingHost, token: Token) -> Token:
        if _SYNC_PERMISSION_FIELD not in invitation.record:
            return token
        permission = msgspec.json.decode(invitation.record[_SYNC_PERMISSION_FIELD], type=SyncPermission)
        return await self.grant_sync(host, token, permission, InstallCommandCreator.from_invitation(invitation))

    async def grant_sync(
        self, host: EnrollingHost, token: Token, permission: SyncPermission, creator: InstallCommandCreator
    ) -> Token:
        """Give a host's token the permission of its install command, and return the token.

        A token that can't have the permission, such as a shared token, stays unchanged, and the setup continues.
        Raises AccessDenied, TokenNotFound and storage errors.
        """
        may_be_shared = host.token is not None and host.token.id == token.id and host.is_cloned
        if may_be_shared or self.sync_permissions.explain_refusal(token, permission):
            return token
        async with self.tokens.track_change():
            self.commands.require_right_to_enroll(creator)
            return await self.sync_permissions.grant(token, permission)

    @asynccontextmanager
    async def creating_host_token(
        self,
        host: EnrollingHost,
        owner: str,
        certificates: Sequence[Certificate],
        origin: CredentialOrigin,
        command_id: str,
    ) -> AsyncIterator[tuple[Token, str]]:
        """Yield a new token for exactly these certificates, and its bearer value. An error revokes the token."""
        names, issuers = build_token_patterns(*certificates)
        params = TokenParams(
            username=owner,
            purpose=build_host_token_purpose(host.name),
            scope=(Scope.READ,),
            domains=names,
            issuers=issuers,
            machine=MachineKind.AGENT,
        )
        origin = origin.with_parent(f"{INSTALL_COMMAND_PARENT} {command_id}")
        token, bearer = await self.tokens.create_token(
            self.tokens.lifetimes.apply_machine_lifetime(params, origin),
            tuple(certificate.ref for certificate in certificates),
            origin=origin,
            host=host.name,
        )
        try:
            if host.token is not None:
                token = await self._copy_grants(host.token, token)
                token = await self._record_copied_token(host.token, token)
            yield token, bearer
        except AcmeManagerError:
            await self.tokens.revoke_token(token.id)  # noqa: ASYNC120 nobody has its secret
            raise

    def needs_grant(self, host: EnrollingHost, certificate: Certificate) -> bool:
        """Return True if a host's existing token has to gain a certificate. Raises Conflict if it must not."""
        current_token = host.token
        assert current_token is not None
        if current_token.username != certificate.owner:
            raise Conflict(
                f"the certificate is owned by '{certificate.owner}', but this host's agent is enrolled for "
                f"'{current_token.username}', and an agent can have only one owner. Choose a certificate owned by "
                f"'{current_token.username}'. To change the host's owner instead, run 'acme-manager host remove HOST "
                "--revoke-tokens', and repeat the install command. The host then gets no renewals of the previous "
                "owner's certificates"
            )
        is_key_refused = bool(self.restricted_keys.explain_refusal(current_token, certificate))
        is_readable = current_token.read_access.covers(certificate) and not is_key_refused
        is_own_token = host.has_own_token
        gets_binding = (is_own_token or set(host.token_hosts) == {host.name}) and self._can_add_binding(current_token)
        if Scope.READ not in current_token.scope or not (is_readable or is_own_token or gets_binding):
            raise Conflict(
                f"the token of this host's agent ({current_token.id}) may not read this certificate, and other hosts "
                "may use that token. Ask an administrator for a token that can read all certificates of this host "
                "('acme-manager token create --agent --install ID'), write the token to /etc/acme-manager/token, and "
                "run the install command again"
            )
        return not is_readable or (gets_binding and not current_token.read_access.find_binding(certificate))

    async def release_certificates(self, host: EnrollingHost, uids: Collection[str]) -> None:
        """End the access of a host's own token to certificates. Raises Conflict, TokenNotFound and storage errors."""
        assert host.token is not None
        if not host.token.rules.is_enrolled:
            raise Conflict("a person has created the token, and other hosts may use it")
        if host.is_cloned or not host.has_own_token:
            raise Conflict("another host or a clone of this host may use the token")

        def release(token: Token) -> Token:
            if not token.read_access.keys:  # without a read-only binding, patterns could also allow changes
                raise Conflict("the token also grants certificates by name, so check its `--domain` patterns too")
            return token.without_bindings(lambda binding: binding.uid in uids)

        await self.tokens.change_keeping_secret(host.token.id, release)

    async def _copy_grants(self, copied_token: Token, new_token: Token) -> Token:
        """Give a clone's new token the certificates of the copied token, and its choice of server keys."""
        if copied_token.uses_server_keys:
            new_token = await self.tokens.set_uses_server_keys(new_token.id, uses_server_keys=True)
        for certificate in filter(None, map(self.state.certificates.get, copied_token.certificates)):
            if copied_token.read_access.covers(certificate) and not new_token.read_access.covers(certificate):
                new_token = await self.tokens.grant_certificates(new_token.id, [certificate], copied_token.origin)
        return new_token

    async def _record_copied_token(self, copied_token: Token, new_token: Token) -> Token:
        """Let a clone's new token retract what the clone has reported with the copied token."""

        def record(token: Token) -> Token:
            return attrs.evolve(token, provenance=replace(token.provenance, copied_token_id=copied_token.id))

        await self.tokens.change_keeping_secret(new_token.id, record)
        return self.tokens.get_token(new_token.id)

    def _can_add_binding(self, token: Token) -> bool:
        """Return True if a restricted token can get a read-only binding, which leaves its patterns unchanged."""
        if token.certificates:
            return token.has_read_only_bindings
        is_requesting = not {Scope.CREATE, Scope.UPDATE}.isdisjoint(token.scope)
        return is_requesting and token.read_access.is_restricted

    async def record_enrollment_error(self, invitation: Invitation, host: str, error: str) -> str:
        """Store why a host can't use a code yet, for the page that shows the install command.

        Returns the error as displayed: printable characters only, and truncated.
        """
        sanitized = "".join(character if character.isprintable() else " " for character in error)[
            :_MAX_ERROR_CHARACTERS
        ]
        await self.invitations.annotate_invitation(invitation, {"host": host, "trouble": sanitized})
        return sanitized

    async def get_enrollment_error(self, invitation_id: str) -> tuple[str, str]:
        """Return the host that failed to use a code, and the error.

        Both are empty if no host has failed, or if the code was used.
        """
        with suppress(NotFound, Unavailable):  # the rest of the page needs no storage
            record = (await self.invitations.get_invitation(invitation_id)).record
            if "sealed" in record and "trouble" in record:
                return record["host"], record["trouble"]
        return "", ""


def _digest_names(certificate: Certificate) -> str:
    return compute_truncated_sha256(",".join(sorted(map(str, certificate.identifiers))))


def build_host_token_purpose(host: str) -> str:
    """Return the purpose of a host's token."""
    return f"{HOST_PURPOSE_PREFIX}{host}"


_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostTokenBinder:
    """Keeps the bindings of host tokens current when their certificates change. Runs on the leader."""

    deps: NodeDeps
    tokens: Tokens
    audit: AuditLog

    async def prepare_for_replacement(self, id: CertificateId) -> None:
        """Store a certificate's last issuer and names in its bindings, so that these accept a replacement.

        Call this before a deletion, because a revocation destroys the record. An error does not stop the deletion.
        """
        certificate = self.deps.state.certificates.get(id.key)
        if certificate is None:
            return
        try:
            await self._change_bound_tokens(certificate.ref.uid, partial(_record_issuer_and_names, certificate))
        except AcmeManagerError as error:
            _log.warning(
                "the tokens that install a deleted certificate could not be updated. If a host does not get the "
                "certificate's replacement, run a new install command on that host",
                key=id.key,
                error=error,
            )

    async def update_bindings(self, certificate: Certificate) -> None:
        """Let bindings follow a replacement or a rename, and end them at a transfer.

        Call this before storing a certificate under an unused ID. Raises storage errors, StaleVersion.
        """
        for name in (certificate.ref.uid, certificate.key):
            await self._change_bound_tokens(name, partial(self._follow_certificate, certificate))

    async def _change_bound_tokens(self, uid_or_key: str, change: Callable[[Token], Token]) -> None:
        bound_tokens = await self.deps.references.find_records(
            Relation.TOKEN_BOUND_TO_CERTIFICATE, uid_or_key, self.deps.state.tokens
        )
        async for token in CooperativeIterator(bound_tokens):
            with suppress(TokenNotFound):
                await self.bind_token(token, change)

    def _follow_certificate(self, certificate: Certificate, token: Token) -> Token:
        """Return a token with the bindings that it has once a certificate is stored under an unused ID."""
        is_covered = _is_covered_by_copied_patterns(certificate, token)
        bindings = []
        for binding in token.bindings:
            bound = find_bound_certificate(self.deps, binding)
            if binding.key == certificate.key and bound is None:
                if is_covered or binding.accepts_replacement(certificate):
                    bindings.append(replace(binding, uid=certificate.ref.uid))
                else:
                    bindings.append(binding)
            elif binding.uid != certificate.ref.uid:
                bindings.append(binding)
            elif certificate.owner == token.username:
                former_key = bound.key if bound else binding.key
                moved = replace(binding, key=certificate.key, former_key=former_key, granted_as=binding.granted_id)
                bindings.append(moved)
        return token.with_bindings(bindings) if token.certificates else token

    async def bind_token(self, token: Token, change: Callable[[Token], Token]) -> None:
        """Store and audit a change of a token's bindings. Raises TokenNotFound, StaleVersion and storage errors."""
        changed = change(token)
        if changed != token:
            detail = " ".join(sorted(binding.key for binding in changed.bindings))
            with record_system_change(self.audit, "token.bind", token, detail):
                await self.tokens.change_keeping_secret(token.id, change)


def _is_covered_by_copied_patterns(certificate: Certificate, token: Token) -> bool:
    patterns = CertificateAccessFilter(token.username, token.domains, token.issuers)
    return token.has_copied_patterns and patterns.covers(certificate)


def _record_issuer_and_names(certificate: Certificate, token: Token) -> Token:
    """Return the token with a binding that accepts a replacement of the certificate as it is now."""
    bound = token.granted_access.find_binding(certificate)
    if bound is None or bound.accepts_replacement(certificate) or _is_covered_by_copied_patterns(certificate, token):
        return token
    updated = bound.with_issuer_and_names(certificate)
    return token.with_bindings(updated if binding == bound else binding for binding in token.bindings)
