"""Validates, creates and finalizes the orders of ACME clients, and obtains their certificates.

All of this runs on the leader, whichever node the client has contacted.
"""

from __future__ import annotations

import base64
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

import attrs
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import Counter

from acme_manager.acme_server.accounts import why_without_rights
from acme_manager.acme_server.jws import decoded, text_of
from acme_manager.acme_server.lineage import Lineage, serial_in
from acme_manager.acme_server.orders import AcmeOrders
from acme_manager.acme_server.problems import PREFIX, REGISTER_AGAIN, AcmeProblem, Refusal, problem_of
from acme_manager.acme_server.records import AccountStatus, AcmeAccount, AcmeOrder, OrderStatus, content_of, expiry_of
from acme_manager.config.model import VAULT_PKI, IssuerConfig
from acme_manager.domain.certificate import Certificate, CertificateId, CertificateParams, StoredCertificate
from acme_manager.domain.keys import Csr, asks_for_client_auth, belong_together, check_csr, parse_csr, read_csr
from acme_manager.domain.names import Identifier, IdentifierType, parse_identifier
from acme_manager.domain.rate_limits import ClientAuth, known_ca
from acme_manager.domain.renewal_plan import MAX_LIFETIME_DAYS
from acme_manager.domain.request import listed
from acme_manager.domain.restrictions import allows_issuer, refused_names
from acme_manager.domain.sanitize import csr_as_sent
from acme_manager.domain.times import milliseconds
from acme_manager.domain.token import Scope, Token, end_of
from acme_manager.domain.validation import check_csr_for_private_ca
from acme_manager.errors import (
    AcmeManagerError,
    InvalidRequest,
    IssuerRateLimited,
    NameNotAllowed,
    OperationInProgress,
    OrderUnderWay,
    RateLimited,
    Unavailable,
)
from acme_manager.observability.metrics import PREFIX as METRIC
from acme_manager.observability.metrics import from_zero
from acme_manager.ports.issuance import IssuerFacts
from acme_manager.services.preflight.dns import judge_caa
from acme_manager.services.wiring import Services
from acme_manager.util.concurrency import background

_log = structlog.get_logger(__name__)

MOST_NAMES = 100
_FACTS = 5.0
_LIMIT = 60.0  # an order that would wait longer is rejected
_MOST_OPEN = 300
_PATIENCE = 300.0  # while a CA or storage is unavailable: clients wait no longer
_ABSENCE = 30.0  # a waiting client polls its order within this time
_SHORTEST = 1.0
_LONGEST = 15.0


@attrs.frozen(kw_only=True)
class _Lifetime:
    """The fields of an AcmeOrder that follow from its `notAfter`."""

    days: int = 0
    not_after: int = 0
    granted_not_after: int = 0


