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

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import (
    AcmeManagerError,
    InvalidRequest,
    IssuerRateLimited,
    NameNotAllowed,
    OperationInProgress,
    OrderInProgress,
    RateLimited,
    Unavailable,
)
from acme_manager.common.observability.metrics import METRIC_PREFIX as METRIC
from acme_manager.common.observability.metrics import initialize_counter_labels
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.origin import CreatorRole
from acme_manager.domain.access.restrictions import allows_issuer, list_disallowed_names
from acme_manager.domain.access.token import (
    Scope,
    Token,
    describe_token_extension,
    parse_token_expiry,
    remove_issuer_grants,
)
from acme_manager.domain.audit.actions import FINALIZE_ORDER_ACTION
from acme_manager.domain.audit.entries import ACME_ACCOUNT_ACTOR_PREFIX
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
)
from acme_manager.domain.certificates.keys import (
    ParsedCsr,
    leaf_matches_csr_key,
    load_der_csr,
    parse_csr,
    requests_client_auth,
    validate_csr_names,
)
from acme_manager.domain.certificates.names import Identifier, IdentifierType, parse_identifier
from acme_manager.domain.certificates.validation import check_csr_for_private_ca
from acme_manager.domain.limits.ca_rate_limits import ClientAuthSupport, get_ca_capabilities
from acme_manager.domain.renewal.plan import MAX_LIFETIME_DAYS
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sanitize import normalize_pasted_csr
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.acme_server import order_limits
from acme_manager.server.acme_server.accounts import AcmeClientAccountStore, build_not_approved_problem
from acme_manager.server.acme_server.ca_metadata import CA_QUERY_TIMEOUT_SECONDS, CaMetadataSource
from acme_manager.server.acme_server.jws import decode_base64url, public_key_to_canonical_jwk
from acme_manager.server.acme_server.lineage import (
    CertificateNameResolver,
    extract_serial_from_ari_id,
    record_refused_renewal,
)
from acme_manager.server.acme_server.orders import AcmeOrderTable
from acme_manager.server.acme_server.problems import (
    ACME_ERROR_PREFIX,
    REGISTER_AGAIN_HINT,
    AcmeProblem,
    InvalidAccountToken,
    StoredAcmeProblem,
    to_acme_problem,
)
from acme_manager.server.acme_server.records import (
    AcmeAccount,
    AcmeAccountStatus,
    AcmeOrder,
    AcmeOrderStatus,
    get_expiry_milliseconds,
    hash_csr_content,
)
from acme_manager.server.acme_server.renewal_loops import RenewalLoopGuard
from acme_manager.server.services.access.approval_requests import sending_approval_requests
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.preflight.dns import evaluate_caa_for_names
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.wiring import Services

_log = structlog.get_logger(__name__)

MAX_NAMES_PER_ORDER = 100
_RETRY_TIMEOUT_SECONDS = 300.0  # while a CA or storage is unavailable: clients wait no longer
_CLIENT_POLL_TIMEOUT_SECONDS = 30.0  # a waiting client polls its order within this time
_MIN_RETRY_DELAY_SECONDS = 1.0
_MAX_RETRY_DELAY_SECONDS = 15.0


@attrs.frozen(kw_only=True)
class _OrderLifetime:
    """The fields of an AcmeOrder that follow from its `notAfter`."""

    days: int = 0
    not_after: int = 0
    granted_not_after: int = 0


