"""What an operation would do: to how many certificates, at which CAs, how long that takes, and what speaks against it.

After a leak, it also shows who can read the new keys: somebody may have a token that should have none.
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
_ASSUMED = 10.0  # seconds per order, until the CA has completed one
_REVOCATION = 1.0  # seconds, assumed
_DAY = 86400.0
FORMULA = (
    "CAs are processed in parallel, so the estimate is the time for the slowest CA. For each CA, the longer of two"
    " times applies. Order time: the number of orders times the CA's average order duration (10 s until measured),"
    " divided by the concurrency (max_orders, or if that is not set, 8 at first and then as many as the CA accepts)."
    " Rate limit time: the orders that exceed what a rate limit still allows, times the interval at which that limit"
    " refills (a tenth of new_orders is reserved for other requests). Each revocation counts as 1 s."
)


class IssuerPreview(msgspec.Struct, frozen=True, kw_only=True):
    """The estimate for one CA: the `seconds` it takes there, and the rate limit that makes it take so long, if any.

    `room` is how many orders the CA's limit for our account allows now; None if it has none.
    """

    certificates: int
    seconds: float
    limit: str
    room: int | None = None


class Preview(msgspec.Struct, frozen=True, kw_only=True):
    """The overall estimate. `owners`: those with the most certificates; `host_keys`: how many use a caller's CSR.

    `readers` can read the new keys, if these replace some that others know. `untold`: the selection is what CAs are
    about to revoke, and none of them tells that. `unable`: what can't get the new type of key, and why. `per_day`: how
    many are replaced in a day, if that is spread over days.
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
    """The preview of what an operation would do."""

    base: Base
    authorization: Authorization
    budgets: Budgets

    seconds_per_order: Callable[[str], float | None]  # mean at a CA since this node started; None before the first
    is_listed: Callable[[Certificate], bool]  # whether the configuration of an agent has it

    async def preview(self, operation: Operation) -> Preview:
        """Estimate an operation that has not started. Raises InvalidRequest."""
        base, issuers, owners = self.base, Counter[str](), Counter[str]()
        drawn: dict[str, Counter[Bucket]] = {}
        moved, listed_there, host_keys, clients = list[Certificate](), list[str](), 0, 0
        survey = await Survey.of(base.state, operation, base.clock)
        survey.check_unique()
        survey.check_move(self.authorization)
        async for certificate in Gently(filter(None, map(base.state.certificates.get, sorted(survey.left)))):
            issuer = operation.to or certificate.next_issuer
            issuers[issuer] += 1
            owners[certificate.owner] += 1
            host_keys += bool(certificate.csr)
            clients += bool(certificate.acme_account)
            if operation.new_key_type and self.is_listed(certificate):
                listed_there.append(certificate.key)
            if operation.to:
                moved.append(certificate)
            drawn.setdefault(issuer, Counter()).update(self._drawn(issuer, certificate))
        silent, asked = await self._silent(operation) if operation.selector.ari else ((), 1)
        unable = [_unable(one) async for one in base.state.certificates.each() if self._is_unable(operation, one)]
        lookup = base.solvers.lookup
        against = await against_moving(base.issuers, lookup, operation.to, moved) if moved else ()
        at_cas = {name: self._at_ca(operation, name, number, drawn[name]) for name, number in issuers.items()}
        seconds = max((one.seconds for one in at_cas.values()), default=0.0)
        span = (operation.until - operation.started_at) / 1000 if operation.until else 0.0
        return Preview(
            total=issuers.total(),
            unable=tuple(unable[:MOST_FAILURES]),
            per_day=math.ceil(issuers.total() / max(span, seconds) * _DAY) if span else 0,
            issuers=at_cas,
            owners=dict(owners.most_common(_MOST_OWNERS)),
            host_keys=host_keys,
            readers=tuple(map(Reader.of, await survey.readers())),
            seconds=max(seconds, span),
            warnings=(
                *_of_keys(operation, len(unable), listed_there),
                *self._of_pace(operation, seconds > span),
                *(await survey.unmatched()),
                *_of_others(len(survey.beside)),
                *against,
                *self._warnings(operation, survey, issuers, host_keys - clients, clients),
                *(f"{name} does not announce upcoming revocations: specify the serial numbers" for name in silent),
            ),
            untold=bool(silent) and len(silent) == asked,
        )

    async def _silent(self, operation: Operation) -> tuple[Sequence[str], int]:
        """Return which CAs don't tell what they are about to revoke, and how many there are."""
        names = set(operation.selector.issuers)
        if not names:
            names = {one.actual_issuer async for one in self.base.state.certificates.each()}
        found = list[str]()

        async def ask(name: str) -> None:
            if await self.base.issuers.is_silent(name):
                found.append(name)

        with trio.move_on_after(_PATIENCE):
            await together(ask, names)
        return sorted(found), len(names)

    def _is_unable(self, operation: Operation, one: Certificate) -> bool:
        known, has_it = self.base.state.renewal(one), key_type_of(one) == operation.new_key_type
        return operation.spares(one) and not has_it and operation.selector.matches(one, known, operation.started_at)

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
        """Return the rate limits that its order counts towards, as services/renewal/renewals.py would place it."""
        try:
            wanted = self.base.state.order_for(issuer, certificate.identifiers, certificate, self.budgets.now())
        except InvalidRequest:  # a record of another program, with names that can't be ordered
            return []
        return budget.needed(self.budgets.limits(issuer), wanted)

    def _at_ca(self, operation: Operation, name: str, number: int, drawn: Mapping[Bucket, int]) -> IssuerPreview:
        config = self.base.context.settings.issuers.get(name)
        revoking = number / _revocations(config) if operation.revokes else 0.0
        if operation.kind is OperationKind.REVOKE:
            return IssuerPreview(certificates=number, seconds=round(revoking, 1), limit="")
        each = self.seconds_per_order(name) or _ASSUMED
        orders = time_for_orders(number, each, _rate(config), config.max_orders) if config else number * each
        orders = max(orders, revoking)  # each follows its order
        needed, limit = budget.time_for(self.budgets.limits(name), self.budgets.ledger(name), drawn, self.budgets.now())
        by_limits = needed.total_seconds()
        longest, limit = (by_limits, limit) if by_limits > orders else (orders, "")
        account, now = self.budgets.limits(name).of(ACCOUNT.kind), self.budgets.now()
        room = account.left(self.budgets.ledger(name).get(ACCOUNT.key, now), now) if account else None
        return IssuerPreview(certificates=number, seconds=round(longest, 1), limit=limit, room=room)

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
    told = "the host generates the key: set 'key_type' in its agent's configuration, or submit a new CSR"
    if certificate.acme_account:  # whose certificate with another kind of key is another one (acme_server/lineage.py)
        client = certificate.acme_client or "the ACME client"
        told = f"{client} generates the key: set the key type in that client, then delete any leftover old certificate"
    return Failure(key=certificate.key, cause="client_key" if certificate.acme_account else "host_key", error=told)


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
    """Return the most requests per second that a CA gets from us."""
    return config.overall_request_limit or _speed(config).most