@attrs.frozen(eq=False, repr=False)
class Ordering:
    """Creates and finalizes the orders of ACME clients.

    Everything that can be known before ordering at the CA is checked here, because some clients display no later
    errors.
    """

    services: Services
    orders: AcmeOrders
    lineage: Lineage

    def rights(self, account: AcmeAccount, scope: Scope | None = None) -> Token:
        """Return an account's current token, if it permits ACME and `scope`. Raises AcmeProblem, StorageUnavailable."""
        token = self.token_of(account)
        if token is None:
            raise why_without_rights(account)
        if not token.domains:
            raise AcmeProblem(
                "unauthorized",
                "the token of this ACME account has no list of allowed names, which ACME clients require: ask an "
                "administrator to set the token's 'domains'",
            )
        if scope is not None and not scope.given_by(token.scope):
            raise AcmeProblem(
                "unauthorized",
                f"the token of this ACME account lacks the scope '{scope}': ask an administrator to add the scope",
            )
        return token

    def token_of(self, account: AcmeAccount) -> Token | None:
        """Return the token of an account, or None while the account is waiting for approval.

        Raises AcmeProblem if the account or its token has ended, and StorageUnavailable.
        """
        if account.status is not AccountStatus.VALID:
            raise ended()
        state = self.lineage.serials.state
        state.require_loaded()
        token = state.tokens.get(account.token)
        if account.token and (token is None or end_of(token.expires) <= self.services.clock.now()):
            message = (
                f"the token {account.token} of this ACME account was revoked or has expired. Get new EAB credentials"
            )
            raise AcmeProblem("unauthorized", f"{message}, then {REGISTER_AGAIN}")
        return token

    async def create(
        self, account: AcmeAccount, issuer: str, wanted: Mapping[str, Any], *, client: str = "", address: str = ""
    ) -> AcmeOrder:
        """Validate a newOrder payload, and create the order.

        `client` is the client program, and `address` its IP address. `issuer` is empty if the request names none.
        Raises AcmeProblem, InvalidRequest, StorageUnavailable.
        """
        token = self.rights(account, Scope.CREATE)
        names = read_identifiers(wanted.get("identifiers"))
        account = replace(account, owner=token.username)  # the token's username may have changed
        profile = _text(wanted, "profile")
        replaces = _text(wanted, "replaces")
        name = await self.lineage.name(account, names, replaces=replaces, client=client, address=address)
        existing = self.lineage.serials.state.certificates.get(CertificateId(token.username, name=name).key)
        settings = self.services.settings
        issuer = issuer or settings.config.acme_server.issuer or settings.issuer_for(existing)
        self._check_names(token, issuer, names)
        open_statuses = {OrderStatus.READY, OrderStatus.PROCESSING}
        open_orders = [other for other in self.orders.of_account(account.id) if other.status in open_statuses]
        if len(open_orders) >= _MOST_OPEN:
            raise AcmeProblem(
                "rateLimited",
                f"this account has reached the limit of {_MOST_OPEN} open orders: finalize orders or let them expire, "
                "then try again",
                retry_after=600,
            )
        facts = await self.facts(issuer)
        now = self.services.clock.now()
        if facts.profiles and profile and profile not in facts.profiles:
            offered_profiles = ", ".join(sorted(facts.profiles))
            raise AcmeProblem(
                "invalidProfile",
                f"the CA '{issuer}' does not offer the profile '{profile}'. Choose one of: {offered_profiles}",
            )
        lifetime = _lifetime_of_order(wanted, settings.issuers[issuer], facts, now)
        certificate = Certificate(
            owner=token.username,
            name=name,
            issuer=issuer,
            domain=names[0].value,
            san=",".join(identifier.value for identifier in names[1:]),
            profile=profile,
            days=lifetime.days,
            acme_account=account.id,
        )
        self._authorize(token, certificate)
        await self._check(token, certificate, facts)
        order = AcmeOrder(
            id=secrets.token_urlsafe(16),
            account=account.id,
            issuer=issuer,
            names=tuple(identifier.value for identifier in names),
            certificate=certificate.id.key,
            profile=profile,
            days=lifetime.days,
            not_after=lifetime.not_after,
            granted_not_after=lifetime.granted_not_after,
            replaces=replaces,
            client=client,
            created_at=milliseconds(now),
        )
        self.orders.share(order)
        return order

    async def finalize(self, account: AcmeAccount, order: AcmeOrder, csr: object, *, address: str = "") -> AcmeOrder:
        """Accept the CSR for an order; the client may repeat the same CSR. Raises AcmeProblem, InvalidRequest.

        The order's certificate is determined only now: another certificate may have been issued since the order was
        created, or the existing certificate may have a different key type.
        """
        token = self.rights(account, Scope.CREATE)
        csr_text = _csr_text(csr)
        await self._check_key(csr_text)
        await self.check_csr(order.issuer, parse_csr(csr_text))
        # The order may have received another CSR meanwhile.
        order = self.orders.get(order.id) or order
        content_hash = content_of(csr_text)
        if order.finalized_at:
            if content_hash != order.content:
                raise AcmeProblem(
                    "orderNotReady", "this order was already finalized with a different CSR: create a new order"
                )
            return order
        check_csr(parse_csr(csr_text), main_name_first(order, csr_text))
        if self.services.issuers.is_private_ca(order.issuer):
            check_csr_for_private_ca(parse_csr(csr_text).der, order.identifiers)
        self._check_names(token, order.issuer, order.identifiers)
        account = replace(account, owner=token.username)
        key_type = parse_csr(csr_text).key.partition("-")[0]
        name = await self.lineage.name(
            account, order.identifiers, key=key_type, replaces=order.replaces, client=order.client, address=address
        )
        finalized = replace(
            order,
            certificate=CertificateId(token.username, name=name).key,
            csr=csr_text,
            content=content_hash,
            finalized_at=milliseconds(self.services.clock.now()),
        )
        self.orders.accept(finalized)
        return finalized

    async def _check_key(self, csr: str) -> None:
        """Raise AcmeProblem or InvalidRequest for a key that no certificate may have (RFC 8555 section 11.1)."""
        self.services.certificates.check_key(csr)
        jwk = text_of(read_csr(parse_csr(csr).der).public_key())
        if jwk and await self.lineage.accounts.with_key(jwk) is not None:
            raise AcmeProblem(
                "badCSR", "the CSR uses the key of an ACME account: create another key for the certificate"
            )

    def _authorize(self, token: Token, certificate: Certificate) -> None:
        """Raise AcmeProblem if the account may not use the issuer, and NameNotAllowed for any other denial."""
        try:
            self.services.authorization.check(token, certificate, request_approval=True)
        except NameNotAllowed as error:
            if error.name == certificate.issuer:
                raise AcmeProblem("unauthorized", str(error)) from error
            raise

    def _check_names(self, token: Token, issuer: str, names: Sequence[Identifier]) -> None:
        """Raise AcmeProblem if the token does not allow the issuer or names, with a subproblem for each name."""
        if not allows_issuer(token.issuers, issuer):
            allowed = listed(token.issuers)
            raise AcmeProblem(
                "unauthorized",
                f"the token of this ACME account may not use the issuer '{issuer}'. Use the directory URL of an "
                f"allowed issuer: {allowed}",
            )
        denied = refused_names(token.domains, names)
        if denied:
            raise AcmeProblem(
                "rejectedIdentifier",
                f"the token of this ACME account may not request {listed(denied)}. Ask an administrator to extend "
                f"its allowed names: {listed(token.domains)}",
                subproblems=[_about(name) for name in names if name.value in denied],
            )

    async def facts(self, issuer: str) -> IssuerFacts:
        """Return a CA's metadata, or empty metadata if it does not answer soon: it may recover for the order."""
        health = self.services.issuer_findings.get(issuer)
        is_reachable = health is None or health.directory
        if not is_reachable:
            return IssuerFacts()
        return await self.services.issuers.facts_of(issuer, _FACTS) or IssuerFacts()

    async def _check(self, caller: Token, wanted: Certificate, facts: IssuerFacts) -> None:
        """Raise AcmeProblem if the CA's health, rate limits or CAA records already rule out the certificate."""
        issuer = wanted.issuer
        names = wanted.identifiers
        try:
            solver = self.services.issuers.solver_for(wanted)
        except InvalidRequest as error:
            raise AcmeProblem(
                "rejectedIdentifier", f"the issuer '{issuer}' is not configured to validate these names: {error}"
            ) from error
        state = self.lineage.serials.state
        existing = state.certificates.get(wanted.id.key)
        fetched = existing is None or any(
            fetch.at >= existing.issued_at for fetch in self.services.fetches.of(existing.id)
        )
        try:
            self.services.client_orders.check_limits(caller, wanted, fetched=fetched)
        except RateLimited as error:
            if error.retry_after > _LIMIT:
                message = f"this server's own order limit is reached: {error}"
                raise AcmeProblem("rateLimited", message, retry_after=error.retry_after) from error
        changes_issuer = existing is not None and (existing.moved_to or state.demands_on(existing).move_to)
        if changes_issuer or self.services.settings.issuers[issuer].fallback:
            return  # another CA may issue the certificate
        await self._check_availability(issuer)
        order = state.order_for(issuer, names, existing, self.services.budgets.now())
        wait_seconds, reason = self.services.budgets.wait(issuer, order)
        if wait_seconds > _LIMIT:
            raise AcmeProblem(
                "rateLimited",
                f"the order would exceed a rate limit of the CA '{issuer}', try again later: {reason}",
                retry_after=wait_seconds,
            )
        if facts.caa_identities and not order.renewal:
            verdicts = await judge_caa(self.services.preflight.dns.lookup, facts, names, solver.type)
            forbidden = [f"{name}: {verdict.why}" for name, verdict in verdicts.items() if verdict.allowed is False]
            if forbidden:
                raise AcmeProblem(
                    "caa",
                    f"CAA records do not allow the CA '{issuer}' to issue this certificate. Change them, or use "
                    f"another issuer: {'; '.join(forbidden)}",
                )

    async def check_csr(self, issuer: str, csr: Csr) -> None:
        """Raise AcmeProblem for a key, common name or usage that the CA would reject only after all challenges."""
        facts = await self.facts(issuer)
        ca_rules = known_ca(facts.caa_identities)
        if self.services.settings.issuers[issuer].fallback:
            return
        if ca_rules.keys and csr.key not in ca_rules.keys:
            key_types = ", ".join(sorted(ca_rules.keys))
            message = f"the CA '{issuer}' does not accept keys of type {csr.key}. Use one of: {key_types}"
            raise AcmeProblem("badCSR", message)
        if csr.has_address_as_common_name and not ca_rules.address_as_common_name:
            message = (
                f"the CA '{issuer}' does not accept an IP address as the common name of a CSR: configure the client "
                "to omit the common name"
            )
            raise AcmeProblem("badCSR", message)
        if ca_rules.client_auth is ClientAuth.REFUSED and asks_for_client_auth(csr.der):
            raise AcmeProblem(
                "badCSR",
                f"the CA '{issuer}' does not issue client certificates: remove the extended key usage clientAuth from "
                "the CSR, or use another issuer",
            )

    async def _check_availability(self, issuer: str) -> None:
        """Raise AcmeProblem if a CA was unavailable when it was last checked, and still is."""
        health = self.services.issuer_findings.get(issuer)
        if health is None or health.ok:
            return
        try:
            with trio.fail_after(_FACTS) as scope:
                await self.services.issuers.get(issuer).check(scope.deadline)
        except (AcmeManagerError, trio.TooSlowError) as error:
            message = f"the CA '{issuer}' is unavailable, try again later: {str(error) or health.error}"
            raise AcmeProblem("serverInternal", message, status=503, retry_after=60) from error


