"""Previews a bulk operation: how many certificates it affects, at which CAs, its duration, and any warnings.

After a key compromise, the preview also lists the tokens that can read the new keys: the attacker may hold one.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from urllib.parse import urlsplit

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.config.model import IssuerConfig
from acme_manager.dns.lookup import Lookup
from acme_manager.domain import budget
from acme_manager.domain.budget import ACCOUNT, Bucket
from acme_manager.domain.bulk_operation import MOST_FAILURES, Failure, Operation, OperationKind, key_type_of
from acme_manager.domain.caa import CaaVerdict
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.http_challenge import display_name
from acme_manager.domain.names import Identifier, zone_of
from acme_manager.domain.rate_limits import FEW_ORDERS, Speed, speed_for, time_for_orders
from acme_manager.domain.request import listed
from acme_manager.domain.token import Token
from acme_manager.errors import IN_FILE, AcmeManagerError, InvalidRequest
from acme_manager.services.access.authorization import Authorization
from acme_manager.services.bulk_operations.progress import Survey
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.preflight.dns import judge_caa
from acme_manager.services.runtime.dependencies import Base
from acme_manager.util.concurrency import Gently, together

_MOST_OWNERS = 100
_ASSUMED = 10.0  # assumed until the CA has completed an order
_REVOCATION = 1.0  # assumed
_DAY = 86400.0
FORMULA = (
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


class Preview(msgspec.Struct, frozen=True, kw_only=True):
    """The overall estimate of a bulk operation.

    `owners` has the owners with the most certificates. `host_keys` is the number of certificates that use a caller's
    CSR. `readers` can read the new keys, if these replace compromised keys. `untold` is True if the selection is by
    ARI, and no CA announces upcoming revocations. `unable` lists the certificates that can't get the new key type, with
    the reason. `per_day` is the number of replacements per day, if they are spread over days.
    """

    total: int
    issuers: Mapping[str, IssuerPreview]
    owners: Mapping[str, int]
    host_keys: int
    seconds: float
    warnings: tuple[str, ...]
    readers: tuple[Reader, ...] = ()
    untold: bool = False
    unable: tuple[Failure, ...] = ()  # at most MOST_FAILURES
    per_day: int = 0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Previewing:
    """Estimates the effect and duration of a bulk operation before it starts."""

    base: Base
    authorization: Authorization
    budgets: Budgets

    seconds_per_order: Callable[[str], float | None]  # mean at a CA since this node started; None before the first
    is_listed: Callable[[Certificate], bool]

    async def preview(self, operation: Operation) -> Preview:
        """Estimate an operation that has not started. Raises InvalidRequest."""
        deps = self.base
        issuers = Counter[str]()
        owners = Counter[str]()
        orders_by_bucket: dict[str, Counter[Bucket]] = {}
        moved = list[Certificate]()
        keys_in_agent_config = list[str]()
        host_keys = 0
        clients = 0
        tracker = await Survey.of(deps.state, operation, deps.clock)
        tracker.check_unique()
        tracker.check_move(self.authorization)
        async for certificate in Gently(filter(None, map(deps.state.certificates.get, sorted(tracker.left)))):
            issuer = operation.to or certificate.next_issuer
            issuers[issuer] += 1
            owners[certificate.owner] += 1
            if certificate.csr:
                host_keys += 1
            if certificate.acme_account:
                clients += 1
            if operation.new_key_type and self.is_listed(certificate):
                keys_in_agent_config.append(certificate.key)
            if operation.to:
                moved.append(certificate)
            orders_by_bucket.setdefault(issuer, Counter()).update(self._drawn(issuer, certificate))
        issuers_without_ari, issuer_count = await self._silent(operation) if operation.selector.ari else ((), 1)
        unable = [
            _unable(certificate)
            async for certificate in deps.state.certificates.each()
            if self._is_unable(operation, certificate)
        ]
        lookup = deps.solvers.lookup
        move_warnings = await against_moving(deps.issuers, lookup, operation.to, moved) if moved else ()
        issuer_previews = {
            name: self._at_ca(operation, name, number, orders_by_bucket[name]) for name, number in issuers.items()
        }
        seconds = max((estimate.seconds for estimate in issuer_previews.values()), default=0.0)
        spread_seconds = (operation.until - operation.started_at) / 1000 if operation.until else 0.0
        return Preview(
            total=issuers.total(),
            unable=tuple(unable[:MOST_FAILURES]),
            per_day=math.ceil(issuers.total() / max(spread_seconds, seconds) * _DAY) if spread_seconds else 0,
            issuers=issuer_previews,
            owners=dict(owners.most_common(_MOST_OWNERS)),
            host_keys=host_keys,
            readers=tuple(map(Reader.of, await tracker.readers())),
            seconds=max(seconds, spread_seconds),
            warnings=(
                *_of_keys(operation, len(unable), keys_in_agent_config),
                *self._of_pace(operation, seconds > spread_seconds),
                *(await tracker.unmatched()),
                *_of_others(len(tracker.beside)),
                *move_warnings,
                *self._warnings(operation, tracker, issuers, host_keys - clients, clients),
                *(
                    f"{name} does not announce upcoming revocations: specify the serial numbers"
                    for name in issuers_without_ari
                ),
            ),
            untold=bool(issuers_without_ari) and len(issuers_without_ari) == issuer_count,
        )

    async def _silent(self, operation: Operation) -> tuple[Sequence[str], int]:
        """Return the issuers that don't announce upcoming revocations, and the number of issuers that were checked."""
        names = set(operation.selector.issuers)
        if not names:
            names = {certificate.actual_issuer async for certificate in self.base.state.certificates.each()}
        without_ari = list[str]()

        async def check_ari_support(name: str) -> None:
            if await self.base.issuers.is_silent(name):
                without_ari.append(name)

        with trio.move_on_after(_PATIENCE):
            await together(check_ari_support, names)
        return sorted(without_ari), len(names)

    def _is_unable(self, operation: Operation, one: Certificate) -> bool:
        renewal = self.base.state.renewal(one)
        has_key_type = key_type_of(one) == operation.new_key_type
        return (
            operation.spares(one)
            and not has_key_type
            and operation.selector.matches(one, renewal, operation.started_at)
        )

    def _of_pace(self, operation: Operation, slower: bool) -> Iterator[str]:
        common = self.base.context.settings.common
        if operation.until and slower:
            yield "the CAs' rate limits don't allow finishing within the requested days: see the estimated duration"
        if operation.calm and (common.renewal_windows or common.renewal_freezes):
            yield (
                "renewals are restricted by common.renewal_windows or renewal_freezes: certificates with no allowed"
                " time within the requested days are replaced later, unless you set 'any_time'"
            )

    def _drawn(self, issuer: str, certificate: Certificate) -> list[Bucket]:
        """Return the rate limits that a certificate's renewal order would count towards."""
        try:
            order = self.base.state.order_for(issuer, certificate.identifiers, certificate, self.budgets.now())
        except InvalidRequest:  # a record of another program, with names that can't be ordered
            return []
        return budget.needed(self.budgets.limits(issuer), order)

    def _at_ca(self, operation: Operation, name: str, number: int, drawn: Mapping[Bucket, int]) -> IssuerPreview:
        config = self.base.context.settings.issuers.get(name)
        revocation_seconds = number / _revocations(config) if operation.revokes else 0.0
        if operation.kind is OperationKind.REVOKE:
            return IssuerPreview(certificates=number, seconds=round(revocation_seconds, 1), limit="")
        seconds_per_order = self.seconds_per_order(name) or _ASSUMED
        order_seconds = (
            time_for_orders(number, seconds_per_order, _rate(config), config.max_orders)
            if config
            else number * seconds_per_order
        )
        order_seconds = max(order_seconds, revocation_seconds)  # each revocation follows its order
        needed, limit = budget.time_for(self.budgets.limits(name), self.budgets.ledger(name), drawn, self.budgets.now())
        rate_limit_seconds = needed.total_seconds()
        if rate_limit_seconds > order_seconds:
            duration = rate_limit_seconds
        else:
            duration = order_seconds
            limit = ""
        account = self.budgets.limits(name).of(ACCOUNT.kind)
        now = self.budgets.now()
        remaining_orders = account.left(self.budgets.ledger(name).get(ACCOUNT.key, now), now) if account else None
        return IssuerPreview(certificates=number, seconds=round(duration, 1), limit=limit, room=remaining_orders)

    def _warnings(
        self, operation: Operation, survey: Survey, issuers: Mapping[str, int], host_keys: int, clients: int
    ) -> Iterator[str]:
        for name, number in issuers.items():
            if name not in self.base.context.settings.issuers:
                yield f"certificates that can't be processed until issuer '{name}' is configured: {number}"
        if operation.kind is OperationKind.MOVE and issuers:
            yield (
                "new requests that name the old issuer still go to the old CA. Keep the old issuer in config.yml while"
                " agents or ACME clients use its name, and until its certificates have expired: they can't be revoked"
                " without it"
            )
        if operation.kind is OperationKind.REVOKE:
            if survey.left - survey.beside:
                yield "the certificates are deleted; an agent that is still configured for them will request them again"
        elif host_keys and operation.wants_new_keys:
            yield (
                f"certificates whose host must generate a new key: {host_keys}. Until then, they are marked with"
                " renewal.new_key_wanted, and neither renewed nor revoked"
            )
        elif host_keys:
            yield f"certificates that keep the key of their host: {host_keys}"
        if clients and operation.kind is not OperationKind.REVOKE:
            yield f"certificates that their ACME clients will renew in an upcoming run: {clients}"
        if operation.selector.ari:
            yield "this preview uses cached renewal windows (ARI); they are refreshed when the operation starts"


