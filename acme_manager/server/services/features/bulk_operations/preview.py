"""Previews a bulk operation: how many certificates it affects, at which CAs, its duration, and any warnings.

After a key compromise, the preview lists the tokens that can read or supply the new keys: the attacker may have one.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from urllib.parse import urlsplit

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import AcmeManagerError, InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.bulk_operations.operation import (
    MAX_RECORDED_FAILURES,
    BulkOperation,
    BulkOperationFailure,
    BulkOperationKind,
    get_key_type,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.certificates.custody import KeyHolder, Renewer
from acme_manager.domain.certificates.names import Identifier, guess_dns_zone
from acme_manager.domain.limits import ca_budget as budget
from acme_manager.domain.limits.ca_budget import ACCOUNT_BUCKET, RateLimitBucket
from acme_manager.domain.limits.ca_rate_limits import (
    INITIAL_CONCURRENT_ORDERS,
    CaRequestRates,
    estimate_seconds_for_orders,
    get_ca_request_rates,
)
from acme_manager.domain.orders.caa import CaaCheckResult
from acme_manager.domain.orders.http_challenge import describe_challenge
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import SECONDS_PER_DAY, to_unix_milliseconds
from acme_manager.domain.versions.model import FlawKind
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.bulk_operations.imported import build_manual_step_warnings, list_manual_steps
from acme_manager.server.services.features.bulk_operations.progress import BulkProgressTracker, KeyReaderToken
from acme_manager.server.services.features.bulk_operations.selection import (
    build_selection_warnings,
    compute_selection_digest,
)
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.edit_harms import EditHarm, EditHarmFinder
from acme_manager.server.services.impact.model import Dependent, Impact, ImpactAction
from acme_manager.server.services.impact.side_effects import SideEffectFinder
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.renewability import RenewabilityRule
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.preflight.dns import evaluate_caa_for_names
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_LISTED_OWNERS = 100
_DEFAULT_ORDER_SECONDS = 10.0  # assumed until the CA has completed an order
_REVOCATION_SECONDS = 1.0  # assumed
ESTIMATE_EXPLANATION = (
    "CAs are processed in parallel, so the estimate is the time for the slowest CA. For each CA, the longer of two"
    " times applies. Order time: the number of orders times the CA's average order duration (10 s until measured),"
    " divided by the concurrency (max_orders, or if that is not set, 8 at first and then as many as the CA accepts)."
    " Rate limit time: the orders that exceed what a rate limit still allows, times the interval at which that limit"
    " refills (a tenth of new_orders is reserved for other requests). Each revocation counts as 1 s."
)


class IssuerPreview(msgspec.Struct, frozen=True, kw_only=True):
    """The estimate for one CA: the duration in `seconds`, and the rate limit that determines it, if any.

    `room` is the number of orders that the CA's account limit allows now, or None if there is no such limit.
    """

    certificates: int
    seconds: float
    limit: str
    room: int | None = None


class BulkOperationPreview(msgspec.Struct, frozen=True, kw_only=True):
    """The overall estimate of a bulk operation.

    `owners` has the owners with the most certificates. `host_keys` is the number of certificates that use a caller's
    CSR. `readers` can read or supply the keys that replace compromised keys. `untold` is True if the selection is by
    ARI, and no CA announces upcoming revocations. `unable` lists the certificates that are imported or can't get the
    new key type. `per_day` is the number of replacements per day, if they are spread over days. `certificates` has the
    keys of the selection, and `selection` is their digest; empty if the selection is random or may still grow.
    `impact` is None unless the operation revokes certificates. With `needs_confirmation`, the operation starts only
    with `allow_in_use`, for the reason in the first warning.
    """

    total: int
    issuers: Mapping[str, IssuerPreview]
    owners: Mapping[str, int]
    host_keys: int
    seconds: float
    warnings: tuple[str, ...]
    readers: tuple[KeyReaderToken, ...] = ()
    untold: bool = False
    unable: tuple[BulkOperationFailure, ...] = ()  # at most MOST_FAILURES
    per_day: int = 0
    certificates: Sequence[str] = ()
    selection: str = ""
    impact: Impact | None = None
    needs_confirmation: bool = False


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BulkOperationPreviewer:
    """Estimates the effect and duration of a bulk operation before it starts."""

    deps: NodeDeps
    authorization: CertificateAuthorizer
    budgets: CaRateLimitBudgets
    impact: ImpactAnalyzer
    side_effects: SideEffectFinder
    seconds_per_order: Callable[[str], float | None]  # mean at a CA since this node started; None before the first
    is_in_agent_config: Callable[[Certificate], bool]
    version_checker: VersionChecker
    edit_harms: EditHarmFinder
    directives: BulkDirectives

    async def preview_operation(self, operation: BulkOperation, end_tokens: frozenset[str]) -> BulkOperationPreview:
        """Estimate an operation that has not started. Raises InvalidRequest."""
        deps = self.deps
        issuers = Counter[str]()
        owners = Counter[str]()
        orders_by_bucket: dict[str, Counter[RateLimitBucket]] = {}
        moved = list[Certificate]()
        keys_in_agent_config = list[str]()
        host_keys = 0
        host_keys_without_client = 0
        clients = 0
        tracker = await BulkProgressTracker.create_and_scan(deps.state, operation, deps.clock)
        tracker.check_serials_unambiguous()
        tracker.check_target_issuer_allowed(self.authorization)
        selected_keys = sorted(tracker.left)
        selected = list(filter(None, map(deps.state.certificates.get, selected_keys)))
        is_selection_fixed = not (operation.share or operation.selector.ari)
        async for certificate in CooperativeIterator(selected):
            issuer = operation.to or certificate.next_issuer
            issuers[issuer] += 1
            owners[certificate.owner] += 1
            if not certificate.is_key_on_server:
                host_keys += 1
            if certificate.key_holder is KeyHolder.CLIENT:
                clients += 1
            elif certificate.key_holder is KeyHolder.HOST:
                host_keys_without_client += 1
            if operation.new_key_type and self.is_in_agent_config(certificate):
                keys_in_agent_config.append(certificate.key)
            if operation.to:
                moved.append(certificate)
            orders_by_bucket.setdefault(issuer, Counter()).update(self._list_rate_limit_buckets(issuer, certificate))
        issuers_without_ari, issuer_count = (
            await self._find_issuers_without_ari(operation) if operation.selector.ari else ((), 1)
        )
        unable = [
            _build_key_type_failure(certificate)
            async for certificate in deps.state.certificates.iter_records_cooperatively()
            if self._is_key_type_change_impossible(operation, certificate)
        ]
        manual_steps = await list_manual_steps(deps.state, operation)
        move_warnings = (
            await build_issuer_move_warnings(
                deps.renewability.current_rule, deps.issuers, deps.solvers.lookup, operation.to, moved
            )
            if moved
            else ()
        )
        ari_candidates = filter(None, map(deps.state.certificates.get, tracker.candidates))
        harm = await self.describe_harm(operation, [*selected, *ari_candidates])
        issuer_previews = {
            name: self._estimate_for_issuer(operation, name, number, orders_by_bucket[name])
            for name, number in issuers.items()
        }
        seconds = max((estimate.seconds for estimate in issuer_previews.values()), default=0.0)
        spread_seconds = (operation.until - operation.started_at) / 1000 if operation.until else 0.0
        return BulkOperationPreview(
            total=issuers.total(),
            certificates=selected_keys,
            selection=await compute_selection_digest(selected) if is_selection_fixed else "",
            impact=await self._analyze_impact(operation, selected_keys, tracker.beside, end_tokens)
            if operation.revokes
            else None,
            unable=(*manual_steps, *unable)[:MAX_RECORDED_FAILURES],
            per_day=math.ceil(issuers.total() / max(spread_seconds, seconds) * SECONDS_PER_DAY)
            if spread_seconds
            else 0,
            issuers=issuer_previews,
            owners=dict(owners.most_common(_MAX_LISTED_OWNERS)),
            host_keys=host_keys,
            readers=tuple(await tracker.list_tokens_reading_new_keys()),
            seconds=max(seconds, spread_seconds),
            needs_confirmation=bool(harm),
            warnings=(
                *([harm] if harm else ()),
                *build_manual_step_warnings(manual_steps),
                *_build_key_type_warnings(operation, len(unable), keys_in_agent_config),
                *self._build_schedule_warnings(operation, seconds > spread_seconds),
                *(await tracker.describe_unmatched_serials()),
                *_build_earlier_version_warnings(len(tracker.beside)),
                *(await self._describe_version_flaws(operation, selected)),
                *move_warnings,
                *(await self._describe_side_effects(operation, selected, tracker.beside)),
                *(await build_selection_warnings(self.directives, operation, selected)),
                *(self._build_unknown_owner_warnings(operation) if selected else ()),
                *_build_agent_key_warnings(operation, selected),
                *self._build_general_warnings(operation, tracker, issuers, host_keys_without_client, clients),
                *(
                    f"{name} does not announce upcoming revocations: specify the serial numbers"
                    for name in issuers_without_ari
                ),
            ),
            untold=bool(issuers_without_ari) and len(issuers_without_ari) == issuer_count,
        )

    async def describe_harm(self, operation: BulkOperation, selected: Sequence[Certificate]) -> str:
        """Return whose clients may reject the certificates of a move, and why; empty if the operation harms nobody."""
        if operation.kind is not BulkOperationKind.MOVE:
            return ""
        places = dict[str, None]()
        reason = ""
        async for certificate in CooperativeIterator(selected):
            moved = certificate.with_renewal_issuer(operation.to)
            for harm in self.edit_harms.list_harms(certificate, moved, operation.creator_name):
                places |= dict.fromkeys(harm.places)
                reason = reason or harm.reason
        return f"the move would affect {EditHarm(list(places), reason).describe()}" if places else ""

    async def _describe_version_flaws(self, operation: BulkOperation, selected: Sequence[Certificate]) -> list[str]:
        """Return what the version check says about the planned certificates."""
        if operation.kind is BulkOperationKind.REVOKE:
            return []
        kinds = set(FlawKind)
        if operation.requires_new_keys:
            kinds.remove(FlawKind.COMPROMISED_KEY)
        target = self.deps.settings.issuers.get(operation.to)
        affected = await self.version_checker.preview_renewals(selected, target, kinds)
        return [
            f"{reason}: {format_truncated_name_list(certificate.domain for certificate in certificates)}"
            for reason, certificates in islice(affected.items(), _MAX_LISTED_REASONS)
        ]

    async def _describe_side_effects(
        self, operation: BulkOperation, selected: Sequence[Certificate], keys_of_earlier_versions: Collection[str]
    ) -> list[str]:
        """Return warnings about pinned keys that are replaced, and about other certificates that are affected."""
        side_effects = self.side_effects
        certificates = [
            certificate
            async for certificate in CooperativeIterator(selected)
            if certificate.key not in keys_of_earlier_versions
        ]
        warnings: list[str] = []
        if operation.revokes and certificates:
            (warnings,) = await side_effects.describe_revocation([certificates], ALL_CERTIFICATES)
        if operation.requires_new_keys:
            warnings += await side_effects.describe_key_replacement(certificates)
        elif operation.new_key_type:
            warnings += await side_effects.describe_key_replacement(filter(operation.is_unfulfilled_by, certificates))
        return [warning.removesuffix(".") for warning in warnings]

    async def _analyze_impact(
        self,
        operation: BulkOperation,
        keys: Sequence[str],
        keys_of_earlier_versions: Collection[str],
        end_tokens: frozenset[str],
    ) -> Impact:
        """Return the impact of an operation that revokes. Of some certificates, only earlier versions are selected."""
        action = ImpactAction.REVOKE if operation.kind is BulkOperationKind.REVOKE else ImpactAction.REPLACE
        now = to_unix_milliseconds(self.deps.clock.now())
        dependents: list[Dependent] = []
        async for certificate in CooperativeIterator(filter(None, map(self.deps.state.certificates.get, keys))):
            if certificate.key in keys_of_earlier_versions:
                serials = operation.find_serials_to_revoke(certificate, now)
                dependents += await self.impact.list_version_dependents(certificate, serials.__contains__, action)
            else:
                dependents += await self.impact.list_dependents(certificate, action, end_tokens)
        current_keys = [key async for key in CooperativeIterator(keys) if key not in keys_of_earlier_versions]
        records = await self.impact.list_affected_records(ObjectKind.CERTIFICATE, current_keys, action)
        return self.impact.summarize("operation", operation.kind, dependents, records=records)

    async def _find_issuers_without_ari(self, operation: BulkOperation) -> tuple[Sequence[str], int]:
        """Return the issuers that don't announce upcoming revocations, and the number of issuers that were checked."""
        names = set(operation.selector.issuers)
        if not names:
            names = {
                certificate.actual_issuer
                async for certificate in self.deps.state.certificates.iter_records_cooperatively()
            }
        without_ari = list[str]()

        async def check_ari_support(name: str) -> None:
            if await self.deps.issuers.is_without_ari(name):
                without_ari.append(name)

        with trio.move_on_after(_CA_TIMEOUT_SECONDS):
            await map_concurrently(check_ari_support, names)
        return sorted(without_ari), len(names)

    def _is_key_type_change_impossible(self, operation: BulkOperation, certificate: Certificate) -> bool:
        renewal = self.deps.state.get_renewal_state(certificate)
        has_key_type = get_key_type(certificate) == operation.new_key_type
        return (
            operation.should_skip_key_type_change(certificate)
            and not has_key_type
            and operation.selector.matches(certificate, renewal, operation.started_at)
        )

    def _build_schedule_warnings(self, operation: BulkOperation, exceeds_requested_days: bool) -> Iterator[str]:
        common = self.deps.settings.common
        if operation.until and exceeds_requested_days:
            yield "the CAs' rate limits don't allow finishing within the requested days: see the estimated duration"
        if operation.respects_calendar and (common.renewal_windows or common.renewal_freezes):
            yield (
                "renewals are restricted by common.renewal_windows or renewal_freezes: certificates with no allowed"
                " time within the requested days are replaced later, unless you set 'any_time'"
            )

    def _list_rate_limit_buckets(self, issuer: str, certificate: Certificate) -> list[RateLimitBucket]:
        """Return the rate limits that a certificate's renewal order would count towards."""
        try:
            order = self.deps.state.describe_order_for_rate_limits(
                issuer, certificate.identifiers, certificate, self.budgets.now()
            )
        except InvalidRequest:  # a record of another program, with names that can't be ordered
            return []
        return budget.list_required_buckets(self.budgets.get_limits(issuer), order)

    def _estimate_for_issuer(
        self,
        operation: BulkOperation,
        issuer_name: str,
        certificate_count: int,
        orders_by_bucket: Mapping[RateLimitBucket, int],
    ) -> IssuerPreview:
        config = self.deps.settings.issuers.get(issuer_name)
        revocation_seconds = certificate_count / _get_max_revocations_per_second(config) if operation.revokes else 0.0
        if operation.kind is BulkOperationKind.REVOKE:
            return IssuerPreview(certificates=certificate_count, seconds=round(revocation_seconds, 1), limit="")
        seconds_per_order = self.seconds_per_order(issuer_name) or _DEFAULT_ORDER_SECONDS
        order_seconds = (
            estimate_seconds_for_orders(
                certificate_count, seconds_per_order, _get_max_requests_per_second(config), config.max_orders
            )
            if config
            else certificate_count * seconds_per_order
        )
        order_seconds = max(order_seconds, revocation_seconds)  # each revocation follows its order
        needed, limit = budget.compute_batch_delay(
            self.budgets.get_limits(issuer_name),
            self.budgets.get_ledger(issuer_name),
            orders_by_bucket,
            self.budgets.now(),
        )
        rate_limit_seconds = needed.total_seconds()
        if rate_limit_seconds > order_seconds:
            duration = rate_limit_seconds
        else:
            duration = order_seconds
            limit = ""
        account = self.budgets.get_limits(issuer_name).get_limit(ACCOUNT_BUCKET.kind)
        now = self.budgets.now()
        remaining_orders = (
            account.count_available_tokens(self.budgets.get_ledger(issuer_name).get(ACCOUNT_BUCKET.key, now), now)
            if account
            else None
        )
        return IssuerPreview(
            certificates=certificate_count, seconds=round(duration, 1), limit=limit, room=remaining_orders
        )

    def _build_unknown_owner_warnings(self, operation: BulkOperation) -> Iterator[str]:
        known_owners = self.deps.state.certificates.owners()
        for owner in operation.selector.owners:
            if owner not in known_owners:
                yield f"the owner '{owner}' has no certificates{format_did_you_mean(owner, known_owners)}"

    def _build_general_warnings(
        self,
        operation: BulkOperation,
        tracker: BulkProgressTracker,
        issuers: Mapping[str, int],
        host_keys: int,
        clients: int,
    ) -> Iterator[str]:
        for name, number in issuers.items():
            if name not in self.deps.settings.issuers and not self.deps.issuers.is_manual(name):
                yield f"certificates that can't be processed until issuer '{name}' is configured: {number}"
        if operation.kind is BulkOperationKind.MOVE and issuers:
            yield (
                "new requests that name the old issuer still go to the old CA. Keep the old issuer while"
                " agents or ACME clients use its name, and until its certificates have expired: they can't be revoked"
                " without it"
            )
        if operation.kind is BulkOperationKind.REVOKE:
            if tracker.left - tracker.beside:
                yield "the certificates are deleted; an agent that is still configured for them will request them again"
        elif host_keys and operation.requires_new_keys:
            yield (
                f"certificates whose host must generate a new key: {host_keys}. Until then, they are marked with"
                " renewal.new_key_wanted, and neither renewed nor revoked"
            )
        elif host_keys:
            yield f"certificates that keep the key of their host: {host_keys}"
        if clients and operation.kind is not BulkOperationKind.REVOKE:
            yield f"certificates that their ACME clients will renew in an upcoming run: {clients}"
        if operation.selector.ari:
            yield "this preview uses cached renewal windows (ARI); they are refreshed when the operation starts"


