"""Predicts what the loss of a token does to the hosts and clients that use the token."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.ports.acme_clients import AcmeClientQueries
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token, has_token_expired, is_token_short_lived
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import Relation
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.impact.effects import Outage, get_outages
from acme_manager.server.services.impact.holders import Holder, HolderFinder, build_acme_client_holder
from acme_manager.server.services.impact.model import Dependent, DependentKind, ImpactAction
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TokenDependentFinder:
    """Adds to the users of a token their certificates, and the times of their outages."""

    deps: NodeDeps
    holders: HolderFinder
    token_users: TokenUsers
    acme_clients: AcmeClientQueries
    reports: HostReportRegistry
    fetches: CertificateFetchLog

    async def list_dependents(self, tokens: Sequence[Token], action: ImpactAction) -> list[Dependent]:
        """Return the users that an action on these tokens affects. Previews, alerts and the cleanup share this rule.

        An expired token keeps its dependents, because an extension would readmit them.
        """
        predictors = {
            Relation.HOST_REPORTS_WITH_TOKEN: self._predict_for_reporting_host,
            Relation.HOST_ENROLLED_WITH_TOKEN: self._predict_for_enrolled_host,
            Relation.ACCOUNT_BOUND_TO_TOKEN: self._predict_for_acme_account,
            Relation.API_CLIENT_USES_TOKEN: self._predict_for_api_client,
        }
        dependents: list[Dependent] = []
        async for token in CooperativeIterator(tokens):
            for relation, outage in get_outages(ObjectKind.TOKEN, action).items():
                async for key in CooperativeIterator(await self.deps.references.find_keys(relation, token.id)):
                    dependents += await predictors[relation](token, key, outage)
        return list(dict.fromkeys(dependents))

    async def has_former_users(self, token: Token) -> bool:
        """Return True if a host or an ACME client has moved from a token to another token."""
        if any(token.id in host.former_senders for host in self.token_users.list_reports(token)):
            return True
        account_ids = await self.token_users.list_account_ids(token)
        async for certificate in CooperativeIterator(await self._list_acme_certificates(account_ids)):
            if await self.acme_clients.has_client_changed_account(certificate):
                return True
        return False

    async def list_holders(self, token: Token) -> list[Holder]:
        """Return each user of a token once for each certificate that the user has."""
        state = self.deps.state
        holders: list[Holder] = []
        async for host in CooperativeIterator(self.token_users.list_current_reports(token)):
            holders += self.holders.list_holdings_of_host(host, state.certificates, self.deps.clock.now())
        holders += await self._list_acme_holders(await self.token_users.list_account_ids(token))
        await state.access_index.prepare_lookup(token.read_access)
        async for certificate in CooperativeIterator(state.access_index.find_accessible(token.read_access)):
            holders += (holder for holder in self.holders.iter_api_clients(certificate) if token.id in holder.token_ids)
        return holders

    async def _list_acme_certificates(self, account_ids: Sequence[str]) -> list[Certificate]:
        accounts = await self.acme_clients.list_accounts(account_ids)
        keys = (key for account in accounts if account.is_in_use for key in account.certificates)
        return list(filter(None, map(self.deps.state.certificates.get, keys)))

    async def _list_acme_holders(self, account_ids: Sequence[str]) -> list[Holder]:
        return [
            build_acme_client_holder(certificate, self.deps.clock.now())
            async for certificate in CooperativeIterator(await self._list_acme_certificates(account_ids))
            if not await self.acme_clients.has_client_changed_account(certificate)
        ]

    async def _predict_for_acme_account(self, _token: Token, account_id: str, outage: Outage) -> list[Dependent]:
        holders = CooperativeIterator(await self._list_acme_holders([account_id]))
        return [holder.predict(outage, self.deps.clock.now()) async for holder in holders]

    async def _predict_for_reporting_host(self, token: Token, host_key: str, outage: Outage) -> list[Dependent]:
        """Return a host with the certificate that expires first on the host."""
        host = self.reports.all_reports().get(host_key)
        if host is None or host.owner != token.username or token.id in host.former_senders:
            return []
        now = self.deps.clock.now()
        effect = outage.text
        endpoint_keys = await self.deps.references.find_keys(Relation.ENDPOINT_CHECKED_BY_HOST, host_key)
        if endpoint_keys:
            effect += f" The host stops checking its monitored endpoints ({len(endpoint_keys)})."
        holders = self.holders.list_holdings_of_host(host, self.deps.state.certificates, now)
        if holders:
            first_to_fail = min(holders, key=lambda holder: holder.get_earliest_expiry(now))
            other_keys = [shorten_id(holder.certificate.key) for holder in holders if holder is not first_to_fail]
            if other_keys:
                effect += f" It also has {format_truncated_name_list(other_keys)}."
            return [first_to_fail.predict(attrs.evolve(outage, text=effect), now)]
        dependent = Dependent(
            kind=DependentKind.HOST,
            owner=host.owner,
            name=host.report.host,
            last_seen=from_unix_milliseconds(host.at),
            effect=effect,
            outage_at=None,
        )
        return [dependent]

    async def _predict_for_enrolled_host(self, token: Token, _key: str, outage: Outage) -> list[Dependent]:
        """Return the host for which a token was created, unless a report says more."""
        if self.token_users.list_reports(token):
            return []
        last_use = self.fetches.last_token_use(token.id)
        is_listed = self.token_users.has_listed_host(token)
        if has_token_expired(token, self.deps.clock.now()) and last_use is None and not is_listed:
            return []  # the host was removed, or its setup was never finished
        bound = self.deps.state.access_index.find_accessible(token.granted_access) if token.certificates else []
        certificates = filter(token.granted_access.covers, bound)
        expiries = [validity.end for validity in map(get_validity_period, certificates) if validity]
        dependent = Dependent(
            kind=DependentKind.HOST,
            owner=token.username,
            name=token.enrolled_host,
            last_seen=last_use,
            effect=outage.text,
            outage_at=min(expiries, default=self.deps.clock.now()),
        )
        return [dependent]

    async def _predict_for_api_client(self, token: Token, _key: str, outage: Outage) -> list[Dependent]:
        """Return the sender of a token's recent requests, unless an agent accounts for these requests."""
        last_use = self.fetches.last_token_use(token.id)
        if last_use is None or token.rules.is_enrolled:
            return []
        used_at = to_unix_milliseconds(last_use)
        if any(used_at <= host.former_senders.get(token.id, used_at) for host in self.token_users.list_reports(token)):
            return []
        if has_token_expired(token, self.deps.clock.now()) and is_token_short_lived(token):
            return []  # such as the token of a finished CI job
        dependent = Dependent(
            kind=DependentKind.API_CLIENT,
            owner=token.username,
            name=f"{token.token_name or token.purpose or token.id}, last used on {last_use:%Y-%m-%d}",
            last_seen=last_use,
            effect=outage.text,
            outage_at=self.deps.clock.now(),
        )
        return [dependent]
