"""Offboards a person: ends their sessions and credentials, and hands over the credentials that hosts still need."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress

import attrs
import msgspec

from acme_manager.common.errors import AcmeManagerError, Conflict, InvalidRequest, NotFound, TokenNotFound
from acme_manager.common.ports.acme_clients import AcmeAccountSummary, AcmeClientAdministration
from acme_manager.common.storage import keys
from acme_manager.domain.access.origin import UNKNOWN_ADMINISTRATOR, CredentialOrigin, Person
from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.access.token import Token, remove_creator_from_purpose
from acme_manager.domain.audit.entries import SYSTEM_ACTOR
from acme_manager.domain.audit.subjects import AuditSubject
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.relations import UNFINISHED_WORK
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.access.invitations import InvitationStore
from acme_manager.server.services.access.offboarding.access_review import (
    AccessReview,
    AccessReviewer,
    ObtainedCredentials,
)
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.pending_requests import PendingRequests
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.access.users.management import ActingAdministrator, UserManagement
from acme_manager.server.services.access.users.store import User, UserDirectory, UserRole
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.backup.revoked_credentials import RevokedCredentials
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsrStore
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps

AuditRecorder = Callable[[str, AuditSubject, str], None]
"""Records a step in the audit log, given the action, its subject and the owner."""
WaitingOrderCanceller = Callable[[Person], Awaitable[Sequence[CertificateId]]]
"""Cancels a person's orders that wait for a host, and returns their certificates."""


class UndecidedCredentials(Conflict):
    """A request does not say what happens to a credential that is in use."""


class InUseDecision(enum.StrEnum):
    """What happens to the credentials that are in use, and were not decided individually."""

    REFUSE = "refuse"
    HAND_OVER = "hand_over"
    END = "end"


@attrs.frozen(kw_only=True)
class OffboardingRequest:
    """Who is offboarded, and which administrator takes over. `force` accepts a person whom the server doesn't know.

    `hand_over` and `end` are the individual choices. With `demoted_uid`, that invited user stays as a viewer.
    """

    person: Person
    successor: CredentialOrigin
    administrator: ActingAdministrator
    hand_over: Collection[str]
    in_use: InUseDecision
    force: bool
    end: Collection[str] = ()
    demoted_uid: str = ""