def _build_agent_key_warnings(operation: BulkOperation, selected: Sequence[Certificate]) -> Iterator[str]:
    """Warn about the orders that wait for a host, whose time the estimate doesn't include."""
    count = sum(
        certificate.key_holder is KeyHolder.AGENT
        and (operation.requires_new_keys or operation.new_key_type not in {"", get_key_type(certificate)})
        for certificate in selected
    )
    if count and operation.kind is not BulkOperationKind.REVOKE:
        yield (
            f"certificates that wait for a CSR from their host: {count}. A connected agent answers within seconds, and "
            "other agents at their next run. Until then, these certificates are neither replaced nor revoked"
        )


def _build_key_type_failure(certificate: Certificate) -> BulkOperationFailure:
    message = "the host generates the key: set 'key_type' in its agent's configuration, or submit a new CSR"
    # With another key type, a client orders a separate certificate (acme_server/lineage.py).
    if certificate.renewer is Renewer.CLIENT:
        client = certificate.acme_client or "the ACME client"
        message = (
            f"{client} generates the key: set the key type in that client, then delete any leftover old certificate"
        )
    return BulkOperationFailure(
        key=certificate.key, cause="client_key" if certificate.renewer is Renewer.CLIENT else "host_key", error=message
    )


def _build_key_type_warnings(
    operation: BulkOperation, unchangeable_count: int, keys_in_agent_config: Sequence[str]
) -> Iterator[str]:
    if unchangeable_count:
        yield (
            f"certificates that can't get the key type {operation.new_key_type}, because their host or ACME client"
            f" generates the key: {unchangeable_count}"
        )
    if keys_in_agent_config:
        yield (
            f"agents have {format_truncated_name_list(keys_in_agent_config)} in their configuration: set 'key_type' "
            f"to {operation.new_key_type} there, or the agents will order the old key type again"
        )


