"""Examines a host's proposal, and turns a person's decision into certificate requests. Changes nothing."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import count

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, InvalidRequest, NameNotAllowed, NotFound
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.token import Token, has_token_expired
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.certificates.names import collect_certificate_names, domain_to_file_name, parse_identifier
from acme_manager.domain.hosts.key_exchange import resolve_key_type
from acme_manager.domain.hosts.migration import MigrationState, ProposedCertificate
from acme_manager.domain.hosts.sharing import is_shareable
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.versions.model import CaKind
from acme_manager.server.http01.reachability import ReachabilityCheck
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.features.migrations.changes import MigrationChangeFinder
from acme_manager.server.services.features.migrations.record import (
    Migration,
    ReusableCertificate,
    Selection,
    SiblingCertificate,
    list_certificate_names,
    with_further_names,
)
from acme_manager.server.services.features.migrations.store import MigrationStore
from acme_manager.server.services.hosts.key_holders import KeyHolders
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.issuers.ca_identity import identify_ca, is_leftover_from_staging
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.preflight.dns import check_challenge_addresses
from acme_manager.server.services.preflight.request import CHECK_TIMEOUT_SECONDS, PreflightRequest
from acme_manager.server.services.runtime.dependencies import NodeDeps

DNS_CREDENTIALS_ADVICE = (
    "add DNS credentials for the zones of the certificate's names on the DNS providers page, or with "
    "'acme-manager dns create NAME --provider PROVIDER --zone DOMAIN'"
)
MISSING_DNS_CHALLENGE_MESSAGE = f"a wildcard needs DNS-01: {DNS_CREDENTIALS_ADVICE}"
_MAX_CONCURRENT_NAME_CHECKS = 16


def explain_unconfirmable_pin(names: Sequence[str]) -> str:
    """Return why a certificate whose key is pinned can't be confirmed in advance."""
    return (
        f"the key of {names[0]} is pinned, and the host would get a new key: create an install command without names, "
        "whose proposal shows the new TLSA record"
    )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class MigrationPlanner:
    """Finds missing names, reusable certificates and the names that need a challenge route."""

    deps: NodeDeps
    authorization: CertificateAuthorizer
    store: MigrationStore
    changes: MigrationChangeFinder
    key_reuse: KeyReusePolicy
    token_users: TokenUsers
    key_holders: KeyHolders

    def is_staging(self, migration: Migration) -> bool:
        """Return True if the migration's issuer uses a staging CA."""
        issuer = self.deps.settings.issuers.get(migration.issuer)
        return issuer is not None and identify_ca(issuer).kind is CaKind.STAGING

    def describe_obstacle(self, migration: Migration, proposed: ProposedCertificate) -> str:
        """Return why a proposed certificate can't be selected; empty if it can."""
        if (
            proposed.replaces_trusted
            and self.is_staging(migration)
            and not migration.find_changed(proposed.changed_uid)
        ):
            return (
                f"a staging certificate from '{migration.issuer}' can't replace the trusted certificate of "
                f"{proposed.names[0]}: create an install command with a production issuer"
            )
        if not (self.deps.settings.common.server_managed_keys or migration.proposal.holds_keys or proposed.changed_uid):
            return (
                f"{proposed.names[0]} needs a key on the host, because this server generates no keys "
                "(common.server_managed_keys): upgrade the host's agent"
            )
        return ""

    def has_host_key(self, migration: Migration, proposed: ProposedCertificate) -> bool:
        """Return True if the key of a proposed certificate with all of its names will be on the host."""
        if migration.find_changed(proposed.changed_uid):
            return bool(self.build_planned(migration, proposed).key_token)
        reused = migration.find_reused(proposed)
        return reused.has_host_key if reused else self.gets_host_key(migration, proposed.names)

    def choose_key_type(self, migration: Migration, proposed: ProposedCertificate) -> str:
        """Return the key type to order: that of the replaced certificate or of a sibling, or else the issuer's default.

        The result is empty for `ec256`, and for an existing certificate that the host can get with any key type.
        """
        if proposed.key_type:
            return proposed.key_type
        sibling = migration.find_sibling(proposed)
        if sibling is not None:
            return sibling.key_type
        if proposed.changed_uid or migration.find_reused(proposed):
            return ""
        return self.deps.settings.get_default_key_type(migration.issuer)

    def replaces_pinned_key(self, migration: Migration, proposed: ProposedCertificate) -> bool:
        """Return True if clients that have pinned the key of another host would get a new key from this host."""
        sibling = migration.find_sibling(proposed)
        return sibling is not None and sibling.is_pinned and self.has_host_key(migration, proposed)

    def build_tlsa_record(self, migration: Migration, proposed: ProposedCertificate) -> str:
        """Return the TLSA record of the host's new key, if that key will be pinned, and the host has announced it."""
        is_pinned = self.replaces_pinned_key(migration, proposed) or proposed.reuse_key
        has_right_type = resolve_key_type(proposed.key_type) == resolve_key_type(
            self.choose_key_type(migration, proposed)
        )
        if is_pinned and proposed.key_sha256 and has_right_type and self.has_host_key(migration, proposed):
            return f"3 1 1 {proposed.key_sha256}"
        return ""

    def gets_host_key(self, migration: Migration, names: Sequence[str]) -> bool:
        """Return True if a new certificate's key stays on the host. Many hosts share a wildcard, and its key."""
        prefers_server_key = migration.uses_server_keys or any(name.startswith("*.") for name in names)
        gets_server_key = prefers_server_key and self.deps.settings.common.server_managed_keys
        return migration.proposal.holds_keys and not gets_server_key

    def predict_refusal(self, migration: Migration, proposed: ProposedCertificate) -> str:
        """Return the team's limit or the approval that would hold back a certificate's order, whoever confirms."""
        if migration.find_reused(proposed):
            return ""
        planned = self.build_planned(migration, proposed)
        administrator = build_administrator_token(migration.owner, migration.creator.origin.creator)
        try:
            self.authorization.authorize_certificate(administrator, planned)
        except AcmeManagerError as error:
            return f"{proposed.names[0]} can't be issued yet: {error}"
        return ""

    def build_planned(self, migration: Migration, proposed: ProposedCertificate) -> Certificate:
        """Return a proposed certificate for checks. A changed certificate has its own issuer and challenge."""
        changed = migration.find_changed(proposed.changed_uid)
        current = self.deps.state.certificates.get(changed.key) if changed else None
        if current is not None:
            return with_further_names(current, proposed.names)
        planned = migration.build_planned_certificate(proposed.names)
        sibling = migration.find_sibling(proposed)
        if sibling is None or sibling.issuer != migration.issuer:
            return planned
        return replace(planned, dns_challenge=sibling.dns_challenge, http_challenge=sibling.http_challenge)

    def resolve_challenges(self, planned: Certificate) -> tuple[str, str]:
        """Return the DNS provider and the HTTP responder. Both are empty after an error, which the order reports."""
        with suppress(AcmeManagerError):
            return self.deps.issuers.resolve_challenges(planned)
        return "", ""

    def explain_missing_dns_challenge(self, planned: Certificate) -> str:
        """Return the fix for a wildcard that would be ordered with HTTP-01; empty for other certificates."""
        _, responder = self.resolve_challenges(planned)
        if responder and any(name.wildcard for name in planned.identifiers):
            return MISSING_DNS_CHALLENGE_MESSAGE
        return ""

    async def add_existing(self, migration: Migration, name_lists: Iterable[Sequence[str]]) -> Migration:
        """Return the migration with the owner's certificates that have exactly one list's names, or span several."""
        wanted = {frozenset(names) for names in name_lists}
        all_names = frozenset[str]().union(*wanted)
        self.deps.state.require_loaded()
        certificates = self.deps.state.certificates.records_of_owner(migration.owner) if wanted else ()
        reusable = {}
        siblings = []
        splits = []
        async for certificate in CooperativeIterator(certificates):
            names = frozenset(collect_certificate_names(certificate.domain, certificate.san)) - {""}
            if names not in wanted:
                if certificate.key_token and names <= all_names and not any(map(names.issubset, wanted)):
                    splits.append(await self._describe_sibling(migration, certificate))
                continue
            if certificate.key_token:
                siblings.append(await self._describe_sibling(migration, certificate))
            elif certificate.issuer == migration.issuer and self.is_usable(certificate):
                key_type = encryption_to_key_type(certificate.encryption)
                reusable[names, key_type] = ReusableCertificate(
                    key=certificate.key, uid=certificate.ref.uid, names=tuple(sorted(names)), key_type=key_type
                )
        migration = replace(
            migration, reusable=tuple(reusable.values()), siblings=tuple(siblings), splits=tuple(splits)
        )
        return self.add_takeovers(migration)

    async def _describe_sibling(self, migration: Migration, certificate: Certificate) -> SiblingCertificate:
        holder = self.deps.state.tokens.get(certificate.key_token)
        host = holder.enrolled_host if holder else await self._find_installing_host(certificate)
        return SiblingCertificate(
            key=certificate.key,
            uid=certificate.ref.uid,
            names=list_certificate_names(certificate),
            host=host,
            awaits_token=holder is None and host not in {"", migration.host},
            issuer=certificate.issuer,
            key_type=encryption_to_key_type(certificate.encryption),
            is_pinned=self.key_reuse.is_pinned(certificate),
            dns_challenge=certificate.dns_challenge,
            http_challenge=certificate.http_challenge,
            profile=certificate.profile,
        )

    async def _find_installing_host(self, certificate: Certificate) -> str:
        """Return the host that has ordered a certificate, and has yet to get its token; empty if there is none."""
        with suppress(NotFound):
            ordering = await self.store.get(certificate.key_token)
            if ordering.state is MigrationState.CONFIRMED:
                return ordering.host
        return ""

    def add_takeovers(self, migration: Migration) -> Migration:
        """Return the migration with each sibling that the host can now take over, first those that the host has had.

        A person may revoke the old token of a rebuilt host while its proposal waits.
        """
        takeovers = []
        for sibling in migration.siblings:
            certificate = self.find_current(sibling)
            if certificate is None or sibling.awaits_token or sibling.issuer != migration.issuer:
                continue
            if self.can_take_over(migration, certificate):
                takeovers.append(sibling.as_reusable())
        replaced_uids = {proposed.replaced_uid for proposed in migration.proposal.certificates}
        takeovers.sort(key=lambda takeover: takeover.uid not in replaced_uids)
        shared = (reusable for reusable in migration.reusable if not reusable.has_host_key)
        return replace(migration, reusable=(*takeovers, *shared))

    def list_abandoned_splits(self, migration: Migration) -> list[SiblingCertificate]:
        """Return the certificates without a key holder that the host can't take over, because they span its sites."""
        return [
            split
            for split in migration.splits
            if (certificate := self.find_current(split))
            and not split.awaits_token
            and self.can_take_over(migration, certificate)
            and not self.is_held_by_host(migration, certificate)
        ]

    def find_current(self, sibling: SiblingCertificate) -> Certificate | None:
        """Return a sibling as it is now, unless it was deleted or renamed."""
        certificate = self.deps.state.certificates.get(sibling.key)
        return certificate if certificate and certificate.ref.uid == sibling.uid else None

    def can_take_over(self, migration: Migration, certificate: Certificate) -> bool:
        """Return True if a host may become the holder of a host key, because no other host can still use it.

        That is so after a rebuild. While the holder has a valid token and was not removed, another host gets its own
        certificate.
        """
        if not certificate.key_token or migration.uses_server_keys:
            return False
        holder = self.deps.state.tokens.get(certificate.key_token)
        if holder is None or has_token_expired(holder, self.deps.clock.now()):
            return True
        return self.key_holders.is_removed(holder.id) or self.is_held_by_host(migration, certificate)

    def is_held_by_host(self, migration: Migration, certificate: Certificate) -> bool:
        """Return True if the migration's host already holds a certificate's key. A clone gets another token."""
        token = self.deps.state.tokens.get(migration.token_id)
        if token is None or token.id != certificate.key_token:
            return False
        return bool(migration.sync) or not self.token_users.may_be_cloned(token, migration.host, migration.machine_id)

    def is_usable(self, certificate: Certificate) -> bool:
        """Return True if a managed certificate is valid and renewed, and its key may be sent to a host."""
        validity = get_validity_period(certificate)
        return (
            is_shareable(certificate)
            and certificate.renewer is Renewer.SERVER
            and not certificate.renewal_paused
            and validity is not None
            and validity.end > self.deps.clock.now()
            and not self.deps.state.serials.look_up(certificate).is_revoked
            and not self.deps.state.is_key_disclosed(certificate)
            and not is_leftover_from_staging(certificate, self.deps.issuers.find_ca)
        )

    async def examine_proposal(self, migration: Migration) -> Migration:
        """Return the migration with the server's reasons, its missing names, and any new reusable certificates."""
        name_lists = [proposed.names for proposed in migration.proposal.certificates]
        proposal = migration.proposal

        async def add_unselected_reasons() -> None:
            nonlocal proposal
            proposal = await self.changes.add_unselected_reasons(proposal, migration.issuer)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(add_unselected_reasons)
            nursery.start_soon(self._look_up_delegations, migration)
            missing_names = await self._find_missing_names({name for names in name_lists for name in names})
        examined = await self.add_existing(migration, name_lists)
        reusable = examined.reusable
        if migration.given_names:  # the person has seen only the certificates that the command has offered
            reusable = (*self._list_own_takeovers(examined), *migration.reusable)
        return replace(examined, proposal=proposal, missing_names=missing_names, reusable=reusable)

    def _list_own_takeovers(self, migration: Migration) -> list[ReusableCertificate]:
        """Return the reusable certificates whose keys the host holds from an earlier command."""
        return [
            reusable
            for reusable in migration.reusable
            if (certificate := self.deps.state.certificates.get(reusable.key))
            and self.is_held_by_host(migration, certificate)
        ]

    async def _look_up_delegations(self, migration: Migration) -> None:
        """Follow the CNAME records through which DNS credentials can validate the names of another zone."""
        planned = [migration.build_planned_certificate(proposed.names) for proposed in migration.proposal.certificates]
        with trio.move_on_after(CHECK_TIMEOUT_SECONDS):
            await map_concurrently(
                self.deps.issuers.refresh_automatic_challenge, planned, max_concurrency=_MAX_CONCURRENT_NAME_CHECKS
            )

    def select(self, migration: Migration, keys: Sequence[str], dropped_names: Collection[str]) -> Migration:
        """Return the migration with a person's selection. Raises InvalidRequest."""
        if not (keys or migration.only_enrolls):
            raise InvalidRequest("select at least one certificate, or decline the proposal", "keys")
        proposed_names = {name for proposed in migration.proposal.certificates for name in proposed.names}
        for name in dropped_names:
            if name not in proposed_names:
                raise InvalidRequest(f"'{name}' can't be dropped: drop only proposed names", "drop_names")
        for proposed in map(migration.get_proposed, dict.fromkeys(keys)):
            names = tuple(name for name in proposed.names if name not in dropped_names)
            if not names:
                raise InvalidRequest(f"all names of {proposed.names[0]} are dropped: deselect that certificate", "keys")
            obstacle = self.describe_obstacle(migration, proposed)
            if obstacle:
                raise InvalidRequest(obstacle, "keys")
            if self.replaces_pinned_key(migration, proposed) and not self.build_tlsa_record(migration, proposed):
                raise InvalidRequest(
                    f"the key of {proposed.names[0]} is pinned, and the host has not announced its new key: "
                    f"{migration.restart_advice}",
                    "keys",
                )
            # The person has seen the existing keys only for the proposed names.
            migration = self._add_selection(migration, proposed, names, may_reuse=names == proposed.names)
        return replace(migration, dropped_names=tuple(sorted(set(dropped_names))))

    async def require_missing_names_dropped(self, migration: Migration) -> None:
        """Raise InvalidRequest if a name that could be dropped would fail an order. A confirmation is final."""
        missing_names = set(migration.missing_names)
        kept_names = set[str]()
        for selection in migration.selections:
            needs_no_order = selection.reused_uid and not selection.has_host_key
            if not (needs_no_order or missing_names.issuperset(selection.names)):
                kept_names |= missing_names.intersection(selection.route_names)
        still_missing = await self._find_missing_names(kept_names)
        if still_missing:
            raise InvalidRequest(
                f"HTTP-01 can't validate names that are missing from DNS: {', '.join(still_missing)}. Drop these "
                "names (in the CLI: --drop-missing), add their DNS records, or deselect their certificates",
                "drop_names",
            )

    async def _find_missing_names(self, names: Collection[str]) -> tuple[str, ...]:
        results = await self._check_names(names, None)
        return tuple(sorted(name for name, result in results.items() if result.ok is False))

    def select_given_names(self, migration: Migration) -> Migration:
        """Return the migration with the certificates that were confirmed in advance. Raises InvalidRequest if none."""
        warnings = []
        remaining = list(migration.proposal.certificates)
        for names in sorted(migration.given_names, key=len, reverse=True):
            allowed = {*names, *migration.missing_names}
            matches = [proposed for proposed in remaining if set(names) <= set(proposed.names) <= allowed]
            if not matches:
                warnings.append(
                    f"the host has proposed no certificate with exactly the names {', '.join(names)}: create an "
                    "install command without names to see the host's certificates"
                )
            for proposed in matches:
                remaining.remove(proposed)
                obstacle = self.describe_obstacle(migration, proposed)
                if self.replaces_pinned_key(migration, proposed):
                    warnings.append(explain_unconfirmable_pin(proposed.names))
                elif obstacle:
                    warnings.append(obstacle)
                else:
                    migration = self._add_selection(migration, proposed, names, may_reuse=True)
        if not migration.selections:
            raise InvalidRequest(warnings[0], "proposal")
        return replace(migration, warnings=tuple(warnings))

    def _add_selection(
        self, migration: Migration, proposed: ProposedCertificate, names: tuple[str, ...], *, may_reuse: bool
    ) -> Migration:
        changed = migration.find_changed(proposed.changed_uid)
        if changed is not None:
            ordered_names = sorted(names, key=lambda name: name != changed.names[0])  # the primary name stays
            selection = Selection(
                key=proposed.key, names=tuple(ordered_names), certificate_key=changed.key, changed_uid=changed.uid
            )
            return replace(migration, selections=(*migration.selections, selection))
        reused = migration.find_reusable(names, proposed.key_type) if may_reuse else None
        is_taken_over = reused is not None and reused.has_host_key
        key_type = self.choose_key_type(migration, proposed)
        if reused is None:
            key_type = key_type or self.deps.settings.get_default_key_type(migration.issuer)
        selection = Selection(
            key=proposed.key,
            names=reused.names if reused and is_taken_over else names,
            key_type=reused.key_type if reused and is_taken_over else key_type,
            has_host_key=is_taken_over if reused else self.gets_host_key(migration, names),
            certificate_key=reused.key if reused else self._choose_certificate_key(migration, names, key_type),
            confirmed_key=proposed.key_sha256 if self.replaces_pinned_key(migration, proposed) else "",
            reused_uid=reused.uid if reused else "",
        )
        return replace(migration, selections=(*migration.selections, selection))

    def _choose_certificate_key(self, migration: Migration, names: tuple[str, ...], key_type: str) -> str:
        """Return an unused ID for a new certificate. Identical requests share one certificate."""
        for selection in migration.selections:
            if (selection.names, selection.key_type) == (names, key_type) and not (
                selection.reused_uid or selection.changed_uid
            ):
                return selection.certificate_key
        return self.find_unused_key(migration, names)

    def replace_taken_ids(self, migration: Migration) -> Migration:
        """Return the migration with new IDs for the planned certificates whose IDs other certificates have taken."""
        for key in dict.fromkeys(selection.certificate_key for selection in migration.selections):
            certificate = self.deps.state.certificates.get(key)
            if certificate is None or migration.has_ordered(certificate):
                continue
            sharing = [selection for selection in migration.selections if selection.certificate_key == key]
            if all(selection.can_get_other_id for selection in sharing):
                new_key = self.find_unused_key(migration, sharing[0].names)
                moved = [replace(selection, certificate_key=new_key) for selection in sharing]
                migration = migration.with_selections(moved)
        return migration

    def find_unused_key(self, migration: Migration, names: Sequence[str]) -> str:
        """Return the ID for a new certificate with these names."""
        plain_id = CertificateId(migration.owner, migration.issuer, names[0])
        return (plain_id if self.is_id_unused(migration, plain_id) else self.find_unused_name(migration, names[0])).key

    def find_unused_name(self, migration: Migration, primary_name: str) -> CertificateId:
        """Return an unused ID that consists of a primary name and a number."""
        stem = domain_to_file_name(primary_name)
        ids = (CertificateId(migration.owner, name=f"{stem}-{number}") for number in count(2))
        return next(certificate_id for certificate_id in ids if self.is_id_unused(migration, certificate_id))

    def is_id_unused(self, migration: Migration, certificate_id: CertificateId, own_uid: str = "") -> bool:
        """Return True if a new certificate, or the certificate with `own_uid`, can get an ID.

        The host's entry and files for a renamed certificate keep the ID under which the host has got the certificate.
        """
        key = certificate_id.key
        if self.deps.state.certificates.get(key) or self.deps.jobs.is_running(key):
            return False
        others = [selection for selection in migration.selections if not own_uid or selection.changed_uid != own_uid]
        if any(selection.certificate_key == key for selection in others):
            return False
        token = self.deps.state.tokens.get(migration.token_id) if migration.sync else None
        bindings = [binding for binding in token.bindings if binding.uid != own_uid] if token else []
        return not any(key.partition("/")[2] in {binding.granted_as, binding.first_granted_as} for binding in bindings)

    async def list_route_names(self, caller: Token, params: CertificateParams) -> Sequence[str]:
        """Return the names whose challenges must reach this server, and aren't known to do so."""
        request = PreflightRequest.from_params(caller, params)
        with suppress(AcmeManagerError):  # the order reports the error
            await self.deps.issuers.refresh_automatic_challenge(request.certificate)
        if not self.deps.issuers.uses_builtin_http01(request.certificate):
            return []
        names = [name.value for name in request.names if not name.wildcard]
        try:
            self.authorization.authorize_certificate(caller, request.certificate)
        except NameNotAllowed:  # the server connects only to authorized names
            return names
        results = await self._check_names(names, self.deps.probe_http01)
        return [name for name in names if name not in results or not results[name].ok]

    async def _check_names(
        self, names: Collection[str], probe: ReachabilityCheck | None
    ) -> Mapping[str, PreflightResult]:
        """Resolve names, and probe their addresses. Wildcards, and checks that take too long, have no result."""
        results = {}

        async def check_name(name: str) -> None:
            identifier = parse_identifier(name)
            if not identifier.wildcard:
                lookup = self.deps.solvers.lookup
                (results[name],) = await check_challenge_addresses(lookup, [identifier], "http-01", None, probe)

        with trio.move_on_after(CHECK_TIMEOUT_SECONDS):
            await map_concurrently(check_name, names, max_concurrency=_MAX_CONCURRENT_NAME_CHECKS)
        return results