@attrs.frozen(eq=False, repr=False)
class AcmeOrderService:
    """Creates and finalizes the orders of ACME clients.

    Everything that can be known before ordering at the CA is checked here, because some clients display no later
    errors.
    """

    services: Services
    state: ClusterState
    orders: AcmeOrderTable
    name_resolver: CertificateNameResolver
    ca_metadata: CaMetadataSource
    renewal_loops: RenewalLoopGuard

    def require_authorized_token(self, account: AcmeAccount, scope: Scope | None = None) -> Token:
        """Return an account's current token, if it permits ACME and `scope`. Raises AcmeProblem, StorageUnavailable."""
        token = self.get_account_token(account)
        if token is None:
            raise build_not_approved_problem(account)
        if not token.domains:
            raise AcmeProblem(
                "unauthorized",
                "the token of this ACME account has no list of allowed names, which ACME clients require: ask an "
                "administrator to set the token's 'domains'",
            )
        if scope is not None and not scope.is_granted_by(token.scope):
            raise AcmeProblem(
                "unauthorized",
                f"the token of this ACME account lacks the scope '{scope}': ask an administrator to add the scope",
            )
        return token

    def get_account_token(self, account: AcmeAccount) -> Token | None:
        """Return the token of an account, or None while the account is waiting for approval.

        Raises AcmeProblem if the account or its token has ended, and StorageUnavailable.
        """
        if account.status is not AcmeAccountStatus.VALID:
            raise build_account_deactivated_problem()
        self.state.require_loaded()
        if not account.token:
            return None
        token = self.state.tokens.get(account.token)
        if token is None:
            message = (
                f"the token {account.token} of this ACME account was revoked or has expired. Get new EAB credentials"
            )
            raise InvalidAccountToken(account.token, f"{message}, then {REGISTER_AGAIN_HINT}")
        token = self._limit_token_to_origin(account, token)  # first, because an extension revives no ended account
        if parse_token_expiry(token.expires) <= self.services.clock.now():
            raise InvalidAccountToken(token.id, f"token expired: {describe_token_extension(token)}")
        return token

    def _limit_token_to_origin(self, account: AcmeAccount, token: Token) -> Token:
        """Return the token with the account's origin, and no more rights than its creator has. Raises AcmeProblem."""
        advice = f"Get new EAB credentials, then {REGISTER_AGAIN_HINT}"
        if account.was_ended_with_secret(token):
            raise InvalidAccountToken(token.id, f"this ACME account was ended when its token was rotated. {advice}")
        origin = account.origin
        if origin is None:
            return token
        # As long as the user's own token is in use, its accounts add no access.
        if origin.sso_user != token.origin.sso_user and self.services.access.sessions.is_user_locked_out(
            origin.sso_user
        ):
            raise AcmeProblem(
                "unauthorized", f"the user who obtained the EAB credentials of this account is locked out. {advice}"
            )
        token = attrs.evolve(token, provenance=replace(token.provenance, origin=origin))
        return remove_issuer_grants(token) if origin.role is CreatorRole.MEMBER else token

    async def create_order(
        self, account: AcmeAccount, issuer: str, payload: Mapping[str, Any], *, client: str = "", address: str = ""
    ) -> AcmeOrder:
        """Validate a newOrder payload, and create the order.

        `client` is the client program, and `address` its IP address. `issuer` is empty if the request names none.
        Raises AcmeProblem, InvalidRequest, StorageUnavailable.
        """
        await self.services.certificates.actions.wait_until_all_current()
        token = self.require_authorized_token(account, Scope.CREATE)
        names = parse_order_identifiers(payload.get("identifiers"))
        try:
            return await self._create_order(account, token, issuer, names, payload, client=client, address=address)
        except (AcmeProblem, NameNotAllowed) as error:
            refusal = error
        await record_refused_renewal(self.services, self.state, account, names, str(refusal))
        raise refusal

    async def _create_order(
        self,
        account: AcmeAccount,
        token: Token,
        issuer: str,
        names: Sequence[Identifier],
        payload: Mapping[str, Any],
        *,
        client: str,
        address: str,
    ) -> AcmeOrder:
        account = replace(account, owner=token.username)  # the token's username may have changed
        profile = _get_optional_string(payload, "profile")
        replaces = _get_optional_string(payload, "replaces")
        name = await self.name_resolver.resolve_certificate_name(
            account, names, replaces=replaces, client=client, address=address
        )
        existing = self.state.certificates.get(CertificateId(token.username, name=name).key)
        settings = self.services.settings
        issuer = issuer or settings.config.acme_server.issuer or settings.default_issuer_for(existing)
        self._check_token_restrictions(token, issuer, names)
        order_limits.check_open_orders(self.orders, account.id)
        ca_metadata = await self.ca_metadata.get_for_order(issuer)
        now = self.services.clock.now()
        if ca_metadata.profiles and profile and profile not in ca_metadata.profiles:
            offered_profiles = ", ".join(sorted(ca_metadata.profiles))
            raise AcmeProblem(
                "invalidProfile",
                f"the CA '{issuer}' does not offer the profile '{profile}'. Choose one of: {offered_profiles}",
            )
        if issuer not in settings.issuers:
            raise AcmeProblem(
                "malformed", "the issuer of this ACME directory no longer exists: ask an administrator", status=404
            )
        lifetime = _compute_order_lifetime(payload, settings.issuers[issuer], ca_metadata, now)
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
        await self._authorize_certificate(token, certificate)
        await self._run_preflight_checks(token, certificate, ca_metadata)
        earlier = await self.name_resolver.list_certificates_of_token(account, (name.value for name in names))
        order_limits.check_open_names(self.orders, token.username, len(names))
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
            created_at=to_unix_milliseconds(now),
        )
        self.renewal_loops.admit_order(self.services, order, token.id, address, earlier)
        self.orders.publish_order(order)
        return order

    async def finalize_order(
        self, account: AcmeAccount, order: AcmeOrder, csr: object, *, address: str = ""
    ) -> AcmeOrder:
        """Accept the CSR for an order; the client may repeat the same CSR. Raises AcmeProblem, InvalidRequest.

        The order's certificate is determined only now: another certificate may have been issued since the order was
        created, or the existing certificate may have a different key type.
        """
        await self.services.certificates.actions.wait_until_all_current()
        token = self.require_authorized_token(account, Scope.CREATE)
        csr_text = _convert_csr_to_api_format(csr)
        await self._check_csr_key_allowed(csr_text)
        await self.check_ca_accepts_csr(order.issuer, parse_csr(csr_text))
        # The order may have received another CSR meanwhile.
        order = self.orders.get(order.id) or order
        content_hash = hash_csr_content(csr_text)
        if order.finalized_at:
            if content_hash != order.content:
                raise AcmeProblem(
                    "orderNotReady", "this order was already finalized with a different CSR: create a new order"
                )
            return order
        validate_csr_names(parse_csr(csr_text), sort_common_name_first(order, csr_text))
        if self.services.issuers.is_private_ca(order.issuer):
            check_csr_for_private_ca(parse_csr(csr_text).der, order.identifiers)
        self._check_token_restrictions(token, order.issuer, order.identifiers)
        account = replace(account, owner=token.username)
        key_type = parse_csr(csr_text).key.partition("-")[0]
        name = await self.name_resolver.resolve_certificate_name(
            account, order.identifiers, key_type=key_type, replaces=order.replaces, client=order.client, address=address
        )
        finalized = replace(
            order,
            certificate=CertificateId(token.username, name=name).key,
            csr=csr_text,
            content=content_hash,
            finalized_at=to_unix_milliseconds(self.services.clock.now()),
        )
        self.services.certificates.actions.validate_csr_key(csr_text, finalized.certificate)
        self.orders.accept_finalized_order(finalized)
        return finalized

    async def _check_csr_key_allowed(self, csr: str) -> None:
        """Raise AcmeProblem or InvalidRequest for a key that no certificate may have (RFC 8555 section 11.1)."""
        jwk = public_key_to_canonical_jwk(load_der_csr(parse_csr(csr).der).public_key())
        if jwk and await self.name_resolver.accounts.find_by_key(jwk) is not None:
            raise AcmeProblem(
                "badCSR", "the CSR uses the key of an ACME account: create another key for the certificate"
            )

    async def _authorize_certificate(self, token: Token, certificate: Certificate) -> None:
        """Raise AcmeProblem if the account may not use the issuer, and NameNotAllowed for any other denial."""
        try:
            async with sending_approval_requests():
                self.services.certificates.authorization.authorize_certificate(
                    token, certificate, request_approval=True
                )
        except NameNotAllowed as error:
            if error.name == certificate.issuer:
                raise AcmeProblem("unauthorized", str(error)) from error
            raise

    def _check_token_restrictions(self, token: Token, issuer: str, names: Sequence[Identifier]) -> None:
        """Raise AcmeProblem if the token does not allow the issuer or names, with a subproblem for each name."""
        if not allows_issuer(token.issuers, issuer):
            allowed = format_truncated_name_list(token.issuers)
            raise AcmeProblem(
                "unauthorized",
                f"the token of this ACME account may not use the issuer '{issuer}'. Use the directory URL of an "
                f"allowed issuer: {allowed}",
            )
        denied = list_disallowed_names(token.domains, names)
        if denied:
            raise AcmeProblem(
                "rejectedIdentifier",
                f"the token of this ACME account may not request {format_truncated_name_list(denied)}. Ask an "
                f"administrator to extend its allowed names: {format_truncated_name_list(token.domains)}",
                subproblems=[_build_rejected_name_subproblem(name) for name in names if name.value in denied],
            )

    async def _run_preflight_checks(self, caller: Token, certificate: Certificate, ca_metadata: IssuerMetadata) -> None:
        """Raise AcmeProblem if the CA's health, rate limits or CAA records already rule out the certificate."""
        issuer = certificate.issuer
        names = certificate.identifiers
        await self.services.issuers.refresh_automatic_challenge(certificate)
        try:
            solver = self.services.issuers.solver_for(certificate)
        except InvalidRequest as error:
            raise AcmeProblem(
                "rejectedIdentifier", f"the issuer '{issuer}' is not configured to validate these names: {error}"
            ) from error
        existing = self.state.certificates.get(certificate.id.key)
        order_limits.check_server_rate_limit(self.services, caller, certificate, existing)
        changes_issuer = existing is not None and (
            existing.moved_to or self.state.directives.get_requirements(existing).move_to
        )
        if changes_issuer or self.services.settings.issuers[issuer].fallback:
            return  # another CA may issue the certificate
        await self._check_ca_available(issuer)
        order = self.state.describe_order_for_rate_limits(issuer, names, existing, self.services.limits.budgets.now())
        order_limits.check_ca_rate_limits(self.services, issuer, order)
        if ca_metadata.caa_identities and not order.renewal:
            verdicts = await evaluate_caa_for_names(self.services.dns_solvers.lookup, ca_metadata, names, solver.type)
            forbidden = [f"{name}: {verdict.reason}" for name, verdict in verdicts.items() if verdict.allowed is False]
            if forbidden:
                raise AcmeProblem(
                    "caa",
                    f"CAA records do not allow the CA '{issuer}' to issue this certificate. Change them, or use "
                    f"another issuer: {'; '.join(forbidden)}",
                )

    async def check_ca_accepts_csr(self, issuer: str, csr: ParsedCsr) -> None:
        """Raise AcmeProblem for a key, common name or usage that the CA would reject only after all challenges."""
        ca_metadata = await self.ca_metadata.get_for_order(issuer)
        ca_rules = get_ca_capabilities(ca_metadata.caa_identities)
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
        if ca_rules.client_auth is ClientAuthSupport.REFUSED and requests_client_auth(csr.der):
            raise AcmeProblem(
                "badCSR",
                f"the CA '{issuer}' does not issue client certificates: remove the extended key usage clientAuth from "
                "the CSR, or use another issuer",
            )

    async def _check_ca_available(self, issuer: str) -> None:
        """Raise AcmeProblem if a CA was unavailable when it was last checked, and still is."""
        health = self.services.issuer_health.get(issuer)
        if health is None or health.ok:
            return
        try:
            with trio.fail_after(CA_QUERY_TIMEOUT_SECONDS) as scope:
                await self.services.issuers.get(issuer).check_account(scope.deadline)
        except (AcmeManagerError, trio.TooSlowError) as error:
            message = f"the CA '{issuer}' is unavailable, try again later: {str(error) or health.error}"
            raise AcmeProblem("serverInternal", message, status=503, retry_after=60) from error