def _build_earlier_version_warnings(certificate_count: int) -> Iterator[str]:
    if certificate_count:
        yield (
            f"certificates selected by the serial number of an earlier version: {certificate_count}. Only the earlier "
            "versions are revoked, or renewed by their ACME clients; the current versions stay unchanged"
        )


def _get_max_requests_per_second(config: IssuerConfig) -> float:
    """Return the maximum number of requests per second that this server sends to a CA."""
    return config.overall_request_limit or _get_ca_request_limits(config).max_rate


def _get_max_revocations_per_second(config: IssuerConfig | None) -> float:
    """Return the maximum number of revocations per second at a CA."""
    if config is None:
        return 1 / _REVOCATION_SECONDS
    rate = (config.max_orders or INITIAL_CONCURRENT_ORDERS) / _REVOCATION_SECONDS
    return min(rate, _get_ca_request_limits(config).max_by_resource.get("revokeCert", rate))


def _get_ca_request_limits(config: IssuerConfig) -> CaRequestRates:
    return get_ca_request_rates(urlsplit(config.ca_dir_url).hostname or "")


def check_tokens_to_revoke(token_ids: Collection[str], readers: Iterable[KeyReaderToken]) -> None:
    """Raise InvalidRequest if `end_tokens` lists tokens that can neither read nor supply the new keys."""
    invalid_ids = set(token_ids) - {reader.id for reader in readers}
    if invalid_ids:
        listing = format_truncated_name_list(sorted(invalid_ids))
        message = f"'end_tokens' lists tokens that can't read or supply the new keys, or are already revoked: {listing}"
        raise InvalidRequest(message, "end_tokens")