class Fulfilment:
    """Completes each finalized order with a certificate or an error, for as long as this node is the leader.

    The next leader finds the unfinished orders in the shared map.
    """

    def __init__(self, ordering: Ordering) -> None:
        self._ordering = ordering
        self._orders = ordering.orders
        self._client_orders = ordering.services.client_orders
        self._ended = Counter(
            f"{METRIC}_acme_server_orders",
            "Number of finished orders from ACME clients, by issuer and outcome (issued or failed)",
            ["issuer", "outcome"],
            registry=ordering.services.registry,
        )

    async def __call__(self) -> None:
        """Process every finalized order. Never returns."""
        from_zero(self._ended, self._client_orders.issuing.base.issuers.names(), ("issued", "failed"))
        running_ids: set[str] = set()

        def start_if_processing(order_id: str) -> None:
            order = self._orders.get(order_id)
            if order is not None and order_id not in running_ids and order.status is OrderStatus.PROCESSING:
                running_ids.add(order_id)
                nursery.start_soon(process_and_untrack, order)

        async def process_and_untrack(order: AcmeOrder) -> None:
            try:
                await self._fulfil(order)
            finally:
                running_ids.discard(order.id)

        async with background() as nursery:
            with suppress(Unavailable):  # this node is losing the leadership
                await self._orders.restore(self._client_orders.under_way())
            with self._orders.followed_by(start_if_processing):
                await trio.sleep_forever()

    async def _fulfil(self, order: AcmeOrder) -> None:
        try:
            stored = await self._issued(order)
            granted_not_after = expiry_of(stored.certificate) if order.not_after else 0
            finished_order = replace(
                order, serial=stored.certificate.serial, csr="", granted_not_after=granted_not_after
            )
        except AcmeManagerError as error:
            finished_order = replace(order, error=Refusal.of(problem_of(error)), csr="")
        except Exception:  # noqa: BLE001 a bug in one order must not stop the others; the client gets an error
            _log.exception(
                "order from an ACME client failed with an unexpected error; please report this as a bug",
                order=order.id,
                key=order.certificate,
            )
            unexpected = AcmeProblem(
                "serverInternal",
                "the order failed with an unexpected error: ask an administrator to check the server's log",
            )
            finished_order = replace(order, error=Refusal.of(unexpected), csr="")
        try:
            self._orders.share(finished_order)
        except Unavailable:  # the next leader finds the certificate, or tries again
            return
        outcome = "issued" if finished_order.error is None else "failed"
        self._ended.labels(order.issuer, outcome).inc()
        if finished_order.error is not None:
            _log.info(
                "order from an ACME client failed. Fix the cause given in the error field, then run the client again",
                order=order.id,
                key=order.certificate,
                error=finished_order.error.detail,
            )

    async def _issued(self, order: AcmeOrder) -> StoredCertificate:
        """Obtain the order's certificate, retrying temporary errors. Raises the error of the last attempt."""
        deadline = trio.current_time() + _PATIENCE
        csr = parse_csr(order.csr).der
        while True:
            wait_seconds = _SHORTEST
            try:
                stored = await self._attempt(order)
                if belong_together(stored.cert, csr):
                    return stored
                await self._check_place(order)
            except (OperationInProgress, OrderUnderWay):
                await self._end_of_other_work(order)
                await self._check_place(order)
                deadline = trio.current_time() + _PATIENCE
            except (RateLimited, IssuerRateLimited) as error:
                wait_seconds = error.retry_after or _LIMIT + 1
                if wait_seconds > _LIMIT:
                    raise
            except Unavailable as error:
                wait_seconds = min(max(error.retry_after, _SHORTEST), _LONGEST)
                if trio.current_time() + wait_seconds > deadline:
                    raise
            await trio.sleep(wait_seconds)

    async def _attempt(self, order: AcmeOrder) -> StoredCertificate:
        account = await self._ordering.lineage.accounts.find(order.account)
        if account is None:
            raise AcmeProblem(
                "accountDoesNotExist", "the ACME account of this order no longer exists: register a new account"
            )
        domain, *alternative_names = main_name_first(order, order.csr)
        params = CertificateParams(
            domain=domain.value,
            san=",".join(name.value for name in alternative_names),
            issuer=order.issuer,
            name=CertificateId.from_key(order.certificate).name,
            csr=order.csr,
            profile=order.profile,
            days=order.days,
        )
        token = self._ordering.rights(account, Scope.CREATE)
        return await self._client_orders.order(
            token,
            params,
            account=account.id,
            order=order.id,
            client=order.client,
            replaces=serial_in(order.replaces),
            not_after=order.not_after,
        )

    async def _check_place(self, order: AcmeOrder) -> None:
        """Raise AcmeProblem if an order needs no further attempt, because its client has placed a later order.

        A client that still polls this order is another host with the same account, which needs its own certificate.
        """
        if self._orders.is_outdated(order) and not await self._orders.is_awaited(order.id, _ABSENCE):
            raise AcmeProblem(
                "orderNotReady",
                "this order was superseded by a newer order of the same account for the same names: use the newer "
                "order",
            )

    async def _end_of_other_work(self, order: AcmeOrder) -> None:
        """Wait for the operation that is running on an order's certificate.

        That operation reports its own errors. They are raised here only if no client is waiting for the order.
        """
        try:
            await self._client_orders.certificates.outcome(CertificateId.from_key(order.certificate))
        except AcmeManagerError as error:
            if self._orders.is_lost(order.id):
                raise
            _log.debug(
                "a concurrent operation on the certificate failed; the ACME client's order continues",
                key=order.certificate,
                error=str(error),
            )