class AcmeOrderProcessor:
    """Completes each finalized order with a certificate or an error, for as long as this node is the leader.

    The next leader finds the unfinished orders in the shared map.
    """

    def __init__(
        self, order_service: AcmeOrderService, accounts: AcmeClientAccountStore, issuers: IssuerRegistry
    ) -> None:
        self._accounts = accounts
        self._issuers = issuers
        self._order_service = order_service
        self._orders = order_service.orders
        self._client_orders = order_service.services.features.client_orders
        self._certificates = order_service.services.certificates.actions
        self._finished_orders = Counter(
            f"{METRIC}_acme_server_orders",
            "Number of finished orders from ACME clients, by issuer and outcome (issued or failed)",
            ["issuer", "outcome"],
            registry=order_service.services.registry,
        )

    async def __call__(self) -> None:
        """Process every finalized order. Never returns."""
        initialize_counter_labels(self._finished_orders, self._issuers.names(), ("issued", "failed"))
        running_ids: set[str] = set()

        def start_if_processing(order_id: str) -> None:
            order = self._orders.get(order_id)
            if order is not None and order_id not in running_ids and order.status is AcmeOrderStatus.PROCESSING:
                running_ids.add(order_id)
                nursery.start_soon(process_and_untrack, order)

        async def process_and_untrack(order: AcmeOrder) -> None:
            try:
                await self._process_order(order)
            finally:
                running_ids.discard(order.id)

        try:
            async with run_in_background() as nursery:
                with suppress(Unavailable):  # this node is losing the leadership
                    await self._orders.restore_missing_orders(self._client_orders.list_in_progress())
                with self._orders.replay_and_watch_changes(start_if_processing):
                    await trio.sleep_forever()
        finally:
            self._orders.forget_accepted_orders()

    async def _process_order(self, order: AcmeOrder) -> None:
        try:
            stored = await self._issue_with_retries(order)
            granted_not_after = get_expiry_milliseconds(stored.certificate) if order.not_after else 0
            finished_order = replace(
                order, serial=stored.certificate.serial, csr="", granted_not_after=granted_not_after
            )
        except AcmeManagerError as error:
            finished_order = replace(order, error=StoredAcmeProblem.from_problem(to_acme_problem(error)), csr="")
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
            finished_order = replace(order, error=StoredAcmeProblem.from_problem(unexpected), csr="")
        try:
            self._orders.publish_order(finished_order)
        except Unavailable:  # the next leader finds the certificate, or tries again
            return
        outcome = "issued" if finished_order.error is None else "failed"
        self._finished_orders.labels(order.issuer, outcome).inc()
        if finished_order.error is not None:
            self._order_service.services.audit.record_action(
                action=FINALIZE_ORDER_ACTION,
                actor=ACME_ACCOUNT_ACTOR_PREFIX + order.account,
                subject=order.audit_subject,
                status=502,
                error=finished_order.error.detail,
                **order.audit_fields,
            )
            _log.info(
                "order from an ACME client failed. Fix the cause given in the error field, then run the client again",
                order=order.id,
                key=order.certificate,
                error=finished_order.error.detail,
            )

    async def _issue_with_retries(self, order: AcmeOrder) -> StoredCertificate:
        """Obtain the order's certificate, retrying temporary errors. Raises the error of the last attempt."""
        deadline = trio.current_time() + _RETRY_TIMEOUT_SECONDS
        csr = parse_csr(order.csr).der
        while True:
            wait_seconds = _MIN_RETRY_DELAY_SECONDS
            try:
                await self._raise_if_superseded(order)  # also at first: the order may be from an earlier term
                stored = await self._request_certificate(order)
                if leaf_matches_csr_key(stored.cert, csr):
                    return stored
            except (OperationInProgress, OrderInProgress):
                await self._wait_for_concurrent_operation(order)
                deadline = trio.current_time() + _RETRY_TIMEOUT_SECONDS
            except (RateLimited, IssuerRateLimited) as error:
                wait_seconds = error.retry_after or order_limits.MAX_RATE_LIMIT_WAIT_SECONDS + 1
                if wait_seconds > order_limits.MAX_RATE_LIMIT_WAIT_SECONDS:
                    raise
            except Unavailable as error:
                wait_seconds = min(max(error.retry_after, _MIN_RETRY_DELAY_SECONDS), _MAX_RETRY_DELAY_SECONDS)
                if trio.current_time() + wait_seconds > deadline:
                    raise
            await trio.sleep(wait_seconds)

    async def _request_certificate(self, order: AcmeOrder) -> StoredCertificate:
        account = await self._accounts.find_by_id(order.account)
        if account is None:
            raise AcmeProblem(
                "accountDoesNotExist", "the ACME account of this order no longer exists: register a new account"
            )
        domain, *alternative_names = sort_common_name_first(order, order.csr)
        params = CertificateParams(
            domain=domain.value,
            san=",".join(name.value for name in alternative_names),
            issuer=order.issuer,
            name=CertificateId.from_key(order.certificate).name,
            csr=order.csr,
            profile=order.profile,
            days=order.days,
        )
        token = self._order_service.require_authorized_token(account, Scope.CREATE)
        return await self._client_orders.issue_for_client(
            token,
            params,
            account=account.id,
            order=order.id,
            client=order.client,
            replaces=extract_serial_from_ari_id(order.replaces),
            not_after=order.not_after,
        )

    async def _raise_if_superseded(self, order: AcmeOrder) -> None:
        """Raise AcmeProblem if an order needs no further attempt, because its client has placed a later order.

        A client that still polls this order is another host with the same account, which needs its own certificate.
        """
        if self._orders.is_superseded(order) and not await self._orders.wait_for_client(
            order.id, _CLIENT_POLL_TIMEOUT_SECONDS
        ):
            raise AcmeProblem(
                "orderNotReady",
                "this order was superseded by a newer order of the same account for the same names: use the newer "
                "order",
            )

    async def _wait_for_concurrent_operation(self, order: AcmeOrder) -> None:
        """Wait for the operation that is running on an order's certificate.

        That operation reports its own errors. They are raised here only if no client is waiting for the order.
        """
        try:
            await self._certificates.wait_for_order(CertificateId.from_key(order.certificate))
        except AcmeManagerError as error:
            if self._orders.has_lost_client(order.id):
                raise
            _log.debug(
                "a concurrent operation on the certificate failed; the ACME client's order continues",
                key=order.certificate,
                error=str(error),
            )