_MAX_CAA_LOOKUP_NAMES = 500
_MAX_LISTED_REASONS = 10
_CA_TIMEOUT_SECONDS = 15.0


async def build_issuer_move_warnings(
    rule: RenewabilityRule,
    issuers: IssuerRegistry,
    lookup: DnsLookup,
    target_issuer: str,
    certificates: Sequence[Certificate],
) -> Sequence[str]:
    """Return a warning for each reason why a move may fail: challenges and CAA records."""
    return [
        *await _build_challenge_warnings(rule, target_issuer, certificates),
        *await _build_caa_warnings(issuers, lookup, target_issuer, certificates),
    ]


async def _build_challenge_warnings(
    rule: RenewabilityRule, target_issuer: str, certificates: Sequence[Certificate]
) -> Sequence[str]:
    """Return warnings about names that the target issuer would validate differently, or can't validate."""
    domains_by_warning = dict[tuple[str, str], list[str]]()
    async for certificate in CooperativeIterator(certificates):
        before = rule.evaluate(certificate, certificate.next_issuer)
        after = rule.evaluate(certificate, target_issuer)
        old_challenge = (before.dns_challenge, before.http_challenge)
        new_challenge = (after.dns_challenge, after.http_challenge)
        if after.blocker is not None:
            warning_parts = f"'{target_issuer}' can't issue for ", f": {after.blocker.reason}"
        elif not set(after.doubtful_names) <= set(before.doubtful_names):
            warning_parts = (
                f"'{target_issuer}' has no DNS credentials for ",
                ": add credentials for their zones, unless CNAME records delegate the challenges",
            )
        elif before.blocker is None and any(new_challenge) and new_challenge != old_challenge:
            contrast = f" instead of {describe_challenge(*old_challenge)}" if any(old_challenge) else ""
            warning_parts = (
                f"'{target_issuer}' validates names with {describe_challenge(*new_challenge)}{contrast}: "
                "make sure that this works for ",
                f", or set another challenge for '{target_issuer}'",
            )
        else:
            continue
        domains_by_warning.setdefault(warning_parts, []).append(certificate.domain)
    return [
        begin + format_truncated_name_list(names) + end
        for (begin, end), names in list(domains_by_warning.items())[:_MAX_LISTED_REASONS]
    ]