def ended() -> AcmeProblem:
    """Return the ACME problem for a request with a deactivated account (RFC 8555 section 7.3.6)."""
    return AcmeProblem("unauthorized", f"this account was deactivated: {REGISTER_AGAIN}", status=401)


def read_identifiers(wanted: object) -> Sequence[Identifier]:
    """Parse the identifiers of a new order, and drop duplicates. Raises AcmeProblem."""
    if not isinstance(wanted, list) or not wanted:
        raise AcmeProblem("malformed", "'identifiers' must list the names to certify")
    if len(wanted) > MOST_NAMES:
        raise AcmeProblem(
            "malformed",
            f"an order may have at most {MOST_NAMES} names, but this order has {len(wanted)}: split it into several "
            "certificates",
        )
    return list(dict.fromkeys(map(_read_identifier, wanted)))


def _read_identifier(one: object) -> Identifier:
    value = one.get("value") if isinstance(one, Mapping) else None
    if not isinstance(one, Mapping) or not isinstance(value, str):
        raise AcmeProblem("malformed", "an identifier must have a 'type' and a 'value'")
    if one.get("type") not in {IdentifierType.DNS, IdentifierType.IP}:
        raise AcmeProblem("unsupportedIdentifier", "identifiers must be of the type 'dns' or 'ip'")
    try:
        identifier = parse_identifier(value)
    except InvalidRequest as error:
        raise AcmeProblem("rejectedIdentifier", str(error).partition(": ")[2] or str(error)) from error
    if not _is_spelled_right(identifier.value):
        raise AcmeProblem(
            "rejectedIdentifier",
            f"'{value}' has a label that begins with xn-- but is not valid Punycode (RFC 5890): correct the name",
        )
    if identifier.type != one["type"]:
        raise AcmeProblem("malformed", f"the identifier '{value}' must be sent with the type '{identifier.type}'")
    return identifier