def build_account_deactivated_problem() -> AcmeProblem:
    """Return the ACME problem for a request with a deactivated account (RFC 8555 section 7.3.6)."""
    return AcmeProblem("unauthorized", f"this account was deactivated: {REGISTER_AGAIN_HINT}", status=401)


def parse_order_identifiers(raw_identifiers: object) -> Sequence[Identifier]:
    """Parse the identifiers of a new order, and drop duplicates. Raises AcmeProblem."""
    if not isinstance(raw_identifiers, list) or not raw_identifiers:
        raise AcmeProblem("malformed", "'identifiers' must list the names to certify")
    if len(raw_identifiers) > MAX_NAMES_PER_ORDER:
        raise AcmeProblem(
            "malformed",
            f"an order may have at most {MAX_NAMES_PER_ORDER} names, but this order has {len(raw_identifiers)}: split "
            "it into several certificates",
        )
    return list(dict.fromkeys(map(_parse_identifier_object, raw_identifiers)))


def _parse_identifier_object(raw_identifier: object) -> Identifier:
    value = raw_identifier.get("value") if isinstance(raw_identifier, Mapping) else None
    if not isinstance(raw_identifier, Mapping) or not isinstance(value, str):
        raise AcmeProblem("malformed", "an identifier must have a 'type' and a 'value'")
    if raw_identifier.get("type") not in {IdentifierType.DNS, IdentifierType.IP}:
        raise AcmeProblem("unsupportedIdentifier", "identifiers must be of the type 'dns' or 'ip'")
    try:
        identifier = parse_identifier(value)
    except InvalidRequest as error:
        raise AcmeProblem("rejectedIdentifier", str(error).partition(": ")[2] or str(error)) from error
    if not _has_valid_punycode(identifier.value):
        raise AcmeProblem(
            "rejectedIdentifier",
            f"'{value}' has a label that begins with xn-- but is not valid Punycode (RFC 5890): correct the name",
        )
    if identifier.type != raw_identifier["type"]:
        raise AcmeProblem("malformed", f"the identifier '{value}' must be sent with the type '{identifier.type}'")
    return identifier