def _revocations(config: IssuerConfig | None) -> float:
    """Return the most revocations per second."""
    if config is None:
        return 1 / _REVOCATION
    at_once = (config.max_orders or FEW_ORDERS) / _REVOCATION
    return min(at_once, _speed(config).apart.get("revokeCert", at_once))


def _speed(config: IssuerConfig) -> Speed:
    return speed_for(urlsplit(config.ca_dir_url).hostname or "")


class Reader(msgspec.Struct, frozen=True, kw_only=True):
    """A token that can read the new private keys. A host's token has the `purpose` `host HOSTNAME`."""

    id: str
    owner: str
    purpose: str

    @classmethod
    def of(cls, token: Token) -> Reader:
        """Return what tells people whose it is."""
        return cls(id=token.id, owner=token.username, purpose=token.purpose)


def check_ending(ids: Collection[str], known: Iterable[Token | Reader]) -> None:
    """Raise InvalidRequest for tokens that are to end, but can't read the new keys."""
    if odd := set(ids) - {one.id for one in known}:
        why = f"'end_tokens' lists tokens that can't read the new keys, or are already revoked: {listed(sorted(odd))}"
        raise InvalidRequest(why, "end_tokens")


_MOST_NAMES = 500
_MOST_REASONS = 10
_PATIENCE = 15.0  # seconds for the CA