def _is_spelled_right(name: str) -> bool:
    """Return whether all labels that start with `xn--` are valid Punycode."""
    try:
        return all(label[4:].encode().decode("punycode") for label in name.split(".") if label.startswith("xn--"))
    except UnicodeError:
        return False


def main_name_first(order: AcmeOrder, csr: str) -> tuple[Identifier, ...]:
    """Return an order's names with the common name of its CSR first, if it has one."""
    common_name = parse_csr(csr).common_name.lower()
    names = order.identifiers
    return tuple(sorted(names, key=lambda name: name.value != common_name)) if common_name else names


def _csr_text(csr: object) -> str:
    """Convert the base64url CSR of a finalize request to the text that the API accepts. Raises AcmeProblem."""
    der = decoded(csr, "'csr'")
    try:
        read_csr(der)
    except (ValueError, TypeError) as error:
        raise AcmeProblem("badCSR", f"the CSR can't be read: {error}") from error
    return csr_as_sent(base64.b64encode(der).decode())


def _about(one: Identifier) -> Mapping[str, Any]:
    identifier = {"type": one.type.value, "value": one.value}
    message = "the token of this ACME account may not request this name"
    return {"type": f"{PREFIX}rejectedIdentifier", "detail": message, "identifier": identifier}


def _requested_expiry(not_after: object, now: datetime) -> datetime | None:
    """Return the `notAfter` of an order, or None if it is missing or past: Go clients send the year 1 for none."""
    try:
        requested = datetime.fromisoformat(str(not_after).upper())  # RFC 3339 allows a lower-case t and z
        return min(requested, now + timedelta(days=MAX_LIFETIME_DAYS)) if requested > now else None
    except (ValueError, TypeError):  # not a time, or a time without a zone
        return None