def _has_valid_punycode(name: str) -> bool:
    """Return whether all labels that start with `xn--` are valid Punycode."""
    try:
        return all(label[4:].encode().decode("punycode") for label in name.split(".") if label.startswith("xn--"))
    except UnicodeError:
        return False


def sort_common_name_first(order: AcmeOrder, csr: str) -> tuple[Identifier, ...]:
    """Return an order's names with the common name of its CSR first, if it has one."""
    common_name = parse_csr(csr).common_name.lower()
    names = order.identifiers
    return tuple(sorted(names, key=lambda name: name.value != common_name)) if common_name else names


def _convert_csr_to_api_format(csr: object) -> str:
    """Convert the base64url CSR of a finalize request to the text that the API accepts. Raises AcmeProblem."""
    der = decode_base64url(csr, "'csr'")
    try:
        load_der_csr(der)
    except (ValueError, TypeError) as error:
        raise AcmeProblem("badCSR", f"the CSR can't be read: {error}") from error
    return normalize_pasted_csr(base64.b64encode(der).decode())


def _build_rejected_name_subproblem(name: Identifier) -> Mapping[str, Any]:
    identifier = {"type": name.type.value, "value": name.value}
    message = "the token of this ACME account may not request this name"
    return {"type": f"{ACME_ERROR_PREFIX}rejectedIdentifier", "detail": message, "identifier": identifier}