def _unable(certificate: Certificate) -> Failure:
    message = "the host generates the key: set 'key_type' in its agent's configuration, or submit a new CSR"
    if certificate.acme_account:  # with another key type, it orders a separate certificate (acme_server/lineage.py)
        client = certificate.acme_client or "the ACME client"
        message = (
            f"{client} generates the key: set the key type in that client, then delete any leftover old certificate"
        )
    return Failure(key=certificate.key, cause="client_key" if certificate.acme_account else "host_key", error=message)


def _of_keys(operation: Operation, unable: int, listed_there: Sequence[str]) -> Iterator[str]:
    if unable:
        yield (
            f"certificates that can't get the key type {operation.new_key_type}, because their host or ACME client"
            f" generates the key: {unable}"
        )
    if listed_there:
        yield (
            f"agents have {listed(listed_there)} in their configuration: set 'key_type' to {operation.new_key_type}"
            " there, or the agents will order the old key type again"
        )


def _of_others(number: int) -> Iterator[str]:
    if number:
        yield (
            f"certificates selected by the serial number of an earlier version: {number}. Only the earlier versions are"
            " revoked, or renewed by their ACME clients; the current versions stay unchanged"
        )


def _rate(config: IssuerConfig) -> float:
    """Return the maximum number of requests per second that this server sends to a CA."""
    return config.overall_request_limit or _speed(config).most