async def against_moving(
    issuers: Issuers, lookup: Lookup, to: str, certificates: Sequence[Certificate]
) -> Sequence[str]:
    """Return a sentence for each reason why `to` may not issue for some names: their challenge, and CAA records."""
    return [*await _challenges(issuers, to, certificates), *await _caa(issuers, lookup, to, certificates)]


async def _challenges(issuers: Issuers, to: str, certificates: Sequence[Certificate]) -> Sequence[str]:
    """Say which names would be validated in another way than now, or can't be."""
    found = dict[tuple[str, str], list[str]]()
    async for one in Gently(certificates):
        try:
            issuers.solver_for(replace(one, issuer=to))
            old = one.next_issuer if one.next_issuer in issuers.names() else to  # unknown: it is no longer configured
            before, after = (issuers.choice(replace(one, issuer=name)) for name in (old, to))
            if after in {before, ("", "")}:  # the latter asks for no proof
                continue
            how = f"'{to}' validates names with {_challenge(*after)}, and not with {_challenge(*before)} as before"
            told = f"{how}: make sure that this works for ", f", or set another challenge for '{to}' {IN_FILE}"
        except InvalidRequest as error:
            told = f"'{to}' can't issue for ", f": {error}"
        found.setdefault(told, []).append(one.domain)
    return [begin + listed(names) + end for (begin, end), names in list(found.items())[:_MOST_REASONS]]


async def _caa(issuers: Issuers, lookup: Lookup, to: str, certificates: Sequence[Certificate]) -> Sequence[str]:
    try:
        with trio.fail_after(_PATIENCE) as scope:
            facts = await issuers.get(to).facts(scope.deadline)
    except (AcmeManagerError, trio.TooSlowError) as error:
        why = str(error) or "the CA does not respond"
        return [f"can't check whether CAA records allow '{to}' to issue: {why}"]
    by_method, complete = await _names(issuers, to, certificates)
    reasons: dict[CaaVerdict, list[Identifier]] = {}
    for method, names in by_method.items():
        for name, verdict in (await judge_caa(lookup, facts, names, method)).items():
            if not verdict.allowed:
                reasons.setdefault(verdict, []).append(name)
    found = [_in_words(to, verdict, names) for verdict, names in list(reasons.items())[:_MOST_REASONS]]
    if len(reasons) > _MOST_REASONS:
        found.append(f"CAA records may block more names; reasons not shown: {len(reasons) - _MOST_REASONS}")
    return found if complete else [*found, f"CAA records were looked up for {_MOST_NAMES} names only"]


async def _names(
    issuers: Issuers, to: str, certificates: Sequence[Certificate]
) -> tuple[dict[str, list[Identifier]], bool]:
    """Return their names by the type of challenge, and whether these are all. Each zone has its turn first."""
    firsts = dict[str, Certificate]()
    async for one in Gently(certificates):
        firsts.setdefault(zone_of(one.domain), one)
    known, found = set[Identifier](), dict[str, list[Identifier]]()
    async for one in Gently((*firsts.values(), *certificates)):
        with suppress(InvalidRequest):  # its order will say so
            names = set(one.identifiers) - known
            if len(known) + len(names) > _MOST_NAMES:
                return found, False
            if names:
                found.setdefault(issuers.solver_for(replace(one, issuer=to)).type, []).extend(sorted(names))
                known |= names
    return found, True


def _challenge(dns: str, http: str) -> str:
    return f"dns_challenge '{dns}'" if dns else f"http_challenge '{display_name(http)}'" if http else "no challenge"


def _in_words(to: str, verdict: CaaVerdict, names: Sequence[Identifier]) -> str:
    how, so = ("don't", ", so no order is placed for these names") if verdict.allowed is False else ("may not", "")
    why = "; ".join(filter(None, (verdict.why, verdict.remedy)))
    return f"CAA records {how} let '{to}' issue for {listed(names)}{so}: {why}"