async def _build_caa_warnings(
    issuers: IssuerRegistry, lookup: DnsLookup, target_issuer: str, certificates: Sequence[Certificate]
) -> Sequence[str]:
    try:
        with trio.fail_after(_CA_TIMEOUT_SECONDS) as scope:
            facts = await issuers.get(target_issuer).fetch_metadata(scope.deadline)
    except (AcmeManagerError, trio.TooSlowError) as error:
        reason = str(error) or "the CA does not respond"
        return [f"can't check whether CAA records allow '{target_issuer}' to issue: {reason}"]
    by_method, complete = await _group_names_by_challenge_type(issuers, target_issuer, certificates)
    reasons: dict[CaaCheckResult, list[Identifier]] = {}
    for method, names in by_method.items():
        for name, verdict in (await evaluate_caa_for_names(lookup, facts, names, method)).items():
            if not verdict.allowed:
                reasons.setdefault(verdict, []).append(name)
    warnings = [
        _format_caa_warning(target_issuer, verdict, names)
        for verdict, names in list(reasons.items())[:_MAX_LISTED_REASONS]
    ]
    if len(reasons) > _MAX_LISTED_REASONS:
        warnings.append(f"CAA records may block more names; reasons not shown: {len(reasons) - _MAX_LISTED_REASONS}")
    return warnings if complete else [*warnings, f"CAA records were looked up for {_MAX_CAA_LOOKUP_NAMES} names only"]


