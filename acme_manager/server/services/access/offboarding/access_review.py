"""Finds everything that a person, a token or a team has obtained: credentials, and private keys. Read-only."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import Protocol

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import NotFound
from acme_manager.common.ports.acme_clients import AcmeAccountSummary, AcmeClientQueries
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter, normalize_primary_name
from acme_manager.domain.access.origin import Person
from acme_manager.domain.access.pattern_index import PatternIndex
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import MANAGED_KEY_HOLDERS
from acme_manager.domain.certificates.identity import is_same_certificate
from acme_manager.domain.relations import Relation
from acme_manager.server.services.access.install_commands import InstallCommands, OpenInstallCommand
from acme_manager.server.services.access.offboarding.access_history import AccessHistory, read_access_history
from acme_manager.server.services.access.offboarding.downloaded_keys import DownloadedKeys
from acme_manager.server.services.access.users.store import User, UserDirectory
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsrStore
from acme_manager.server.services.revocation.shared_keys import SharedKeyFinder
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.runtime.dependencies import NodeDeps


class TokenUserLookup(Protocol):
    """Finds the hosts and ACME accounts that use a token."""

    def get_host_names_by_key(self, token: Token) -> Mapping[str, str]:
        """Return the names of the hosts that have reported with a token, by the keys of their reports."""

    async def list_account_ids(self, token: Token) -> Sequence[str]:
        """Return the IDs of the ACME accounts that were registered with a token, including ended accounts."""


class Usage(Protocol):
    """The verdict of the impact analysis, which is a layer above this package."""

    @property
    def in_use(self) -> bool:
        """Whether a dependent is known."""

    @property
    def usage_unknown(self) -> bool:
        """Whether records of use are lost or unreadable."""


RevocationAnalyzer = Callable[[Sequence[Token]], Awaitable[Sequence[Usage]]]


@attrs.frozen(kw_only=True)
class ReviewedToken:
    """A token, and the hosts that have reported with it. Its usage is that of the impact of its revocation."""

    token: Token
    hosts: Sequence[str]
    endpoint_count: int  # the monitored endpoints that these hosts check
    is_in_use: bool
    last_used_at: datetime | None  # by any client
    is_usage_unknown: bool  # records of use are lost or unreadable

    def keeps_secret_without(self, person: Person | None) -> bool:
        """Return True if a hand-over keeps the secret, because the server has never shown it to the person."""
        if self.token.rules.is_enrolled and self.token.origin.is_install_command:
            return True
        return person is not None and not person.has_obtained(self.token.origin)


@attrs.frozen(kw_only=True)
class ObtainedCredentials:
    """The credentials that still exist. `ended_accounts` no longer work, but their clients keep their certificates."""

    tokens: Sequence[ReviewedToken]
    accounts: Sequence[AcmeAccountSummary]
    ended_accounts: Sequence[AcmeAccountSummary]
    install_commands: Sequence[OpenInstallCommand] = ()

    def select(self, ids: set[str]) -> ObtainedCredentials:
        """Return only the tokens, active accounts and install commands that have these IDs."""
        return ObtainedCredentials(
            tokens=[reviewed for reviewed in self.tokens if reviewed.token.id in ids],
            accounts=[account for account in self.accounts if account.id in ids],
            ended_accounts=(),
            install_commands=[command for command in self.install_commands if command.id in ids],
        )

    @property
    def ids(self) -> set[str]:
        """The IDs of the tokens, active accounts and install commands."""
        return {
            *(reviewed.token.id for reviewed in self.tokens),
            *(account.id for account in self.accounts),
            *(command.id for command in self.install_commands),
        }

    @property
    def ids_in_use(self) -> list[str]:
        """The IDs of the tokens and ACME accounts that are in use, or whose usage is unknown."""
        token_ids = [reviewed.token.id for reviewed in self.tokens if reviewed.is_in_use or reviewed.is_usage_unknown]
        return [*token_ids, *(account.id for account in self.accounts if account.is_in_use)]


@attrs.frozen(kw_only=True)
class AccessReview:
    """The credentials of a person, token or team, and the certificates whose private keys they may have.

    - `downloadable_keys`: certificates with a key that they have downloaded, or could have downloaded, and the
      certificates whose host keys belong to their tokens. A replacement of the key ends their access to both kinds.
    - `own_keys`: certificates that they have requested with a key of their own.
    - `pending_csrs`: CSRs for a key of their own that wait for an imported certificate.
    - `deleted_certificates`: certificates of both kinds that were deleted without revocation, and are still valid.
    - `unattributed_tokens`: tokens that a person may also know, but that are not recorded as theirs.
    - `user`: the invited user who is this person.
    - `related_users`: other invited users whose valid API keys or links a person may have, even after an offboarding.
    - `unused_invitations`: the users with a valid link from a person, which an offboarding ends.
    - `has_api_key_namesake`: an admin API key with an SSO user's name is configured, or has left credentials.
    """

    credentials: ObtainedCredentials
    downloadable_keys: Sequence[Certificate]
    own_keys: Sequence[Certificate]
    pending_csrs: Sequence[Certificate]
    deleted_certificates: Sequence[Certificate]
    history: AccessHistory
    is_key_search_complete: bool
    unattributed_tokens: Sequence[Token] = ()
    user: User | None = None
    related_users: Sequence[User] = ()
    unused_invitations: Sequence[User] = ()
    has_api_key_namesake: bool = False

    @property
    def is_person_known(self) -> bool:
        """Whether the review has found any record of the person. An incomplete history may lack the only record."""
        credentials = self.credentials
        has_credentials = credentials.tokens or credentials.accounts or credentials.install_commands
        return self.history.has_person_acted or bool(has_credentials) or self.user is not None


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AccessReviewer:
    """Builds access reviews on any node. Methods raise StillStarting and the errors of storage."""

    deps: NodeDeps
    audit: AuditLog
    fetches: CertificateFetchLog
    acme_clients: AcmeClientQueries
    install_commands: InstallCommands
    unrevoked: UnrevokedCertificates
    shared_keys: SharedKeyFinder
    csrs: PendingCsrStore
    token_users: TokenUserLookup
    users: UserDirectory
    has_valid_key_or_link: Callable[[User], bool]
    analyze_revocations: RevocationAnalyzer

    async def find_credentials_of_person(self, person: Person) -> ObtainedCredentials:
        """Return a person's credentials. An account of unknown origin counts as that of its token's creator."""
        actor_name = person.actor_name.casefold()
        tokens = await self._find_tokens(Relation.TOKEN_OBTAINED_BY_USER, actor_name)
        accounts = await self._find_accounts(Relation.ACCOUNT_OBTAINED_BY_USER, actor_name)
        async for token in CooperativeIterator(tokens):
            if person.has_obtained(token.origin):
                bound = await self.acme_clients.list_accounts(await self.token_users.list_account_ids(token))
                accounts += (account for account in bound if account.origin is None)
        commands = await self.install_commands.list_open_commands()
        return await self._collect_credentials(
            tokens, accounts, [command for command in commands if person.has_obtained(command.origin)]
        )

    async def review_person(self, person: Person) -> AccessReview:
        """Review a person's current credentials, and their earlier logins and tokens."""
        credentials = await self.find_credentials_of_person(person)
        history = await read_access_history(self.audit, person)
        token_ids = {reviewed.token.id for reviewed in credentials.tokens}
        token_origins = CooperativeIterator(reviewed.token.origin for reviewed in credentials.tokens)
        origins = [origin async for origin in token_origins if person.has_obtained(origin)]
        origins += [command.origin for command in credentials.install_commands]
        origins += filter(None, (account.origin for account in credentials.accounts))
        owners = {*history.login_owners, *(origin.team for origin in origins)} - {""}
        filters = [CertificateAccessFilter(owner) for owner in owners]
        filters += _select_by_keys(history.installable_certificates | history.imported_by_person)
        review = await self._build_review(credentials, history, token_ids | history.obtained_token_ids, filters)
        may_be_administrator = person.has_api_key or "" in history.login_owners
        unattributed = [
            token
            async for token in self.deps.state.tokens.iter_records_cooperatively()
            if token.id not in token_ids
            and (
                token.username.casefold() == person.name.casefold()
                or ((may_be_administrator or token.username in owners) and self._has_unknown_origin(token))
            )
        ]
        related_users = []
        unused_invitations = []
        for related in filter(self.has_valid_key_or_link, self.users.list_related(person)):
            if related.link is not None and person.has_actor_name(related.invited_by):
                unused_invitations.append(related)
            else:
                related_users.append(related)
        return attrs.evolve(
            review,
            unattributed_tokens=unattributed,
            user=self.users.find_actor(person.actor_name),
            related_users=related_users,
            unused_invitations=unused_invitations,
            has_api_key_namesake=await self._has_api_key_namesake(person),
        )

    def has_valid_api_key(self, person: Person) -> bool:
        """Return True if the person's admin API key is still in this node's configuration."""
        valid_keys = self.deps.settings.valid_api_keys(self.deps.clock.now())
        return person.has_api_key and any(key.purpose.casefold() == person.name.casefold() for key in valid_keys)

    async def _has_api_key_namesake(self, person: Person) -> bool:
        key_holder = Person(person.name, has_api_key=True)
        if person.has_api_key or self.users.find_actor(key_holder.actor_name):  # listed in `related_users`
            return False
        return self.has_valid_api_key(key_holder) or bool((await self.find_credentials_of_person(key_holder)).ids)

    async def review_token(self, token_id: str) -> AccessReview:
        """Review a token. Of a revoked token only the owner is known, so all of its keys count. Raises NotFound."""
        self.deps.state.require_loaded()
        token = self.deps.state.tokens.get(token_id)
        tokens = [token] if token else []
        history = await read_access_history(self.audit)
        if history.is_complete and not tokens and token_id not in history.owner_by_token:
            raise NotFound(
                "neither the server nor its audit log knows a token with this ID: check the ID, or review the team "
                "that owned the token"
            )
        credentials = await self._collect_credentials(
            tokens, await self._find_accounts(Relation.ACCOUNT_BOUND_TO_TOKEN, token_id)
        )
        return await self._build_review(credentials, history, {token_id}, ())

    async def review_team(self, owner: str) -> AccessReview:
        """Review an owner, whether or not its team still exists. Raises NotFound if nothing is left of the owner."""
        tokens = await self._find_tokens(Relation.TOKEN_OF_TEAM, owner)
        history = await read_access_history(self.audit)
        commands = await self.install_commands.list_open_commands()
        credentials = await self._collect_credentials(
            tokens,
            await self._find_accounts(Relation.ACCOUNT_OF_TEAM, owner),
            [command for command in commands if command.owner == owner],
        )
        everything = [CertificateAccessFilter(owner)]
        token_ids = {token.id for token in tokens}
        token_ids.update(token_id for token_id, token_owner in history.owner_by_token.items() if token_owner == owner)
        review = await self._find_keys(
            credentials, history, token_ids, server_keys=everything, own_keys=everything, host_keys=everything
        )
        has_keys = review.downloadable_keys or review.own_keys or review.pending_csrs or review.deleted_certificates
        if history.is_complete and not tokens and not has_keys and self.deps.state.teams.get(owner) is None:
            raise NotFound(f"there is no team '{owner}', and no token or certificate has this owner: check the name")
        return review

    async def _find_tokens(self, relation: Relation, name: str) -> list[Token]:
        self.deps.state.require_loaded()
        return await self.deps.references.find_records(relation, name, self.deps.state.tokens)

    async def _find_accounts(self, relation: Relation, name: str) -> list[AcmeAccountSummary]:
        return list(await self.acme_clients.list_accounts(await self.deps.references.find_keys(relation, name)))

    def _has_unknown_origin(self, token: Token) -> bool:
        account_origins = self.acme_clients.get_active_account_origins(token.id).values()
        return not token.creator or None in account_origins

    async def _collect_credentials(
        self,
        tokens: Sequence[Token],
        accounts: Sequence[AcmeAccountSummary],
        install_commands: Sequence[OpenInstallCommand] = (),
    ) -> ObtainedCredentials:
        references = self.deps.references
        usages = await self.analyze_revocations(tokens)
        reviewed_tokens = []
        async for token, usage in CooperativeIterator(zip(tokens, usages, strict=True)):
            hosts = self.token_users.get_host_names_by_key(token)
            endpoints = [
                await references.find_keys(Relation.ENDPOINT_CHECKED_BY_HOST, host_key)
                async for host_key in CooperativeIterator(hosts)
            ]
            reviewed_tokens.append(
                ReviewedToken(
                    token=token,
                    hosts=list(hosts.values()),
                    endpoint_count=sum(map(len, endpoints)),
                    is_in_use=usage.in_use,
                    last_used_at=self.fetches.last_token_activity(token.id),
                    is_usage_unknown=usage.usage_unknown,
                )
            )
        return ObtainedCredentials(
            tokens=reviewed_tokens,
            accounts=[account for account in accounts if account.is_active],
            ended_accounts=[account for account in accounts if not account.is_active],
            install_commands=install_commands,
        )

    async def _build_review(
        self,
        credentials: ObtainedCredentials,
        history: AccessHistory,
        token_ids: Collection[str],
        filters: Iterable[CertificateAccessFilter],
    ) -> AccessReview:
        """Add the keys that `filters` select, and the keys that the tokens and the accounts could obtain."""
        token_filters = filter(None, (self._get_key_access(token_id, history) for token_id in token_ids))
        # The response to a token's request contains the key, even if the token can't read.
        requested_by_tokens = history.list_requested_by_tokens(token_ids)
        requested_keys = history.requested_by_person | requested_by_tokens
        for account in (*credentials.accounts, *credentials.ended_accounts):
            requested_keys.update(account.certificates)
        return await self._find_keys(
            credentials,
            history,
            token_ids,
            server_keys=chain(filters, token_filters, _select_by_keys(requested_by_tokens)),
            own_keys=_select_by_keys(requested_keys),
        )

    def _get_key_access(self, token_id: str, history: AccessHistory) -> CertificateAccessFilter | None:
        """Return the certificates whose keys a token can obtain. The response to a renewal contains the key too."""
        token = self.deps.state.tokens.get(token_id)
        if token is None:
            owner = history.owner_by_token.get(token_id)
            return None if owner is None else CertificateAccessFilter(owner)
        if Scope.READ in token.scope:
            return token.read_access
        return token.write_access if Scope.UPDATE in token.scope else None

    async def _find_keys(
        self,
        credentials: ObtainedCredentials,
        history: AccessHistory,
        token_ids: Collection[str],
        *,
        server_keys: Iterable[CertificateAccessFilter],
        own_keys: Iterable[CertificateAccessFilter],
        host_keys: Iterable[CertificateAccessFilter] = (),
    ) -> AccessReview:
        """Complete a review with the downloaded keys, and with what the filters select now or before a transfer.

        The host keys of the tokens count too. A request or an edit gives nobody a host key.
        """
        with_server_key = _CertificateSelection(history.former_keys)
        await with_server_key.add_filters(server_keys)
        with_csr = _CertificateSelection(history.former_keys)
        await with_csr.add_filters(own_keys)
        with_host_key = _CertificateSelection(history.former_keys)
        await with_host_key.add_filters(host_keys)
        downloaded = DownloadedKeys()

        def has_downloadable_key(certificate: Certificate) -> bool:
            if downloaded.includes(certificate):
                return True
            if certificate.key_token:
                return certificate.key_token in token_ids or with_host_key.includes(certificate)
            return certificate.is_key_on_server and with_server_key.includes(certificate)

        def has_own_key(certificate: Certificate) -> bool:
            return certificate.key_holder not in MANAGED_KEY_HOLDERS and with_csr.includes(certificate)

        def is_selected(certificate: Certificate) -> bool:
            return has_downloadable_key(certificate) or has_own_key(certificate)

        await downloaded.search(
            self.deps.state, self.shared_keys, history.iter_downloads(token_ids), has_downloadable_key
        )
        await with_server_key.add_filters(_select_by_keys(downloaded.ids_without_uid))
        downloadable = []
        requested_with_csr = []
        async for certificate in self.deps.state.certificates.iter_records_cooperatively():
            if has_downloadable_key(certificate):
                downloadable.append(certificate)
            if has_own_key(certificate):
                requested_with_csr.append(certificate)
        owners = with_server_key.list_owners() | with_csr.list_owners() | downloaded.owners
        pending_csrs = [
            pending.certificate
            for owner in sorted(with_csr.list_owners())
            async for pending in CooperativeIterator(await self.csrs.list_of_owner(owner))
            if not pending.private_key and with_csr.includes(pending.certificate)
        ]
        return AccessReview(
            credentials=credentials,
            downloadable_keys=downloadable,
            own_keys=requested_with_csr,
            pending_csrs=pending_csrs,
            deleted_certificates=await self._find_deleted(owners, is_selected, history),
            history=history,
            is_key_search_complete=downloaded.is_complete,
        )

    async def _find_deleted(
        self, owners: Collection[str], is_selected: Callable[[Certificate], bool], history: AccessHistory
    ) -> list[Certificate]:
        """Return each selected certificate that is deleted and still valid, even if another certificate has its ID."""
        certificates = self.deps.state.certificates
        deleted_by_uid = dict[str, Certificate]()
        for owner in sorted(owners):
            async for copy in CooperativeIterator(await self.unrevoked.list_certificates_of_owner(owner)):
                current = certificates.get(copy.key)
                if not is_selected(copy) or (current is not None and is_same_certificate(current, copy)):
                    continue
                # A renamed successor takes a copy along. Prefer the ID under which the certificate was deleted.
                if copy.ref.uid not in deleted_by_uid or copy.key not in history.former_keys:
                    deleted_by_uid[copy.ref.uid] = copy
        if deleted_by_uid:
            async for certificate in certificates.iter_records_cooperatively():
                deleted_by_uid.pop(certificate.uid, None)  # restored under another ID
        return sorted(deleted_by_uid.values(), key=lambda certificate: certificate.key)