def _revocations(config: IssuerConfig | None) -> float:
    """Return the maximum number of revocations per second at a CA."""
    if config is None:
        return 1 / _REVOCATION
    rate = (config.max_orders or FEW_ORDERS) / _REVOCATION
    return min(rate, _speed(config).apart.get("revokeCert", rate))


def _speed(config: IssuerConfig) -> Speed:
    return speed_for(urlsplit(config.ca_dir_url).hostname or "")


class Reader(msgspec.Struct, frozen=True, kw_only=True):
    """A token that can read the new private keys. A host's token has the `purpose` `host HOSTNAME`."""

    id: str
    owner: str
    purpose: str

    @classmethod
    def of(cls, token: Token) -> Reader:
        """Return the fields that identify a token's holder."""
        return cls(id=token.id, owner=token.username, purpose=token.purpose)


def check_ending(ids: Collection[str], known: Iterable[Token | Reader]) -> None:
    """Raise InvalidRequest if `end_tokens` lists tokens that can't read the new keys."""
    invalid_ids = set(ids) - {reader.id for reader in known}
    if invalid_ids:
        listing = listed(sorted(invalid_ids))
        message = f"'end_tokens' lists tokens that can't read the new keys, or are already revoked: {listing}"
        raise InvalidRequest(message, "end_tokens")


_MOST_NAMES = 500
_MOST_REASONS = 10
_PATIENCE = 15.0