def _parse_requested_expiry(not_after: object, now: datetime) -> datetime | None:
    """Return the `notAfter` of an order, or None if it is missing or past: Go clients send the year 1 for none."""
    try:
        requested = datetime.fromisoformat(str(not_after).upper())  # RFC 3339 allows a lower-case t and z
        return min(requested, now + timedelta(days=MAX_LIFETIME_DAYS)) if requested > now else None
    except (ValueError, TypeError):  # not a time, or a time without a zone
        return None


def _ca_accepts_requested_lifetime(config: IssuerConfig, ca_metadata: IssuerMetadata) -> bool:
    """Return whether a CA accepts a requested lifetime. For an unknown ACME CA, configured lifetimes imply that."""
    accepts_lifetime = get_ca_capabilities(ca_metadata.caa_identities).takes_lifetime
    if accepts_lifetime is not None:
        return accepts_lifetime
    return config.type == VAULT_PKI or bool(config.default_days or config.max_days)


def _compute_order_lifetime(
    payload: Mapping[str, Any], config: IssuerConfig, ca_metadata: IssuerMetadata, now: datetime
) -> _OrderLifetime:
    requested = _parse_requested_expiry(payload.get("notAfter"), now)
    if requested is None or not _ca_accepts_requested_lifetime(config, ca_metadata):
        return _OrderLifetime()
    latest_expiry = now + timedelta(days=min(config.max_days or MAX_LIFETIME_DAYS, MAX_LIFETIME_DAYS))
    return _OrderLifetime(
        days=max(1, round((requested - now) / timedelta(days=1))),
        not_after=to_unix_milliseconds(requested),
        granted_not_after=to_unix_milliseconds(min(requested, latest_expiry)),
    )


def _get_optional_string(payload: Mapping[str, Any], name: str) -> str:
    """Return an optional string field, or an empty string: some clients send empty or null values."""
    value = payload.get(name)
    return value if isinstance(value, str) else ""