def _takes_lifetime(config: IssuerConfig, facts: IssuerFacts) -> bool:
    """Return whether a CA accepts a requested lifetime. For an unknown ACME CA, configured lifetimes imply that."""
    accepts_lifetime = known_ca(facts.caa_identities).takes_lifetime
    if accepts_lifetime is not None:
        return accepts_lifetime
    return config.type == VAULT_PKI or bool(config.default_days or config.max_days)


def _lifetime_of_order(wanted: Mapping[str, Any], config: IssuerConfig, facts: IssuerFacts, now: datetime) -> _Lifetime:
    requested = _requested_expiry(wanted.get("notAfter"), now)
    if requested is None or not _takes_lifetime(config, facts):
        return _Lifetime()
    latest_expiry = now + timedelta(days=min(config.max_days or MAX_LIFETIME_DAYS, MAX_LIFETIME_DAYS))
    return _Lifetime(
        days=max(1, round((requested - now) / timedelta(days=1))),
        not_after=milliseconds(requested),
        granted_not_after=milliseconds(min(requested, latest_expiry)),
    )


def _text(record: Mapping[str, Any], name: str) -> str:
    """Return an optional string field, or an empty string: some clients send empty or null values."""
    value = record.get(name)
    return value if isinstance(value, str) else ""