async def against_moving(
    issuers: Issuers, lookup: Lookup, to: str, certificates: Sequence[Certificate]
) -> Sequence[str]:
    """Return a warning for each reason why the target issuer may not issue some names: challenges and CAA records."""
    return [*await _challenges(issuers, to, certificates), *await _caa(issuers, lookup, to, certificates)]


async def _challenges(issuers: Issuers, to: str, certificates: Sequence[Certificate]) -> Sequence[str]:
    """Return warnings about names that the target issuer would validate differently, or can't validate."""
    domains_by_warning = dict[tuple[str, str], list[str]]()
    async for certificate in Gently(certificates):
        try:
            issuers.solver_for(replace(certificate, issuer=to))
            old = (
                certificate.next_issuer if certificate.next_issuer in issuers.names() else to
            )  # unknown: it is no longer configured
            before, after = (issuers.choice(replace(certificate, issuer=name)) for name in (old, to))
            if after in {before, ("", "")}:  # an empty choice means that the issuer needs no validation
                continue
            difference = (
                f"'{to}' validates names with {_challenge(*after)}, and not with {_challenge(*before)} as before"
            )
            warning_parts = (
                f"{difference}: make sure that this works for ",
                f", or set another challenge for '{to}' {IN_FILE}",
            )
        except InvalidRequest as error:
            warning_parts = f"'{to}' can't issue for ", f": {error}"
        domains_by_warning.setdefault(warning_parts, []).append(certificate.domain)
    return [begin + listed(names) + end for (begin, end), names in list(domains_by_warning.items())[:_MOST_REASONS]]


async def _caa(issuers: Issuers, lookup: Lookup, to: str, certificates: Sequence[Certificate]) -> Sequence[str]:
    try:
        with trio.fail_after(_PATIENCE) as scope:
            facts = await issuers.get(to).facts(scope.deadline)
    except (AcmeManagerError, trio.TooSlowError) as error:
        reason = str(error) or "the CA does not respond"
        return [f"can't check whether CAA records allow '{to}' to issue: {reason}"]
    by_method, complete = await _names(issuers, to, certificates)
    reasons: dict[CaaVerdict, list[Identifier]] = {}
    for method, names in by_method.items():
        for name, verdict in (await judge_caa(lookup, facts, names, method)).items():
            if not verdict.allowed:
                reasons.setdefault(verdict, []).append(name)
    warnings = [_in_words(to, verdict, names) for verdict, names in list(reasons.items())[:_MOST_REASONS]]
    if len(reasons) > _MOST_REASONS:
        warnings.append(f"CAA records may block more names; reasons not shown: {len(reasons) - _MOST_REASONS}")
    return warnings if complete else [*warnings, f"CAA records were looked up for {_MOST_NAMES} names only"]


async def _names(
    issuers: Issuers, to: str, certificates: Sequence[Certificate]
) -> tuple[dict[str, list[Identifier]], bool]:
    """Return the certificates' names by challenge type, and whether the result is complete.

    One certificate from each zone comes first, so a truncated result covers as many zones as possible.
    """
    first_by_zone = dict[str, Certificate]()
    async for certificate in Gently(certificates):
        first_by_zone.setdefault(zone_of(certificate.domain), certificate)
    included = set[Identifier]()
    names_by_type = dict[str, list[Identifier]]()
    async for certificate in Gently((*first_by_zone.values(), *certificates)):
        with suppress(InvalidRequest):  # the order will report this error
            names = set(certificate.identifiers) - included
            if len(included) + len(names) > _MOST_NAMES:
                return names_by_type, False
            if names:
                names_by_type.setdefault(issuers.solver_for(replace(certificate, issuer=to)).type, []).extend(
                    sorted(names)
                )
                included |= names
    return names_by_type, True


def _challenge(dns: str, http: str) -> str:
    if dns:
        return f"dns_challenge '{dns}'"
    if http:
        return f"http_challenge '{display_name(http)}'"
    return "no challenge"


def _in_words(to: str, verdict: CaaVerdict, names: Sequence[Identifier]) -> str:
    if verdict.allowed is False:
        verb = "don't"
        consequence = ", so no order is placed for these names"
    else:
        verb = "may not"
        consequence = ""
    reason = "; ".join(filter(None, (verdict.why, verdict.remedy)))
    return f"CAA records {verb} let '{to}' issue for {listed(names)}{consequence}: {reason}"
