"""Decides what a host may do with `sync`: what its permission covers, and which certificates others depend on."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from types import MappingProxyType

import attrs

from acme_manager.common.errors import AccessDenied, Conflict
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.binding import CertificateBinding
from acme_manager.domain.access.origin import INSTALL_COMMAND_PARENT
from acme_manager.domain.access.token import Token, has_token_expired
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.names import IdentifierType, parse_identifier
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.migration import UNVERIFIED_NAMES_ERROR
from acme_manager.domain.hosts.sharing import is_shareable
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.orders.http_challenge import STORED_BUILTIN
from acme_manager.domain.relations import Relation
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.access.tokens.installs import find_bound_certificate
from acme_manager.server.services.deployments.collector import MonitoredEndpoints
from acme_manager.server.services.features.migrations.record import is_ordered_by, list_certificate_names
from acme_manager.server.services.features.migrations.store import MigrationStore
from acme_manager.server.services.hosts.access.name_grants import Coverage, NameGrants, decide_dropped_name
from acme_manager.server.services.hosts.access.name_verifier import NameVerifier
from acme_manager.server.services.hosts.access.sync_permissions import SyncPermissions
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.holders import Holder
from acme_manager.server.services.impact.model import DependentKind
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen
class SyncingHost:
    """An enrolled host with its current token."""

    name: str
    token: Token

    def find_binding(self, uid: str) -> CertificateBinding | None:
        """Return the token's binding to the certificate with a UID."""
        return next((binding for binding in self.token.bindings if binding.uid == uid), None)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SyncRules:
    """The examination predicts with these rules, and each order, change and deletion checks them again."""

    deps: NodeDeps
    store: MigrationStore
    permissions: SyncPermissions
    impact: ImpactAnalyzer
    endpoints: MonitoredEndpoints
    name_verifier: NameVerifier
    name_grants: NameGrants

    def find_installed(self, host: SyncingHost, uid: str) -> Certificate | None:
        """Return the certificate with a UID, if the host's token is bound to that certificate."""
        binding = host.find_binding(uid)
        return find_bound_certificate(self.deps, binding) if binding else None

    def get_changeable(self, host: SyncingHost, uid: str) -> Certificate:
        """Return an installed certificate that the server can order with other names. Raises Conflict."""
        certificate = self.find_installed(host, uid)
        if certificate is None:
            raise Conflict(
                "the certificate was deleted, or no install command has given it to this host: run a new install "
                "command on the host"
            )
        if certificate.key_token not in {"", host.token.id}:
            raise Conflict(f"another host holds the key of {shorten_id(certificate.key)}: change the names there")
        if certificate.renewer is not Renewer.SERVER or not (certificate.key_token or is_shareable(certificate)):
            raise Conflict(
                f"the server doesn't order {shorten_id(certificate.key)} with a key of its own: change the names "
                "where that certificate is ordered"
            )
        return certificate

    def explain_unusable_permission(self, host: SyncingHost) -> str:
        """Return why a host has no permission, or can't use it; empty if the host can."""
        try:
            self.permissions.get_acting_token(host.token)
        except AccessDenied as error:
            return str(error)
        return ""

    async def decide_grants(
        self, host: SyncingHost, names: Iterable[str], issued_names: Collection[str] = ()
    ) -> Mapping[str, Coverage]:
        """Return what the host's grants cover now. `issued_names` are those of the certificates that change."""
        token = self.deps.state.tokens.get(host.token.id) or host.token
        return await self.name_grants.decide(token, names, issued_names=issued_names)

    def explain_uncovered_names(
        self, host: SyncingHost, names: Sequence[str], coverages: Mapping[str, Coverage], *, uses_dns: bool = False
    ) -> str:
        """Return why the host's permission doesn't cover a certificate with these names; empty if it does.

        The names that are not granted still need a verification. With `uses_dns`, the CA validates with DNS-01.
        """
        reason = self.explain_unusable_permission(host)
        ungranted = [parse_identifier(name) for name in names if not coverages[name].is_covered]
        if reason or not ungranted:
            return reason
        for identifier in ungranted:
            if identifier.wildcard:
                return f"the host's permission covers no wildcard without a grant: {coverages[identifier.value].reason}"
            if identifier.type is not IdentifierType.DNS:
                return f"the host's permission covers only DNS names, and not {identifier}"
        reason = coverages[ungranted[0].value].reason
        if uses_dns or any(name.startswith("*.") for name in names):
            return f"DNS-01 needs a grant for each name of the certificate: {reason}"
        permission = host.token.sync_permission
        return reason if permission is None or permission.only_grants else ""

    async def explain_uncovered_change(
        self,
        host: SyncingHost,
        certificate: Certificate,
        names: Sequence[str],
        coverages: Mapping[str, Coverage] = MappingProxyType({}),
        *,
        switches_to_http: bool = False,
    ) -> str:
        """Return why the host's permission can't give a certificate these names, or (none) delete it; else empty.

        `coverages` has the result of `decide_grants` for the names. A certificate with DNS-01 needs a grant for each
        name, unless the change `switches_to_http`, or is a deletion, for which the CA validates nothing.
        """
        permission = host.token.sync_permission
        all_names = tuple(dict.fromkeys((*list_certificate_names(certificate), *names)))
        coverages = {name: coverages.get(name) or decide_dropped_name(permission, name) for name in all_names}
        uses_dns = bool(certificate.dns_challenge and names) and not switches_to_http
        reason = self.explain_uncovered_names(host, all_names, coverages, uses_dns=uses_dns)
        if reason:
            return reason
        assert permission is not None
        title = shorten_id(certificate.key)
        holders = await self.list_other_holders(host, certificate, names)
        if holders:
            return f"{title} is also used by {format_truncated_name_list(holders)}"
        is_granted = bool(names) and all(coverage.is_covered for coverage in coverages.values())
        holds_key = certificate.key_token == host.token.id
        if not ((is_granted and holds_key) or await self._was_ordered_for(host, certificate)):
            return f"{title} was not ordered for this host"
        if {certificate.issuer, self.deps.state.get_renewal_issuer(certificate)} != {permission.issuer}:
            return f"the host's permission covers only the issuer '{permission.issuer}', and {title} has another issuer"
        if certificate.http_challenge not in {"", STORED_BUILTIN}:
            return f"the host's permission covers only the built-in HTTP-01 responder, which {title} doesn't use"
        return ""

    async def require_droppable(self, host: SyncingHost, certificate: Certificate, names: Sequence[str]) -> None:
        """Raise Conflict if these names lack a name of a certificate that anything else uses.

        The rule for names in use can't replace this limit of a host's rights. That rule knows only reports and
        endpoints, but no token or download, and would count the requesting host's own report.
        """
        dropped = [name for name in list_certificate_names(certificate) if name not in names]
        holders = await self.list_other_holders(host, certificate, names) if dropped else ()
        if holders:
            raise Conflict(
                f"{format_truncated_name_list(dropped)} can't be dropped, because {shorten_id(certificate.key)} is "
                f"also used by {format_truncated_name_list(holders)}: edit the certificate on the server instead"
            )

    async def require_covered_order(self, host: SyncingHost, names: Sequence[str], *, uses_dns: bool) -> None:
        """Raise AccessDenied unless the host's permission covers a new certificate with these names."""
        coverages = await self.decide_grants(host, names)
        reason = self.explain_uncovered_names(host, names, coverages, uses_dns=uses_dns)
        if reason:
            raise AccessDenied(f"a person has to confirm the certificate, because {reason}")
        self._require_verified(host, names, coverages)

    async def require_covered_change(
        self,
        host: SyncingHost,
        certificate: Certificate,
        names: Sequence[str],
        names_to_verify: Sequence[str],
        *,
        uses_dns: bool,
    ) -> None:
        """Raise AccessDenied unless the host's permission covers giving a certificate these names."""
        coverages = await self.decide_grants(host, names, list_certificate_names(certificate))
        reason = await self.explain_uncovered_change(host, certificate, names, coverages, switches_to_http=not uses_dns)
        reason = reason or self.explain_uncovered_names(host, names, coverages, uses_dns=uses_dns)
        if reason:
            raise AccessDenied(f"a person has to confirm the change, because {reason}")
        self._require_verified(host, names_to_verify, coverages)

    async def list_uncollected(self, host: SyncingHost, certificates: Iterable[Certificate]) -> list[Certificate]:
        """Return the certificates that an interrupted sync has ordered for the host, and that nothing uses yet."""
        summaries = await self.store.list_syncs(host.token.id)
        uncollected = []
        for certificate in certificates:
            ordering = [summary for summary in summaries if is_ordered_by(certificate, summary.grant_id)]
            is_pending = any(
                selection.issued_uid == certificate.ref.uid and selection.outcome is None
                for migration in await self.store.read_listed(ordering)
                for selection in migration.selections
                if migration.uses_permission
            )
            if is_pending and not await self.explain_uncovered_change(host, certificate, ()):
                uncollected.append(certificate)
        return uncollected

    def _require_verified(self, host: SyncingHost, names: Sequence[str], coverages: Mapping[str, Coverage]) -> None:
        """Raise AccessDenied unless each name is granted, or was recently seen to reach the host."""
        ungranted = [name for name in names if not coverages[name].is_covered]
        unverified = self.name_verifier.list_unverified(host.token.id, ungranted)
        if unverified:
            raise AccessDenied(
                f"{UNVERIFIED_NAMES_ERROR} {format_truncated_name_list(unverified)} reaches this host: run "
                f"'{SYNC_COMMAND}' again, which shows where each name points"
            )

    async def list_other_holders(
        self, host: SyncingHost, certificate: Certificate, kept_names: Collection[str], *, only_with_key: bool = False
    ) -> list[str]:
        """Return what else uses a certificate. An endpoint counts only if a person has added it for a lost name.

        With `only_with_key`, callers that have only read the public certificate don't count.
        """
        holders = [
            holder
            for holder in await self.impact.list_holders(certificate)
            if holder.kind is not DependentKind.ENDPOINT
            and not self._is_host_itself(host, holder)
            and (holder.may_have_key or not only_with_key)
        ]
        labels = {holder.name for holder in holders if holder.name != host.name}
        tokens = await self.deps.references.find_records(
            Relation.TOKEN_BOUND_TO_CERTIFICATE, certificate.ref.uid, self.deps.state.tokens
        )
        labels.update(
            token.enrolled_host if token.enrolled_host not in {"", host.name} else f"the token {token.id}"
            for token in tokens
            if token.id != host.token.id
        )
        if holders and not labels:
            labels.add(f"another agent or script named {host.name}")
        labels.update(
            f"the monitored endpoint for {status.endpoint.requested_name}"
            for status in self.endpoints.list_statuses_of_certificate(certificate.key)
            if is_name_covered(list_certificate_names(certificate), status.endpoint.requested_name)
            and not is_name_covered(kept_names, status.endpoint.requested_name)
        )
        return sorted(labels)

    def _is_host_itself(self, host: SyncingHost, holder: Holder) -> bool:
        """Return True for the host's own report and downloads. Machines with the same name share a report."""
        if holder.kind is not DependentKind.HOST:
            return host.token.id in holder.token_ids
        now = self.deps.clock.now()
        senders = filter(None, map(self.deps.state.tokens.get, holder.token_ids))
        return holder.name == host.name and not any(
            token.id != host.token.id
            and token.read_access.covers(holder.certificate)
            and not has_token_expired(token, now)
            for token in senders
        )

    async def _was_ordered_for(self, host: SyncingHost, certificate: Certificate) -> bool:
        """Return True if a certificate has the label of one of the host's migrations.

        Bindings from before format 36 have no grants. The token's origin then names its first migration, and only the
        stored records name later migrations.
        """
        binding = host.token.granted_access.find_binding(certificate)
        grant_ids = [grant.migration_id for grant in binding.grants] if binding else []
        if host.token.origin.is_install_command:
            grant_ids.append(host.token.origin.parent.removeprefix(f"{INSTALL_COMMAND_PARENT} "))
        if any(is_ordered_by(certificate, grant_id) for grant_id in grant_ids if grant_id):
            return True
        summaries = await self.store.list_summaries()
        ordering = [summary for summary in summaries if is_ordered_by(certificate, summary.grant_id)]
        return any(migration.token_id == host.token.id for migration in await self.store.read_listed(ordering))