class PendingOffboarding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What an administrator has confirmed: the credentials to end and to hand over, and the CSRs to cancel."""

    person: Person
    successor: CredentialOrigin
    ended_ids: tuple[str, ...]
    kept_ids: tuple[str, ...]
    csr_keys: tuple[str, ...]
    demoted_uid: str = ""


PENDING_OFFBOARDINGS = Declaration[PendingOffboarding](
    kind=keys.PENDING_OFFBOARDING,
    title="Offboardings in progress",
    entry_type=PendingOffboarding,
    layout=RecordPerKey(),
    sharing=None,
    retention=Retention("Until finished"),
    references=UNFINISHED_WORK,
)


@attrs.frozen(kw_only=True)
class NewSecret:
    """A token that was handed over with a new secret, and the hosts that need this secret."""

    token: Token
    bearer: str = attrs.field(repr=False)
    hosts: Sequence[str]


@attrs.define(kw_only=True)
class OffboardingResult:
    """The review from before the offboarding, and what was done, by ID.

    `error` says why the offboarding stopped early. It is not raised, because the new secrets would be lost.
    """

    review: AccessReview
    ended: list[str] = attrs.field(factory=list)
    handed_over: list[str] = attrs.field(factory=list)
    new_secrets: list[NewSecret] = attrs.field(factory=list)
    error: str = ""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Offboarding:
    """Offboards people on the leader."""

    deps: NodeDeps
    users: OffboardedUsers
    invited_users: UserManagement
    directory: UserDirectory
    reviewer: AccessReviewer
    tokens: Tokens
    invitations: InvitationStore
    csrs: PendingCsrStore
    acme_clients: AcmeClientAdministration
    audit: AuditLog
    pending: PendingRequests[PendingOffboarding]
    revoked: RevokedCredentials
    cancel_waiting_orders: WaitingOrderCanceller

    def find_invited_namesake(self, person: Person) -> User | None:
        """Return the invited user who has the name of an SSO user."""
        if person.has_api_key:
            return None
        return self.directory.find_actor(Person(person.name, has_api_key=True).actor_name)

    async def offboard(self, request: OffboardingRequest, record: AuditRecorder) -> OffboardingResult:
        """Offboard a person. Raises InvalidRequest, NotFound and Conflict before any change, and storage errors."""
        person = request.person
        review = await self.reviewer.review_person(person)
        self._check_person(request, review)
        kept_ids = self._choose_credentials_to_keep(request, review.credentials)
        pending = PendingOffboarding(
            person=person,
            successor=request.successor,
            ended_ids=tuple(sorted(review.credentials.ids - kept_ids)),
            kept_ids=tuple(sorted(kept_ids)),
            csr_keys=tuple(certificate.key for certificate in review.pending_csrs),
            demoted_uid=request.demoted_uid,
        )
        async with self.pending.record(compute_truncated_sha256(person.actor_name.casefold()), pending):
            if not person.has_api_key:
                await self.users.offboard(person.name, request.successor.creator)
            elif request.demoted_uid:
                await self.invited_users.set_role(request.demoted_uid, UserRole.VIEWER, request.administrator)
            elif review.user is not None:
                await self.invited_users.remove(review.user.uid, request.administrator)
            await self.tokens.wait_for_running_changes()
            credentials = await self.reviewer.find_credentials_of_person(person)  # the person may just have added one
            return await self._apply(pending, attrs.evolve(review, credentials=credentials), record)

    async def finish_interrupted(self) -> None:
        """As the leader, finish the offboardings that were interrupted. Raises the errors of storage."""
        await self.pending.finish_all(self._finish)

    async def _finish(self, pending: PendingOffboarding) -> None:
        """Do the confirmed steps, except for hand-overs with a new secret, which nobody would receive."""
        person = pending.person
        has_access = (
            self.reviewer.has_valid_api_key(person) if person.has_api_key else not self.users.is_offboarded(person.name)
        )
        user = self.directory.find_actor(person.actor_name)
        is_removed_or_demoted = user is None or (user.uid == pending.demoted_uid and user.role is UserRole.VIEWER)
        if has_access or not is_removed_or_demoted:
            return  # the request had no effect, or the person was readmitted
        review = await self.reviewer.review_person(person)
        kept_ids = set[str]() if self.users.is_offboarded(pending.successor.sso_user) else set(pending.kept_ids)
        kept_ids -= {
            reviewed.token.id for reviewed in review.credentials.tokens if not reviewed.keeps_secret_without(person)
        }
        confirmed = attrs.evolve(
            review,
            credentials=review.credentials.select({*pending.ended_ids, *kept_ids}),
            pending_csrs=[certificate for certificate in review.pending_csrs if certificate.key in pending.csr_keys],
        )

        def record(action: str, subject: AuditSubject, owner: str) -> None:
            operation = "demotion" if pending.demoted_uid else "offboarding"
            detail = f"interrupted {operation} of {person.name} by {pending.successor.creator}"
            self.audit.record_action(actor=SYSTEM_ACTOR, action=action, subject=subject, owner=owner, detail=detail)

        await self._apply(pending, confirmed, record)

    async def _apply(
        self, request: PendingOffboarding, review: AccessReview, record: AuditRecorder
    ) -> OffboardingResult:
        kept_ids = set(request.kept_ids)
        result = OffboardingResult(review=review)
        await self._end_credentials(request, kept_ids, result, record)
        for certificate in review.pending_csrs:  # otherwise, a colleague would buy a certificate for the person's key
            await self.csrs.delete_host_csr(certificate.id)
            record("certificate.cancel_csr", certificate.id, certificate.owner)
        for certificate_id in await self.cancel_waiting_orders(request.person):
            record("certificate.cancel_order", certificate_id, certificate_id.owner)
        await self._hand_over_accounts(request, kept_ids, result, record)
        await self._hand_over_tokens(request, kept_ids, result, record)
        if result.new_secrets and not result.error:
            await self._end_late_accounts(request.person, result, record)
        return result

    def _check_person(self, request: OffboardingRequest, review: AccessReview) -> None:
        person = request.person
        if person.has_obtained(request.successor):
            action = "demote" if request.demoted_uid else "offboard"
            raise Conflict(f"you can't {action} yourself: ask another administrator")
        if self.reviewer.has_valid_api_key(person) and review.user is not None:
            raise Conflict(
                f"nothing was changed, because an admin API key in config.yml also has the name '{person.name}': "
                "remove that key or change its 'purpose' on every node first. To revoke the user's key now, run: "
                f'acme-manager user reinvite "{person.name}"'
            )
        if self.reviewer.has_valid_api_key(person):
            raise Conflict(
                f"nothing was changed, because the admin API key '{person.name}' is still valid: remove the key from "
                "common.api_keys on every node first"
            )
        is_already_offboarded = not person.has_api_key and self.users.is_offboarded(person.name)
        if not (review.is_person_known or is_already_offboarded or request.force):
            namesake = self.find_invited_namesake(person)
            if namesake is not None:
                raise Conflict(
                    f"nothing was changed, because '{namesake.name}' is an invited user, not a known SSO user. Remove "
                    f'the user on the Users page, or run: acme-manager user remove "{namesake.name}"'
                )
            if review.has_api_key_namesake:
                raise InvalidRequest(
                    f"nothing was changed, because '{person.name}' is the name of an admin API key, not of a known SSO "
                    "user. Offboard the key's holder instead (--key-holder; in the API, 'api_key')",
                    "force",
                )
            if not review.history.is_complete:
                raise InvalidRequest(
                    "nothing was changed, because the search of the audit log was incomplete, and found no record of "
                    f"'{person.name}'. If the name is right, set 'force'",
                    "force",
                )
            raise InvalidRequest(
                f"nothing was changed, because the server has no record of '{person.name}'. Check the spelling against "
                "the audit log. If the name is right, set 'force'",
                "force",
            )

    def _choose_credentials_to_keep(self, request: OffboardingRequest, credentials: ObtainedCredentials) -> set[str]:
        """Return the IDs of the tokens and accounts to hand over. Raises InvalidRequest, Conflict."""
        tokens = [reviewed.token for reviewed in credentials.tokens]
        valid_ids = {token.id for token in tokens}
        valid_ids.update(account.id for account in credentials.accounts)
        kept_ids = set(request.hand_over)
        if not kept_ids <= valid_ids:  # the values are not quoted, because one may be a secret
            raise InvalidRequest(
                f"nothing was changed: 'hand_over' has an ID that is not a valid token or ACME account of "
                f"'{request.person.name}'. Take the IDs from the list of this person's credentials",
                "hand_over",
            )
        decided_ids = kept_ids.union(request.end)
        undecided_ids = [credential_id for credential_id in credentials.ids_in_use if credential_id not in decided_ids]
        if undecided_ids and request.in_use is InUseDecision.REFUSE:
            raise UndecidedCredentials(
                "nothing was changed, because these credentials are in use, or their usage is unknown: "
                f"{format_truncated_name_list(undecided_ids)}. Decide whether to hand them over or to end them "
                "(in the API, with 'in_use' or 'hand_over')"
            )
        if request.in_use is InUseDecision.HAND_OVER:
            kept_ids.update(undecided_ids)
        ending_token_ids = {token.id for token in tokens} - kept_ids
        for account in credentials.accounts:
            if account.id in kept_ids and account.token_id in ending_token_ids:
                raise InvalidRequest(
                    f"nothing was changed: the ACME account {account.id} ends with its token {account.token_id}. Hand "
                    "over the token too",
                    "hand_over",
                )
        return kept_ids

    async def _end_credentials(
        self, request: PendingOffboarding, kept_ids: Collection[str], result: OffboardingResult, record: AuditRecorder
    ) -> None:
        credentials = result.review.credentials
        ending_secrets = [
            reviewed.token
            for reviewed in credentials.tokens
            if reviewed.token.id not in kept_ids or not reviewed.keeps_secret_without(request.person)
        ]
        ending_accounts = [account for account in credentials.accounts if account.id not in kept_ids]
        await self.revoked.record(ending_secrets, [account.id for account in ending_accounts])
        for command in credentials.install_commands:
            with suppress(NotFound, Conflict):  # the command has just expired, or a host's token is on its way
                await self.invitations.cancel_invitation(command.id, request.successor.creator)
                record("host.cancel_invitation", command.audit_subject, command.owner)
                result.ended.append(command.id)
        for account in ending_accounts:
            await self._end_account(account, result, record)
        listing = self.tokens.create_path_listing()
        for reviewed in credentials.tokens:
            token = reviewed.token
            if token.id not in kept_ids:
                with suppress(TokenNotFound):  # revoked by another request
                    await self.tokens.revoke_token(token.id, listing=listing, recorded=token)
                    record("token.revoke", token, token.username)
                result.ended.append(token.id)

    async def _end_account(self, account: AcmeAccountSummary, result: OffboardingResult, record: AuditRecorder) -> None:
        await self.acme_clients.deactivate_account(account.id)
        record("acme_account.deactivate", Ref(kind=ObjectKind.ACME_ACCOUNT, name=account.id), account.owner)
        result.ended.append(account.id)

    async def _end_late_accounts(self, person: Person, result: OffboardingResult, record: AuditRecorder) -> None:
        """End the accounts that were registered with a token's old secret during the offboarding."""
        try:
            await self.tokens.wait_for_running_changes()
            for account in (await self.reviewer.find_credentials_of_person(person)).accounts:
                await self._end_account(account, result, record)
        except AcmeManagerError as error:
            result.error = f"new ACME accounts of '{person.name}' may remain: {error}. Repeat the request"

    async def _hand_over_accounts(
        self, request: PendingOffboarding, kept_ids: Collection[str], result: OffboardingResult, record: AuditRecorder
    ) -> None:
        for account in result.review.credentials.accounts:
            if account.id in kept_ids:
                origin = (account.origin or UNKNOWN_ADMINISTRATOR).with_creator_of(request.successor)
                await self.acme_clients.set_account_origin(account.id, origin)
                record("acme_account.hand_over", Ref(kind=ObjectKind.ACME_ACCOUNT, name=account.id), account.owner)
                result.handed_over.append(account.id)

    async def _hand_over_tokens(
        self, request: PendingOffboarding, kept_ids: Collection[str], result: OffboardingResult, record: AuditRecorder
    ) -> None:
        """Hand over tokens. A token whose secret the person has seen gets a new secret."""
        kept_tokens = [reviewed for reviewed in result.review.credentials.tokens if reviewed.token.id in kept_ids]
        person = request.person
        for reviewed in sorted(kept_tokens, key=lambda reviewed: not reviewed.keeps_secret_without(person)):
            token = reviewed.token
            try:
                if not reviewed.keeps_secret_without(person):
                    purpose = remove_creator_from_purpose(token.purpose) or "handed over"
                    rotated, bearer = await self.tokens.rotate_secret(
                        token.id, origin=request.successor, purpose=purpose, allow_expired=True
                    )
                    result.new_secrets.append(NewSecret(token=rotated, bearer=bearer, hosts=reviewed.hosts))
                if reviewed.keeps_secret_without(person) or token.provenance.enrolled_by:
                    await self.tokens.hand_over_keeping_secret(token.id, person, request.successor)
            except AcmeManagerError as error:
                if not result.new_secrets:
                    raise
                result.error = f"the token {token.id} was not handed over: {error}. Repeat the request"
                return
            record("token.hand_over", token, token.username)
            result.handed_over.append(token.id)
