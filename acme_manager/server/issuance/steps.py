"""Performs the steps of an ACME order at its CA, including workarounds for particular CAs.

The callers of the Issuer port decide which step to take when.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import (
    AccountRefused,
    AcmeManagerError,
    AcmeProblemDocument,
    DomainValidationFailed,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    OrderLost,
)
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.issuance import IssuedChain, OrderRequest
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.keys import (
    compute_ari_certificate_id,
    encode_public_key_info,
    load_der_csr,
    requests_client_auth,
)
from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.domain.limits.ca_rate_limits import CaCapabilities, ClientAuthSupport, get_ca_capabilities
from acme_manager.domain.orders.order import (
    AbandonOrderStep,
    AcmeStatus,
    CaOrder,
    choose_next_order_step,
    compute_poll_delay,
    merge_order_response,
)
from acme_manager.domain.versions.check import check_version
from acme_manager.domain.versions.model import Candidate
from acme_manager.server.issuance.client import AcmeClient, to_transient_error
from acme_manager.server.issuance.documents import (
    CaAuthorization,
    OfferedChallenge,
    UnreadableResponse,
    extract_link_urls,
    format_problem,
    get_root_common_name,
    normalize_chain,
    parse_authorization,
    parse_caa_identities,
    parse_offered_challenge,
    parse_order,
    parse_order_identifiers,
    parse_order_urls,
    parse_orders_url,
)
from acme_manager.server.issuance.jws import CaAccount
from acme_manager.server.issuance.payloads import build_authorization_deactivation, build_finalization, build_new_order
from acme_manager.server.issuance.refusals import (
    add_order_advice,
    find_lifetime_rejection,
    is_caa_recheck_failure_of_unknown_names,
    list_names_failing_caa_recheck,
    may_be_caused_by_replaces,
)
from acme_manager.server.issuance.responses import CaResourceNotFound, NonAcmeResponse
from acme_manager.server.issuance.transport import CaResponse

_log = structlog.get_logger(__name__)

_PEM_CHAIN_MEDIA_TYPE = "application/pem-certificate-chain"
# With 4xx: the account has no such order. acme2certifier uses `orderNotReady`.
_UNKNOWN_ORDER_CODES = frozenset({"malformed", "orderNotReady", "unauthorized"})
# With 4xx: the CSR is rejected, although acme2certifier leaves the order `processing` afterwards.
_REJECTED_CSR_CODES = frozenset({"badCSR", "badPublicKey", "caa", "rejectedIdentifier", "serverInternal"})
# Limits for searching an account's order list.
_MAX_ORDER_LIST_PAGES = 5
_MAX_ORDERS_INSPECTED = 20
_MAX_REPLICA_LAG_RETRIES = 3  # for an order that the CA does not find: its replicas may lag behind
_TOKENLESS_CHALLENGE_TYPE = "dns-persist-01"
_CLEANUP_TIMEOUT_SECONDS = 10.0
_FAILURE_LOOKUP_TIMEOUT_SECONDS = 5.0  # for asking the CA why an order failed
_RUNNING_VALIDATIONS_TIMEOUT_SECONDS = 10.0  # for the other names of a failed order
_DNS_RETRY_DELAYS_SECONDS = (2.0, 4.0, 8.0, 16.0, 30.0)  # before a challenge is answered again: resolvers cache misses
_HTTP_RETRY_DELAYS_SECONDS = _DNS_RETRY_DELAYS_SECONDS[:2]  # fewer, since no resolver caches these responses
_CA_RETRY_POLL_DELAYS_SECONDS = (5.0,) * 24  # while a CA repeats a failed validation itself; Vault does for 105 s
_DOWNLOAD_RETRY_SECONDS = 10.0  # then the order driver gets the error, shows it to the callers, and tries again
_ALTERNATE_CHAINS_TIMEOUT_SECONDS = 15.0  # for finding the preferred chain


class AcmeOrderSteps(msgspec.Struct, frozen=True, kw_only=True):
    """Performs order steps with one account. Raises IssuanceFailed, IssuerRateLimited and IssuerUnavailable.

    Once an order exists, IssuanceFailed is reserved for errors about that order. All other errors are
    IssuerUnavailable: a 404 comes from a lagging replica, and a 429 limits requests.
    """

    config: IssuerConfig
    client: AcmeClient
    account: CaAccount
    reserved_orders: Mapping[str, trio.Event]  # the orders that still need a CSR, by URL
    clock: Clock

    async def place_order(self, request: OrderRequest) -> CaOrder:
        """Place an order that no other task is using.

        Let's Encrypt returns an existing pending order for the same names, even if another task has reserved it.
        """
        capabilities = await self._fetch_capabilities()
        while True:
            try:
                order = await self._request_order(request)
            except IssuanceFailed as error:
                add_order_advice(error, request, capabilities)
                raise
            if order.url not in self.reserved_orders:
                return await self._raise_if_order_failed(order)
            _log.info(
                "waiting for another order for the same names to finish", issuer=self.config.name, order=order.url
            )
            await self.reserved_orders[order.url].wait()

    async def _fetch_capabilities(self) -> CaCapabilities:
        directory = await self.client.get_directory()
        return get_ca_capabilities(parse_caa_identities(directory["meta"].caa_identities))

    async def _request_order(self, request: OrderRequest) -> CaOrder:
        """Request an order, first with the ARI `replaces` field if possible. The CA may return an existing order."""
        await self._check_client_auth_support(request.csr)
        if request.profile:
            await self._check_profile_is_offered(request.profile)
        not_after = self.clock.now() + timedelta(days=request.days) if request.days else None
        replaced_id = await self._get_replaced_certificate_id(request)
        if replaced_id:
            try:
                return await self._post_new_order(build_new_order(request, not_after, replaced_id))
            except (IssuanceFailed, IssuerUnavailable) as error:
                if not may_be_caused_by_replaces(error):
                    raise
                # If the error has another cause, the CA also rejects the order without `replaces`.
                _log.info(
                    "an order that names the previous certificate (ARI 'replaces' field) has failed; "
                    "ordering again without 'replaces'. No action is needed",
                    issuer=self.config.name,
                    reason=str(error),
                )
        return await self._post_new_order(build_new_order(request, not_after))

    async def _get_replaced_certificate_id(self, request: OrderRequest) -> str:
        """Return the ARI ID of the certificate to replace (RFC 9773 section 5), or "" if it can't be used."""
        if not request.replaces or not await self.client.find_resource_url("renewalInfo"):
            return ""
        try:
            return compute_ari_certificate_id(request.replaces)
        except ValueError as error:
            _log.warning(
                "the previous certificate can't be read; ordering without marking the order as an ARI replacement. "
                "No action is needed",
                issuer=self.config.name,
                error=str(error),
            )
            return ""

    async def _check_client_auth_support(self, csr: bytes) -> None:
        """Reject a clientAuth CSR early if the CA is known to reject it only after all challenges."""
        if not requests_client_auth(csr):
            return
        client_auth = (await self._fetch_capabilities()).client_auth
        if client_auth is ClientAuthSupport.REFUSED:
            message = (
                "the CSR requests clientAuth, but the CA issues no client certificates; create the CSR without "
                "clientAuth, or use a private CA"
            )
            raise self._build_issuance_error(message, "badCSR")
        if client_auth is ClientAuthSupport.LEFT_OUT:
            _log.info(
                "the CA will issue the certificate without the clientAuth usage that the CSR requests"
                ". No action is needed unless the certificate is used for TLS client authentication",
                issuer=self.config.name,
            )

    async def _check_profile_is_offered(self, profile: str) -> None:
        offered = (await self.client.get_directory())["meta"].profiles
        if offered and profile not in offered:
            message = f"the CA does not offer the profile '{profile}'; choose one of: {', '.join(sorted(offered))}"
            raise self._build_issuance_error(message, "invalidProfile")

    async def find_resumable_order(self, url: str, request: OrderRequest) -> CaOrder | None:
        """Return an order that an earlier process placed, if it can still succeed and no other task is using it."""
        names = frozenset((identifier.type.value, identifier.value) for identifier in request.identifiers)
        order = await self._fetch_existing_order(url, names)
        if order is None or url in self.reserved_orders or isinstance(choose_next_order_step(order), AbandonOrderStep):
            return None
        return order

    async def fetch_pending_challenges(
        self, order: CaOrder, request: OrderRequest, challenge_type: str
    ) -> Sequence[Challenge]:
        """Return a challenge of the given type for each pending authorization. Raises if an authorization failed."""
        authorizations = await map_concurrently(self._fetch_authorization, order.authorizations)
        failed = [
            authorization
            for authorization in authorizations
            if authorization.has_failed(challenge_type)
            or (not order.answered and authorization.status not in {AcmeStatus.PENDING, AcmeStatus.VALID})
        ]
        problems = [authorization.problem for authorization in failed if authorization.problem]
        if problems and order.answered:
            raise self._build_validation_error(order, problems)
        pending = [authorization for authorization in authorizations if authorization.status is AcmeStatus.PENDING]
        try:
            if failed:  # not because of this attempt's responses, so a new order may succeed
                reason = f"the authorization for {failed[0].name} is {failed[0].status}"
                if problems:
                    reason = f"an earlier validation has failed: {format_problem(problems[0], validating=True)}"
                names = [problem.identifier for problem in problems]  # some CAs reuse a failed authorization
                raise OrderLost(f"issuer '{self.config.name}': {reason}", unvalidated_names=names)
            return [
                self._build_challenge(
                    authorization, self._select_offered_challenge(authorization, challenge_type), request
                )
                for authorization in pending
            ]
        except IssuanceFailed:
            with trio.move_on_after(_CLEANUP_TIMEOUT_SECONDS, shield=True):
                await map_concurrently(self.deactivate_authorization, [authorization.url for authorization in pending])
            raise

    def _select_offered_challenge(self, authorization: CaAuthorization, challenge_type: str) -> OfferedChallenge:
        for offered_challenge in authorization.offered_challenges:
            if (
                offered_challenge.type == challenge_type
                and offered_challenge.url
                and (offered_challenge.token or offered_challenge.type == _TOKENLESS_CHALLENGE_TYPE)
            ):
                return offered_challenge
        offered = (
            ", ".join(offered_challenge.type for offered_challenge in authorization.offered_challenges) or "nothing"
        )
        raise self._build_issuance_error(
            f"the CA offers {offered} for {authorization.name}, but {challenge_type} is configured; choose a "
            "challenge type that the CA offers"
        )

    def _build_challenge(
        self, authorization: CaAuthorization, offer: OfferedChallenge, request: OrderRequest
    ) -> Challenge:
        try:
            identifier = Identifier(IdentifierType(authorization.type), authorization.name)
        except ValueError:
            raise self._build_issuance_error(
                f"the CA requires validation of an identifier of type '{authorization.type}', which is not supported"
            ) from None
        return Challenge(
            identifier,
            offer.type,
            offer.token,
            self.account.key.compute_key_authorization(offer.token),
            account=self.account.url,
            wildcard=any(
                requested.wildcard and requested.base == identifier.value for requested in request.identifiers
            ),
            issuers=offer.issuers,
            url=offer.url,
            authorization=authorization.url,
            answered=offer.status not in {AcmeStatus.PENDING, AcmeStatus.UNKNOWN},
            problem=offer.problem,
        )

    async def answer_challenges(self, order: CaOrder, challenges: Sequence[Challenge]) -> None:
        """Ask the CA to validate challenges. Raises DomainValidationFailed with the failures that are known by then."""
        results = await map_concurrently(lambda challenge: self._answer_challenge(order, challenge), challenges)
        problems = [problem for problem in results if problem is not None]
        if problems:
            raise self._build_validation_error(order, problems)

    async def _answer_challenge(self, order: CaOrder, challenge: Challenge) -> AcmeProblemDocument | None:
        """Ask the CA to validate a challenge, and return the CA's error if the challenge has become invalid.

        After a failed attempt, a challenge may stay open and have an error (RFC 8555 section 8.2). step-ca then
        validates again on request, and Vault automatically. Raises DomainValidationFailed if the retries don't help.
        """
        if challenge.answered and challenge.problem is None:
            return None  # by an earlier process
        offer = await (self._fetch_challenge(challenge) if challenge.answered else self._request_validation(challenge))
        failures = 0
        while offer is not None:
            if offer.final_problem is not None:
                return replace(offer.final_problem, identifier=challenge.identifier.value)
            if offer.problem is None or offer.status is AcmeStatus.VALID:
                break
            error = self._build_validation_error(order, [replace(offer.problem, identifier=challenge.identifier.value)])
            delays = _get_validation_retry_delays(offer)
            if failures >= len(delays) or not self.client.retry_policy.can_wait(delays[failures]):
                raise error
            _log.info(
                "the CA has not validated the name yet; retrying",
                issuer=self.config.name,
                reason=str(error),
                retry_in=delays[failures],
            )
            await trio.sleep(delays[failures])
            failures += 1
            if offer.status is AcmeStatus.PROCESSING:
                offer = await self._fetch_challenge(challenge)
            else:
                offer = await self._request_validation(challenge)
        return None

    async def poll_order(self, order: CaOrder) -> CaOrder:
        """Return the order's current state. Raises the CA's reasons if the order has failed."""
        return await self._raise_if_order_failed(await self._refresh_order(order))

    async def finalize_order(self, order: CaOrder, request: OrderRequest) -> CaOrder:
        """Send the CSR, and send it again only if the CA has evidently not accepted it."""
        failures = 0
        while True:
            try:
                current_order = await self._send_csr(order, request.csr)
                break
            except (IssuanceFailed, IssuerUnavailable) as error:
                finalize_error = error
            problem = finalize_error.problem if isinstance(finalize_error, IssuanceFailed) else None
            if problem is not None and problem.code in _REJECTED_CSR_CODES:
                await self._revalidate_after_caa_recheck(order, problem)
                raise finalize_error
            current_order = await self._refresh_order(order)
            if not current_order.is_csr_accepted and isinstance(finalize_error, IssuerUnavailable):
                failures += 1
                lifetime_rejection = find_lifetime_rejection(finalize_error, request)
                if failures > 1 and lifetime_rejection is not None:
                    raise lifetime_rejection
                wait_seconds = max(finalize_error.retry_after, 2.0**failures)
                if self.client.retry_policy.can_wait(wait_seconds):
                    await trio.sleep(wait_seconds)  # the CA may be issuing, despite the error or lost response
                    current_order = await self._refresh_order(order)
                    if current_order.status is AcmeStatus.READY:
                        continue
            if not current_order.is_csr_accepted:
                raise finalize_error
            break
        return await self._raise_if_order_failed(replace(current_order, finalized=True))

    async def download_certificate(self, order: CaOrder, request: OrderRequest) -> IssuedChain:
        """Fetch the certificate, with the preferred chain if the CA has it."""
        chain, alternate_urls = await self._fetch_chain(order.certificate, request.csr)
        preferred = self.config.preferred_chain
        if not preferred:
            return IssuedChain(chain, order.certificate)
        root = get_root_common_name(chain)
        if root == preferred:
            return IssuedChain(chain, order.certificate)
        return await self._find_preferred_chain(root, alternate_urls, request) or IssuedChain(chain, order.certificate)

    def _reject_flawed_alternate(self, chain: str, request: OrderRequest) -> None:
        """Raise ValueError if an alternate chain has a flaw, so that the default chain gets its chance."""
        public_key = encode_public_key_info(load_der_csr(request.csr))
        candidate = Candidate(names=request.identifiers, chain=chain, public_key=public_key)
        flaws = check_version(None, candidate, (), self.clock.now()).flaws
        if flaws:
            raise ValueError(flaws[0].reason)

    async def _find_preferred_chain(
        self, default_root: str, alternate_urls: Sequence[str], request: OrderRequest
    ) -> IssuedChain | None:
        """Return the certificate with the preferred chain, or None if the CA doesn't offer it. Raises no errors."""
        name = self.config.name
        preferred = self.config.preferred_chain
        offered = [default_root]
        remaining_seconds = self.client.retry_policy.deadline - trio.current_time()
        with trio.move_on_after(min(_ALTERNATE_CHAINS_TIMEOUT_SECONDS, max(0.0, remaining_seconds / 2))):
            for url in alternate_urls:
                try:
                    chain, _ = await self._fetch_chain(url, request.csr, retries=1)
                    offered.append(get_root_common_name(chain))
                    if offered[-1] == preferred:
                        self._reject_flawed_alternate(chain, request)
                        return IssuedChain(chain, url)
                except (ValueError, AcmeManagerError) as error:
                    _log.info(
                        "alternate chain not available; trying the CA's other chains. No action is needed",
                        issuer=name,
                        url=url,
                        reason=str(error),
                    )
        _log.error(
            "the CA does not offer the preferred chain; using the default chain. Correct or remove the issuer's "
            "preferred_chain",
            issuer=name,
            preferred=preferred,
            offered=offered,
        )
        return None

    async def deactivate_authorization(self, authorization_url: str) -> None:
        """Deactivate an authorization, so that the CA neither reuses it nor counts it towards its limits.

        Errors are ignored: a failed authorization can't be deactivated, and need not be.
        """
        try:
            await self.client.post_signed(
                "deactivate authorization", authorization_url, build_authorization_deactivation(), self.account
            )
        except AcmeManagerError as error:
            _log.debug("can't deactivate an unused authorization at the CA", issuer=self.config.name, error=str(error))

    async def _raise_if_order_failed(self, order: CaOrder) -> CaOrder:
        """Return the order if it can still succeed. Otherwise raise the errors from its authorizations."""
        step = choose_next_order_step(order)
        if not isinstance(step, AbandonOrderStep):
            return order
        authorizations: Sequence[CaAuthorization] = ()
        with trio.move_on_after(_FAILURE_LOOKUP_TIMEOUT_SECONDS), suppress(AcmeManagerError):
            authorizations = await map_concurrently(self._fetch_authorization, order.authorizations)
        if order.answered and any(authorization.problem for authorization in authorizations):
            authorizations = await self._wait_for_running_validations(authorizations)
        problems = [authorization.problem for authorization in authorizations if authorization.problem]
        if problems:
            raise self._build_validation_error(order, problems)
        problem = order.problem or AcmeProblemDocument("about:blank", step.reason)
        await self._revalidate_after_caa_recheck(order, problem)
        was_validating = order.answered and not order.finalized and problem.code == "unauthorized"
        raise self._build_order_error(order, problem, validating=was_validating)

    async def _wait_for_running_validations(
        self, authorizations: Sequence[CaAuthorization]
    ) -> Sequence[CaAuthorization]:
        """Return the authorizations of a failed order once the CA has finished validating them, or after a timeout.

        An order fails with its first name. If the responses were withdrawn then, the names that work would fail too.
        """
        latest = {authorization.url: authorization for authorization in authorizations}
        with trio.move_on_after(_RUNNING_VALIDATIONS_TIMEOUT_SECONDS), suppress(AcmeManagerError):
            for poll_count in itertools.count(1):
                running = [
                    url for url, item in latest.items() if item.status is AcmeStatus.PENDING and not item.problem
                ]
                if not running:
                    break
                await trio.sleep(compute_poll_delay(poll_count))
                latest.update(zip(running, await map_concurrently(self._fetch_authorization, running), strict=True))
        return list(latest.values())

    async def _revalidate_after_caa_recheck(self, order: CaOrder, problem: AcmeProblemDocument) -> None:
        """Deactivate reused authorizations that CAA records no longer allow, and raise OrderLost if there are any.

        The CA checks CAA against the method of the earlier validation, and would reuse that validation for weeks.
        """
        names = list_names_failing_caa_recheck(problem)
        if names:
            authorizations = await map_concurrently(self._fetch_authorization, order.authorizations)
            urls = [authorization.url for authorization in authorizations if authorization.name in names]
        elif is_caa_recheck_failure_of_unknown_names(problem):
            urls = list(order.authorizations)
        else:
            return
        await map_concurrently(self.deactivate_authorization, urls)
        raise OrderLost(f"issuer '{self.config.name}': {format_problem(problem)}", problem)

    def _build_validation_error(self, order: CaOrder, problems: Sequence[AcmeProblemDocument]) -> IssuanceFailed:
        """Return the error for the failed challenges of an order, which have one problem each."""
        problem = problems[0]
        if len(problems) > 1:
            problem = AcmeProblemDocument(
                "urn:ietf:params:acme:error:compound", "the CA refused the order", subproblems=tuple(problems)
            )
        return self._build_order_error(order, problem, validating=True)

    def _build_order_error(
        self, order: CaOrder, problem: AcmeProblemDocument, *, validating: bool = False
    ) -> IssuanceFailed:
        message = f"issuer '{self.config.name}': {format_problem(problem, validating=validating)}"
        causes = problem.subproblems or (problem,)
        if all(cause.code == "rateLimited" for cause in causes):
            wait_seconds = order.retry_at - trio.current_time()
            return IssuerRateLimited(message, problem, wait_seconds if wait_seconds > 0 else None)
        return DomainValidationFailed(message, problem) if validating else IssuanceFailed(message, problem)

    def _build_issuance_error(self, message: str, code: str = "") -> IssuanceFailed:
        problem = AcmeProblemDocument(f"urn:ietf:params:acme:error:{code}", message) if code else None
        return IssuanceFailed(f"issuer '{self.config.name}': {message}", problem)

    # --- requests (RFC 8555 sections 7.4 and 7.5) ----------------------------------------------------------------

    async def _post_new_order(self, payload: Mapping[str, Any]) -> CaOrder:
        """Send a newOrder request. If the response is lost, search for the order before placing another."""
        recovered_response: CaResponse | None = None

        async def find_lost_response() -> CaResponse | None:
            nonlocal recovered_response
            recovered_response = await self._find_order_after_lost_response(payload)
            return recovered_response

        url = await self.client.require_resource_url("newOrder")
        try:
            response = await self.client.post_signed(
                "new order", url, payload, self.account, find_lost_response=find_lost_response
            )
        except IssuanceFailed as error:
            if error.problem and error.problem.code == "unauthorized":
                raise AccountRefused(str(error), error.problem) from error  # no challenge has failed yet
            raise
        url = response.location if response is not recovered_response else str(response.url)
        if not url:
            raise IssuerUnavailable(
                f"issuer '{self.client.issuer}': new order: the CA did not return the order's URL (Location "
                "header); if this persists, contact the CA's operator"
            )
        return self._parse_order_response(response, url)

    async def _find_order_after_lost_response(self, payload: Mapping[str, Any]) -> CaResponse | None:
        """Return an unreserved order that matches `payload`, if the CA lists account orders (section 7.1.2.1).

        Let's Encrypt needs no list: it returns the existing pending order for the same names.
        """
        try:
            account = await self.client.post_signed("read account", self.account.url, None, self.account, max_retries=0)
            order_urls = await self._list_order_urls(
                self.client.parse_json_response("read account", account, parse_orders_url)
            )
            unreserved_urls = [order_url for order_url in reversed(order_urls) if order_url not in self.reserved_orders]
            for url in unreserved_urls[:_MAX_ORDERS_INSPECTED]:
                response = await self.client.post_signed("lost order", url, None, self.account, max_retries=0)
                if self.client.parse_json_response("lost order", response, _is_matching_open_order, payload):
                    return response
        except (IssuanceFailed, IssuerUnavailable, UnreadableResponse) as error:
            _log.info(
                "can't check whether the CA received an unanswered order; the order may be placed twice. No action "
                "is needed",
                issuer=self.client.issuer,
                reason=str(error),
            )
        return None

    async def _list_order_urls(self, url: str) -> Sequence[str]:
        """Return the order URLs on the first few pages of the account's order list."""
        order_urls: list[str] = []
        for _ in range(_MAX_ORDER_LIST_PAGES):
            response = await self.client.post_signed("list orders", url, None, self.account, max_retries=0)
            order_urls += parse_order_urls(response.body)
            next_links = extract_link_urls("next", response.headers.get_list("link"))
            url = response.resolve_url(next_links[0] if next_links else "")
            if not url:
                break
        return order_urls

    async def _fetch_existing_order(self, url: str, names: frozenset[tuple[str, str]]) -> CaOrder | None:
        """Return an order that an earlier process placed, or None if it no longer exists or is for other names.

        The order may belong to a CA that the issuer used before. That CA is not contacted.
        """
        ca_hosts = {
            urlsplit(ca_url).netloc for ca_url in (await self.client.require_resource_url("newOrder"), self.account.url)
        }
        if urlsplit(url).netloc not in ca_hosts:
            return None
        try:
            max_retries = min(self.client.retry_policy.max_retries, _MAX_REPLICA_LAG_RETRIES)
            response = await self.client.post_signed(
                "resume order", url, None, self.account, max_retries=max_retries, expect_replica_lag=True
            )
        except NonAcmeResponse as error:
            if error.is_refusal:  # the URL may never work again; a new order shows whether the CA can be reached
                return None
            raise
        except IssuerUnavailable as error:
            if isinstance(error.__cause__, CaResourceNotFound):  # no replica has the order
                return None
            raise
        except IssuanceFailed as error:
            if error.problem is not None and error.problem.code in _UNKNOWN_ORDER_CODES:
                return None
            raise
        has_same_names = self.client.parse_json_response("resume order", response, parse_order_identifiers) == names
        return self._parse_order_response(response, url) if has_same_names else None

    async def _refresh_order(self, order: CaOrder) -> CaOrder:
        """Fetch the order from the CA, and return it with its current state."""
        response = await self.client.post_signed("poll order", order.url, None, self.account, expect_replica_lag=True)
        return merge_order_response(order, self._parse_order_response(response, order.url))

    async def _fetch_authorization(self, url: str) -> CaAuthorization:
        response = await self.client.post_signed("authorization", url, None, self.account, expect_replica_lag=True)
        return self.client.parse_json_response("authorization", response, parse_authorization, url)

    async def _fetch_challenge(self, challenge: Challenge) -> OfferedChallenge | None:
        """Return a challenge as the CA has it now, or None if its authorization is no longer pending."""
        authorization = await self._fetch_authorization(challenge.authorization)
        if authorization.status is not AcmeStatus.PENDING:
            return None
        return self._select_offered_challenge(authorization, challenge.type)

    async def _request_validation(self, challenge: Challenge) -> OfferedChallenge | None:
        """Ask the CA to validate a challenge. Return the challenge's new state, if the CA reveals it."""
        try:
            response = await self.client.post_signed(
                "answer challenge", challenge.url, {}, self.account, expect_replica_lag=True
            )
        except (IssuanceFailed, NonAcmeResponse) as error:
            request_error = error
        else:
            with suppress(IssuerUnavailable):  # some CAs send a web page or nothing: the order shows the result
                return self.client.parse_json_response("answer challenge", response, parse_offered_challenge)
            return None
        # The request, or an earlier attempt, may have arrived nevertheless: check whether validation has started.
        offer = await self._fetch_challenge(challenge)
        if offer is not None and offer.status is AcmeStatus.PENDING:
            raise request_error
        return offer

    async def _send_csr(self, order: CaOrder, csr: bytes) -> CaOrder:
        """Send the CSR without retries: if the response is lost, the CA may still have accepted the CSR."""
        try:
            payload = build_finalization(csr)
            response = await self.client.post_signed(
                "finalize", order.finalize, payload, self.account, max_retries=0, expect_replica_lag=True
            )
        except IssuanceFailed as error:
            if error.problem is None or error.problem.code != "orderNotReady":
                raise
            raise to_transient_error(error) from error  # the order was ready: a replica lags behind
        return merge_order_response(order, self._parse_order_response(response, order.url))

    async def _fetch_chain(self, url: str, csr: bytes, *, retries: int | None = None) -> tuple[str, Sequence[str]]:
        """Return a chain for the key of a CSR, and the URLs of its alternatives."""
        retry_deadline = min(self.client.retry_policy.deadline, trio.current_time() + _DOWNLOAD_RETRY_SECONDS)
        response = await self.client.with_deadline(retry_deadline).post_signed(
            "certificate",
            url,
            None,
            self.account,
            accept=_PEM_CHAIN_MEDIA_TYPE,
            max_retries=retries,
            expect_replica_lag=True,
        )
        try:
            chain = normalize_chain(response.body, csr)
            alternate_links = extract_link_urls("alternate", response.headers.get_list("link"))
            return chain, [response.resolve_url(link) for link in alternate_links]
        except ValueError as error:
            raise IssuerUnavailable(
                f"issuer '{self.client.issuer}': the certificate from the CA can't be read: {error}"
                "; if this persists, contact the CA's operator"
            ) from error

    def _parse_order_response(self, response: CaResponse, url: str) -> CaOrder:
        retry_at = trio.current_time() + response.retry_after if response.retry_after else 0.0
        return self.client.parse_json_response("order", response, parse_order, url, retry_at)


def _get_validation_retry_delays(offer: OfferedChallenge) -> Sequence[float]:
    if offer.status is AcmeStatus.PROCESSING:
        return _CA_RETRY_POLL_DELAYS_SECONDS
    return _DNS_RETRY_DELAYS_SECONDS if offer.type.startswith("dns") else _HTTP_RETRY_DELAYS_SECONDS


def _is_matching_open_order(order: Mapping[str, Any], payload: Mapping[str, Any]) -> bool:
    """Return whether an order is pending or ready, and has the names, profile and lifetime of a newOrder payload."""
    has_same_options = all(
        order.get(name, payload[name]) == payload[name] for name in ("notAfter", "profile") if name in payload
    )
    return (
        has_same_options
        and order.get("status") in {"pending", "ready"}
        and parse_order_identifiers(order) == parse_order_identifiers(payload)
    )