class _CertificateSelection:
    """The union of access filters. It also includes the certificates that a filter covered before their transfer."""

    def __init__(self, former_keys: Mapping[str, Collection[str]]) -> None:
        self._former_keys = former_keys
        self._filters_by_key = defaultdict[str, list[CertificateAccessFilter]](list)
        self._filters: list[CertificateAccessFilter] = []
        self._filters_by_owner = defaultdict[str, PatternIndex[int]](PatternIndex)  # with positions in `_filters`

    async def add_filters(self, filters: Iterable[CertificateAccessFilter]) -> None:
        """Include the certificates that these filters cover."""
        added = set[CertificateAccessFilter]()
        async for access in CooperativeIterator(filters):
            for key in access.lookup_keys:
                self._filters_by_key[key].append(access)
            if not access.keys and access not in added:
                added.add(access)
                self._filters_by_owner[access.owner or ""].add(len(self._filters), access.domains or ("*",))
                self._filters.append(access)

    def list_owners(self) -> set[str]:
        """Return the owners of the certificates that may be included."""
        owners = {*self._filters_by_owner, *map(_get_owner, self._filters_by_key)}
        for key, former_keys in self._former_keys.items():
            if any(
                former in self._filters_by_key or _get_owner(former) in self._filters_by_owner for former in former_keys
            ):
                owners.add(_get_owner(key))
        return owners - {""}

    def includes(self, certificate: Certificate) -> bool:
        """Return True if a filter covers the certificate under its current ID, or under a former ID."""
        for key in (certificate.key, *self._former_keys.get(certificate.key, ())):
            for access in self._filters_by_key.get(key, ()):
                if key != certificate.key or not access.bindings or access.covers(certificate):
                    return True
            owner = _get_owner(key)
            if owner not in self._filters_by_owner:
                continue
            positions = self._filters_by_owner[owner].find_match_candidates(normalize_primary_name(certificate))
            if any(self._filters[position].covers(replace(certificate, owner=owner)) for position in positions):
                return True
        return False


def _select_by_keys(keys: Collection[str]) -> list[CertificateAccessFilter]:
    return [CertificateAccessFilter(keys=tuple(keys))] if keys else []


def _get_owner(certificate_key: str) -> str:
    return certificate_key.partition("/")[0]