async def _group_names_by_challenge_type(
    issuers: IssuerRegistry, target_issuer: str, certificates: Sequence[Certificate]
) -> tuple[dict[str, list[Identifier]], bool]:
    """Return the certificates' names by challenge type, and whether the result is complete.

    One certificate from each zone comes first, so a truncated result covers as many zones as possible.
    """
    first_by_zone = dict[str, Certificate]()
    async for certificate in CooperativeIterator(certificates):
        first_by_zone.setdefault(guess_dns_zone(certificate.domain), certificate)
    included = set[Identifier]()
    names_by_type = dict[str, list[Identifier]]()
    async for certificate in CooperativeIterator((*first_by_zone.values(), *certificates)):
        with suppress(InvalidRequest):  # the order will report this error
            names = set(certificate.identifiers) - included
            if len(included) + len(names) > _MAX_CAA_LOOKUP_NAMES:
                return names_by_type, False
            if names:
                names_by_type.setdefault(
                    issuers.solver_for(replace(certificate, issuer=target_issuer)).type, []
                ).extend(sorted(names))
                included |= names
    return names_by_type, True


def _format_caa_warning(target_issuer: str, verdict: CaaCheckResult, names: Sequence[Identifier]) -> str:
    if verdict.allowed is False:
        verb = "don't"
        consequence = ", so no order is placed for these names"
    else:
        verb = "may not"
        consequence = ""
    reason = "; ".join(filter(None, (verdict.reason, verdict.remedy)))
    return (
        f"CAA records {verb} let '{target_issuer}' issue for {format_truncated_name_list(names)}{consequence}: {reason}"
    )
