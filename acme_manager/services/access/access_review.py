"""Finds everything that a person, a token or a team has obtained: credentials, and private keys. Read-only."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence

import attrs

from acme_manager.domain.access import CertificateAccessFilter
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.origin import Person
from acme_manager.domain.token import Scope, Token, has_token_expired
from acme_manager.errors import NotFound
from acme_manager.ports.acme_clients import AcmeAccountSummary, AcmeClientQueries
from acme_manager.services.access.access_history import AccessHistory, read_access_history
from acme_manager.services.access.install_commands import InstallCommands, OpenInstallCommand
from acme_manager.services.activity.host_reports import HostReportRegistry
from acme_manager.services.audit.log import AuditLog
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.util.concurrency import CooperativeIterator


@attrs.frozen(kw_only=True)
class ReviewedToken:
    """A token, and the hosts that have reported with it. `is_in_use` is True if hosts or ACME clients depend on it."""

    token: Token
    hosts: Sequence[str]
    is_in_use: bool


@attrs.frozen(kw_only=True)
class ObtainedCredentials:
    """The credentials that still exist. `ended_accounts` no longer work, but their clients keep their certificates."""

    tokens: Sequence[ReviewedToken]
    accounts: Sequence[AcmeAccountSummary]
    ended_accounts: Sequence[AcmeAccountSummary]
    install_commands: Sequence[OpenInstallCommand] = ()

    @property
    def ids_in_use(self) -> list[str]:
        """The IDs of the tokens and ACME accounts without which hosts would get no more certificates."""
        token_ids = [reviewed.token.id for reviewed in self.tokens if reviewed.is_in_use]
        return [*token_ids, *(account.id for account in self.accounts if account.certificates)]


@attrs.frozen(kw_only=True)
class AccessReview:
    """The credentials of a person, token or team, and the certificates whose private keys they may have.

    - `downloadable_keys`: certificates with a server-generated key that they could have downloaded.
    - `own_keys`: certificates that they have requested with a key of their own.
    - `unattributed_tokens`: tokens that a person may also know, but that are not recorded as theirs.
    """

    credentials: ObtainedCredentials
    downloadable_keys: Sequence[Certificate]
    own_keys: Sequence[Certificate]
    history: AccessHistory
    unattributed_tokens: Sequence[Token] = ()

    @property
    def is_person_known(self) -> bool:
        """Whether the server has any record of the person. If not, the name is probably misspelled."""
        credentials = self.credentials
        has_credentials = credentials.tokens or credentials.accounts or credentials.install_commands
        return self.history.has_person_acted or bool(has_credentials)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AccessReviewer:
    """Builds access reviews on any node. Methods raise StillStarting and the errors of storage."""

    deps: NodeDeps
    audit: AuditLog
    reports: HostReportRegistry
    acme_clients: AcmeClientQueries
    install_commands: InstallCommands

    async def find_credentials_of_person(self, person: Person) -> ObtainedCredentials:
        """Return a person's credentials. An account of unknown origin counts as that of its token's creator."""
        tokens = [token for token in self._list_tokens() if person.has_obtained(token.origin)]
        token_ids = {token.id for token in tokens}

        def is_obtained(account: AcmeAccountSummary) -> bool:
            return person.has_obtained(account.origin) if account.origin else account.token_id in token_ids

        commands = await self.install_commands.list_open_commands()
        return await self._collect_credentials(
            tokens, is_obtained, [command for command in commands if person.has_obtained(command.origin)]
        )

    async def review_person(self, person: Person) -> AccessReview:
        """Review a person's current credentials, and their earlier logins and tokens."""
        credentials = await self.find_credentials_of_person(person)
        history = await read_access_history(self.audit, person)
        token_ids = {reviewed.token.id for reviewed in credentials.tokens}
        origins = [reviewed.token.origin for reviewed in credentials.tokens]
        origins += [command.origin for command in credentials.install_commands]
        origins += filter(None, (account.origin for account in credentials.accounts))
        owners = {*history.login_owners, *(origin.team for origin in origins)} - {""}
        filters = [CertificateAccessFilter(owner) for owner in owners]
        filters += [
            CertificateAccessFilter(key.partition("/")[0], keys=(key,)) for key in history.installable_certificates
        ]
        review = await self._build_review(credentials, history, token_ids | history.obtained_token_ids, filters)
        may_be_administrator = person.has_api_key or "" in history.login_owners
        unattributed = [
            token
            for token in self._list_tokens()
            if token.id not in token_ids
            and (
                token.username.casefold() == person.name.casefold()
                or ((may_be_administrator or token.username in owners) and self._has_unknown_origin(token))
            )
        ]
        return attrs.evolve(review, unattributed_tokens=unattributed)

    async def review_token(self, token_id: str) -> AccessReview:
        """Review a token. Of a revoked token only the owner is known, so all of its keys count. Raises NotFound."""
        tokens = [token for token in self._list_tokens() if token.id == token_id]
        history = await read_access_history(self.audit)
        if not tokens and token_id not in history.owner_by_token:
            raise NotFound(
                "neither the server nor its audit log knows a token with this ID: check the ID, or review the team "
                "that owned the token"
            )
        credentials = await self._collect_credentials(tokens, lambda account: account.token_id == token_id)
        return await self._build_review(credentials, history, {token_id}, ())

    async def review_team(self, owner: str) -> AccessReview:
        """Review an owner, whether or not its team still exists. Raises NotFound if nothing is left of the owner."""
        tokens = [token for token in self._list_tokens() if token.username == owner]
        certificates = self.deps.state.certificates.records_of_owner(owner)
        if not tokens and not certificates and self.deps.state.teams.get(owner) is None:
            raise NotFound(f"there is no team '{owner}', and no token or certificate has this owner: check the name")
        commands = await self.install_commands.list_open_commands()
        credentials = await self._collect_credentials(
            tokens,
            lambda account: account.owner == owner,
            [command for command in commands if command.certificate.owner == owner],
        )
        return AccessReview(
            credentials=credentials,
            downloadable_keys=await self._find_server_generated_keys([CertificateAccessFilter(owner)]),
            own_keys=[certificate for certificate in certificates if certificate.csr],
            history=AccessHistory(person=None, is_complete=True),
        )

    def _list_tokens(self) -> list[Token]:
        self.deps.state.require_loaded()
        return self.deps.state.tokens.records()

    def _has_unknown_origin(self, token: Token) -> bool:
        account_origins = self.acme_clients.get_active_account_origins(token.id).values()
        return not token.creator or None in account_origins

    async def _collect_credentials(
        self,
        tokens: Iterable[Token],
        is_selected: Callable[[AcmeAccountSummary], bool],
        install_commands: Sequence[OpenInstallCommand] = (),
    ) -> ObtainedCredentials:
        all_accounts = await self.acme_clients.list_accounts()
        ids_with_clients = {account.token_id for account in all_accounts if account.is_active and account.certificates}
        hosts_by_token = defaultdict[str, list[str]](list)
        async for report in CooperativeIterator(tuple(self.reports.all_reports().values())):
            for token_id in report.senders:
                hosts_by_token[token_id].append(report.report.host)
        now = self.deps.clock.now()
        reviewed_tokens = []
        for token in tokens:
            hosts = sorted(hosts_by_token.get(token.id, ()))
            has_users = bool(hosts or token.host) or token.id in ids_with_clients
            reviewed_tokens.append(
                ReviewedToken(token=token, hosts=hosts, is_in_use=has_users and not has_token_expired(token, now))
            )
        accounts = list(filter(is_selected, all_accounts))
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
        requested_keys = history.requested_by_person | history.list_requested_by_tokens(token_ids)
        requested = [
            certificate for certificate in map(self.deps.state.certificates.get, requested_keys) if certificate
        ]
        # The response to a token's request contains the key, even if the token can't read.
        returned_filters = [
            CertificateAccessFilter(certificate.owner, keys=(certificate.key,))
            for certificate in requested
            if certificate.key not in history.requested_by_person
        ]
        own_keys = {certificate.key for certificate in requested if certificate.csr}
        for account in (*credentials.accounts, *credentials.ended_accounts):
            own_keys.update(account.certificates)
        return AccessReview(
            credentials=credentials,
            downloadable_keys=await self._find_server_generated_keys([*filters, *token_filters, *returned_filters]),
            own_keys=list(filter(None, map(self.deps.state.certificates.get, sorted(own_keys)))),
            history=history,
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

    async def _find_server_generated_keys(self, filters: Iterable[CertificateAccessFilter]) -> list[Certificate]:
        certificates = self.deps.state.certificates
        selected_keys = set[str]()
        for access in set(filters):
            if access.keys:
                selected_keys.update(access.keys)
                continue
            async for certificate in CooperativeIterator(certificates.records_of_owner(access.owner or "")):
                if access.covers(certificate):
                    selected_keys.add(certificate.key)
        return [
            certificate
            async for certificate in certificates.iter_records_cooperatively()
            if certificate.key in selected_keys and not certificate.csr
        ]
