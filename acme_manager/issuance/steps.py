"""The steps of an order at its CA, with all that CAs make of them. When to take which is decided above the port."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.config.model import IssuerConfig
from acme_manager.domain.encoding import b64
from acme_manager.domain.keys import asks_for_client_auth, certificate_id
from acme_manager.domain.names import Identifier, IdentifierType
from acme_manager.domain.order import AcmeStatus, CaOrder, GiveUp, next_step, seen
from acme_manager.domain.rate_limits import ClientAuth, known_ca
from acme_manager.domain.times import rfc3339
from acme_manager.domain.validation import validate_certificate
from acme_manager.errors import (
    AccountRefused,
    AcmeManagerError,
    CertificateRejected,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    OrderLost,
    Problem,
)
from acme_manager.issuance.client import AcmeClient, VagueRefusal, will_pass
from acme_manager.issuance.documents import (
    Authorization,
    CaBroken,
    Offer,
    UnreadableResponse,
    blame_lifetime,
    in_words,
    linked,
    read_authorization,
    read_chain,
    read_identities,
    read_names,
    read_offer,
    read_order,
    read_orders,
    read_orders_url,
    refused_lifetime,
    root_name,
)
from acme_manager.issuance.jws import Account
from acme_manager.issuance.transport import CaResponse
from acme_manager.ports.challenges import Challenge
from acme_manager.ports.clock import Clock
from acme_manager.ports.issuance import IssuedChain, OrderRequest
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)

_PEM_CHAIN = "application/pem-certificate-chain"
_GONE = frozenset({"malformed", "unauthorized"})  # with 4xx: how CAs say that we have no such order
_MOST_PAGES, _MOST_LISTED = 5, 20  # of an account's list of orders
_LAG = 3  # how often to ask again for an order that the CA does not find: its replicas may lag behind
_WITHOUT_TOKEN = "dns-persist-01"  # noqa: S105 a challenge type
_CLEAN_UP = 10.0  # seconds
_REASONS = 5.0  # seconds to ask the CA why an order failed
_AGAIN = (2.0, 4.0, 8.0, 16.0, 30.0)  # seconds before a challenge is answered again: resolvers remember what is missing
_AGAIN_HTTP = _AGAIN[:2]  # the same for responses that no resolver remembers
_ALTERNATES = 15.0  # seconds to look for the preferred chain

# How CAs refuse `replaces`: the certificate has already been replaced, is unknown (RFC 9773 section 5), or belongs to
# another account. Some say nothing of use.
_PERHAPS_REPLACES = frozenset(
    {"about:blank", "alreadyReplaced", "conflict", "malformed", "serverInternal", "unauthorized"}
)


class OrderSteps(msgspec.Struct, frozen=True, kw_only=True):
    """Takes them for one account. Raises IssuanceFailed, IssuerRateLimited and IssuerUnavailable.

    Once there is an order, IssuanceFailed is what the CA says about it. All other refusals are IssuerUnavailable: a 404
    is a replica that lags behind, a 429 is about requests.
    """

    config: IssuerConfig
    client: AcmeClient
    account: Account
    in_use: Mapping[str, trio.Event]  # the orders that still need a CSR, by URL
    clock: Clock

    async def place(self, request: OrderRequest) -> CaOrder:
        """Place an order of our own. Let's Encrypt returns a pending one again for the same names, whoever needs it."""
        while True:
            order = await self._place_any(request)
            if order.url not in self.in_use:
                return await self._hopeful(order)
            _log.info(
                "waiting for another order for the same names to finish", issuer=self.config.name, order=order.url
            )
            await self.in_use[order.url].wait()

    async def _place_any(self, request: OrderRequest) -> CaOrder:
        wanted: dict[str, Any] = {
            "identifiers": [{"type": one.type.value, "value": one.value} for one in request.identifiers]
        }
        await self._check_usage(request.csr)
        if request.profile:
            await self._check_profile(request.profile)
            wanted["profile"] = request.profile
        if request.days:
            wanted["notAfter"] = rfc3339(self.clock.now() + timedelta(days=request.days))
        replaced = await self._replaced(request)
        if replaced:
            try:
                return await self._new_order({**wanted, "replaces": replaced})
            except IssuerRateLimited:
                raise
            except (IssuanceFailed, CaBroken) as error:
                if isinstance(error, IssuanceFailed) and error.problem and error.problem.code not in _PERHAPS_REPLACES:
                    raise
                # If the refusal has another reason, the CA also refuses the order without `replaces`.
                _log.info(
                    "the CA rejected an order that names the previous certificate (ARI 'replaces' field); "
                    "ordering again without 'replaces'. No action is needed",
                    issuer=self.config.name,
                    reason=str(error),
                )
        return await self._new_order(wanted)

    async def _replaced(self, request: OrderRequest) -> str:
        """Return the CA's identifier of the certificate to replace (RFC 9773 section 5), if the CA supports that."""
        if not request.replaces or not await self.client.find_url("renewalInfo"):
            return ""
        try:
            return certificate_id(request.replaces)
        except ValueError as error:
            _log.warning(
                "the previous certificate can't be read; ordering without marking the order as an ARI replacement. "
                "No action is needed",
                issuer=self.config.name,
                error=str(error),
            )
            return ""

    async def _check_usage(self, csr: bytes) -> None:
        """Refuse what the CA would refuse after all challenges."""
        if not asks_for_client_auth(csr):
            return
        known = known_ca(read_identities((await self.client.directory())["meta"].caa_identities)).client_auth
        if known is ClientAuth.REFUSED:
            told = (
                "the CSR requests clientAuth, but the CA issues no client certificates; create the CSR without "
                "clientAuth, or use a private CA"
            )
            raise self._failed(told, "badCSR")
        if known is ClientAuth.LEFT_OUT:
            _log.info(
                "the CA will issue the certificate without the clientAuth usage that the CSR requests"
                ". No action is needed unless the certificate is used for TLS client authentication",
                issuer=self.config.name,
            )

    async def _check_profile(self, profile: str) -> None:
        offered = (await self.client.directory())["meta"].profiles
        if offered and profile not in offered:
            told = f"the CA does not offer the profile '{profile}'; choose one of: {', '.join(sorted(offered))}"
            raise self._failed(told, "invalidProfile")

    async def find(self, url: str, request: OrderRequest) -> CaOrder | None:
        """Return an order that an earlier process placed, if it can be continued, and nobody does that."""
        names = frozenset((one.type.value, one.value) for one in request.identifiers)
        order = await self._resumed(url, names)
        hopeless = order is None or url in self.in_use or isinstance(next_step(order), GiveUp)
        return None if hopeless else order

    async def challenges(self, order: CaOrder, request: OrderRequest, type: str) -> Sequence[Challenge]:
        """Return the challenges of the authorizations that are pending."""
        authorizations = await together(self._authorization, order.authorizations)
        dead = [one for one in authorizations if one.status not in {AcmeStatus.PENDING, AcmeStatus.VALID}]
        if dead and not order.answered:
            raise OrderLost(f"issuer '{self.config.name}': the authorization for {dead[0].name} is {dead[0].status}")
        pending = [one for one in authorizations if one.status is AcmeStatus.PENDING]
        try:
            return [self._challenge(one, self._choose(one, type), request) for one in pending]
        except IssuanceFailed:
            with trio.move_on_after(_CLEAN_UP, shield=True):
                await together(self.give_up, [one.url for one in pending])
            raise

    def _choose(self, authorization: Authorization, type: str) -> Offer:
        for offer in authorization.offers:
            if offer.type == type and offer.url and (offer.token or offer.type == _WITHOUT_TOKEN):
                return offer
        offered = ", ".join(offer.type for offer in authorization.offers) or "nothing"
        raise self._failed(
            f"the CA offers {offered} for {authorization.name}, but {type} is configured; choose a challenge type "
            "that the CA offers"
        )

    def _challenge(self, authorization: Authorization, offer: Offer, request: OrderRequest) -> Challenge:
        try:
            identifier = Identifier(IdentifierType(authorization.type), authorization.name)
        except ValueError:
            raise self._failed(
                f"the CA requires validation of an identifier of type '{authorization.type}', which is not supported"
            ) from None
        return Challenge(
            identifier,
            offer.type,
            offer.token,
            self.account.key.key_authorization(offer.token),
            account=self.account.url,
            wildcard=any(one.wildcard and one.base == identifier.value for one in request.identifiers),
            issuers=offer.issuers,
            url=offer.url,
            authorization=authorization.url,
            answered=offer.status not in {AcmeStatus.PENDING, AcmeStatus.UNKNOWN},
            problem=offer.problem,
        )

    async def answer(self, challenge: Challenge) -> None:
        """Tell the CA that a challenge is in place, and again after a pause while it says that it has looked in vain.

        step-ca looks only when it is told, and says in the challenge what was missing (RFC 8555 section 8.2). Its
        resolver may be a moment late. Raises IssuanceFailed with the CA's reason if that does not help.
        """
        if challenge.answered:
            return  # by an earlier process
        for wait in (*(_AGAIN if challenge.type.startswith("dns") else _AGAIN_HTTP), math.inf):
            missing = await self._tell(challenge)
            if missing is None:
                return
            problem = replace(missing, identifier=challenge.identifier.value)
            told = f"issuer '{self.config.name}': {in_words(problem, validating=True)}"
            if not self.client.rules.allow(wait):
                raise IssuanceFailed(told, problem)
            _log.info(
                "the CA has not validated the name yet; retrying", issuer=self.config.name, reason=told, retry_in=wait
            )
            await trio.sleep(wait)

    async def look(self, order: CaOrder) -> CaOrder:
        """Poll an order."""
        return await self._hopeful(await self._poll(order))

    async def finalize(self, order: CaOrder, request: OrderRequest) -> CaOrder:
        """Send the CSR; again only if the CA has evidently not accepted it."""
        failures = 0
        while True:
            try:
                now = await self._send_csr(order, request.csr)
                break
            except (IssuanceFailed, IssuerUnavailable) as error:
                refusal = error
            now = await self._poll(order)
            if not now.taken and isinstance(refusal, IssuerUnavailable):
                failures += 1
                if failures > 1 and request.days and isinstance(refusal, CaBroken):
                    raise refused_lifetime(refusal)
                wait = max(refusal.retry_after, 2.0**failures)
                if self.client.rules.allow(wait):
                    await trio.sleep(wait)  # it may be at work, although the answer was an error or got lost
                    now = await self._poll(order)
                    if now.status is AcmeStatus.READY:
                        continue
            if not now.taken:
                raise refusal
            break
        return await self._hopeful(replace(now, finalized=True))

    async def download(self, order: CaOrder, request: OrderRequest) -> IssuedChain:
        """Fetch the certificate, with the preferred chain if the CA has it."""
        chain, others = await self._fetch_chain(order.certificate, request.csr)
        try:
            _validate(chain, request)
        except CertificateRejected as rejection:
            if rejection.__cause__ is not None:  # unreadable: another order would not help
                raise self._failed(str(rejection)) from rejection
            raise OrderLost(f"issuer '{self.config.name}': {rejection}") from rejection
        preferred = self.config.preferred_chain
        if not preferred or (root := root_name(chain)) == preferred:
            return IssuedChain(chain, order.certificate)
        return await self._preferred(root, others, request) or IssuedChain(chain, order.certificate)

    async def _preferred(self, usual: str, urls: Sequence[str], request: OrderRequest) -> IssuedChain | None:
        """Return the certificate with the preferred chain, None if the CA doesn't have it. Raises no errors."""
        name, preferred, offered = self.config.name, self.config.preferred_chain, [usual]
        left = self.client.rules.until - trio.current_time()
        with trio.move_on_after(min(_ALTERNATES, max(0.0, left / 2))):
            for url in urls:
                try:
                    chain, _ = await self._fetch_chain(url, request.csr, retries=1)
                    offered.append(root_name(chain))
                    if offered[-1] == preferred:
                        _validate(chain, request)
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

    async def give_up(self, authorization: str) -> None:
        """Deactivate an authorization, as pending ones count towards the CA's limits.

        One that has failed can't be deactivated, and need not be.
        """
        try:
            await self.client.post("deactivate authorization", authorization, {"status": "deactivated"}, self.account)
        except AcmeManagerError as error:
            _log.debug("can't deactivate an unused authorization at the CA", issuer=self.config.name, error=str(error))

    async def _hopeful(self, order: CaOrder) -> CaOrder:
        """Return an order that can still succeed. Raises the reasons why it can't, which are in its authorizations."""
        what = next_step(order)
        if not isinstance(what, GiveUp):
            return order
        found: list[Problem] = []
        with trio.move_on_after(_REASONS):
            try:
                authorizations = await together(self._authorization, order.authorizations)
            except AcmeManagerError:
                authorizations = []
            found = [replace(one.problem, identifier=one.name) for one in authorizations if one.problem]
        if len(found) > 1:
            problem = Problem("urn:ietf:params:acme:error:compound", what.reason, subproblems=tuple(found))
        else:
            problem = found[0] if found else (order.problem or Problem("about:blank", what.reason))
        told = f"issuer '{self.config.name}': {in_words(problem, validating=True)}"
        causes = problem.subproblems or (problem,)
        if all(one.code == "rateLimited" for one in causes):
            wait = order.retry_at - trio.current_time()
            raise IssuerRateLimited(told, problem, wait if wait > 0 else None)
        raise IssuanceFailed(told, problem)

    def _failed(self, what: str, code: str = "") -> IssuanceFailed:
        problem = Problem(f"urn:ietf:params:acme:error:{code}", what) if code else None
        return IssuanceFailed(f"issuer '{self.config.name}': {what}", problem)

    # --- requests (RFC 8555 sections 7.4 and 7.5) ----------------------------------------------------------------

    async def _new_order(self, wanted: Mapping[str, Any]) -> CaOrder:
        """Place an order. If the answer gets lost, the order is looked for before another one is placed."""
        found: CaResponse | None = None

        async def done() -> CaResponse | None:
            nonlocal found
            found = await self._find_lost(wanted)
            return found

        url = await self.client.url_of("newOrder")
        try:
            answer = await self.client.post("new order", url, wanted, self.account, done=done)
        except (IssuanceFailed, IssuerUnavailable) as error:
            blame_lifetime(error, requested="notAfter" in wanted)
            if isinstance(error, IssuanceFailed) and error.problem and error.problem.code == "unauthorized":
                raise AccountRefused(str(error), error.problem) from error  # no challenge has failed yet
            raise
        url = answer.location if answer is not found else str(answer.url)
        if not url:
            raise IssuerUnavailable(
                f"issuer '{self.client.issuer}': new order: the CA did not return the order's URL (Location "
                "header); if this persists, contact the CA's operator"
            )
        return self._order(answer, url)

    async def _find_lost(self, wanted: Mapping[str, Any]) -> CaResponse | None:
        """Return an order like that one that nobody processes, if the CA lists the account's orders (section 7.1.2.1).

        Let's Encrypt needs no list: it returns a pending order again for the same names.
        """
        try:
            account = await self.client.post("read account", self.account.url, None, self.account, most=0)
            orders = await self._listed(self.client.read("read account", account, read_orders_url))
            for url in [one for one in reversed(orders) if one not in self.in_use][:_MOST_LISTED]:
                answer = await self.client.post("lost order", url, None, self.account, most=0)
                if self.client.read("lost order", answer, _is_like, wanted):
                    return answer
        except (IssuanceFailed, IssuerUnavailable, UnreadableResponse) as error:
            _log.info(
                "can't check whether the CA received an unanswered order; the order may be placed twice. No action "
                "is needed",
                issuer=self.client.issuer,
                reason=str(error),
            )
        return None

    async def _listed(self, url: str) -> Sequence[str]:
        """Return the orders in the account's list, as far as it has few pages."""
        found: list[str] = []
        for _ in range(_MOST_PAGES):
            answer = await self.client.post("list orders", url, None, self.account, most=0)
            found += read_orders(answer.body)
            url = answer.resolve("".join(linked("next", answer.headers.get_list("link"))[:1]))
            if not url:
                break
        return found

    async def _resumed(self, url: str, names: frozenset[tuple[str, str]]) -> CaOrder | None:
        """Return an order that an earlier process placed; None if the CA no longer has it, or it is for other names.

        It may be one of the CA that the issuer used before: that one is not asked.
        """
        here = {urlsplit(one).netloc for one in (await self.client.url_of("newOrder"), self.account.url)}
        if urlsplit(url).netloc not in here:
            return None
        try:
            most = min(self.client.rules.most, _LAG)
            answer = await self.client.post("resume order", url, None, self.account, most=most, lagging=True)
        except IssuerUnavailable as error:
            if isinstance(error.__cause__, VagueRefusal):  # no replica has it
                return None
            raise
        except IssuanceFailed as error:
            if error.problem is not None and error.problem.code in _GONE:
                return None
            raise
        same = self.client.read("resume order", answer, read_names) == names
        return self._order(answer, url) if same else None

    async def _poll(self, order: CaOrder) -> CaOrder:
        """Poll an order."""
        answer = await self.client.post("poll order", order.url, None, self.account, lagging=True)
        return seen(order, self._order(answer, order.url))

    async def _authorization(self, url: str) -> Authorization:
        """Fetch an authorization."""
        answer = await self.client.post("authorization", url, None, self.account, lagging=True)
        return self.client.read("authorization", answer, read_authorization, url)

    async def _tell(self, challenge: Challenge) -> Problem | None:
        """Tell the CA that a challenge is in place. Return what it has looked for in vain, if it has."""
        try:
            answer = await self.client.post("answer challenge", challenge.url, {}, self.account, lagging=True)
        except IssuanceFailed as error:
            refusal = error
        else:
            with suppress(IssuerUnavailable):  # some CAs send a page or nothing: the order will tell
                offer = self.client.read("answer challenge", answer, read_offer)
                return offer.problem if offer.status is AcmeStatus.PENDING else None
            return None
        # The CA refuses a retry if the first response did arrive, so check whether it has accepted that.
        now = await self._authorization(challenge.authorization)
        taken = [one for one in now.offers if one.url == challenge.url and one.status is not AcmeStatus.PENDING]
        if now.status is AcmeStatus.PENDING and not taken:
            raise refusal
        return None

    async def _send_csr(self, order: CaOrder, csr: bytes) -> CaOrder:
        """Send the CSR, once: if the answer is lost, the CA may still have taken it."""
        try:
            sent = {"csr": b64(csr)}
            answer = await self.client.post("finalize", order.finalize, sent, self.account, most=0, lagging=True)
        except IssuanceFailed as error:
            if error.problem is None or error.problem.code != "orderNotReady":
                raise
            raise will_pass(error) from error  # it was ready: a replica lags behind
        return seen(order, self._order(answer, order.url))

    async def _fetch_chain(self, url: str, csr: bytes, *, retries: int | None = None) -> tuple[str, Sequence[str]]:
        """Return a chain for the key of a CSR, and the URLs of its alternatives."""
        answer = await self.client.post(
            "certificate", url, None, self.account, accept=_PEM_CHAIN, most=retries, lagging=True
        )
        try:
            return read_chain(answer.body, csr), [
                answer.resolve(one) for one in linked("alternate", answer.headers.get_list("link"))
            ]
        except ValueError as error:
            raise IssuerUnavailable(
                f"issuer '{self.client.issuer}': the certificate from the CA can't be read: {error}"
                "; if this persists, contact the CA's operator"
            ) from error

    def _order(self, answer: CaResponse, url: str) -> CaOrder:
        retry_at = trio.current_time() + answer.retry_after if answer.retry_after else 0.0
        return self.client.read("order", answer, read_order, url, retry_at)


def _is_like(order: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    """Return whether an order is still to be processed, and for the same as a request."""
    same = all(order.get(name, wanted[name]) == wanted[name] for name in ("notAfter", "profile") if name in wanted)
    return same and order.get("status") in {"pending", "ready"} and read_names(order) == read_names(wanted)


def _validate(chain: str, request: OrderRequest) -> None:
    validate_certificate(chain, request.csr, request.identifiers, replaces=request.replaces, private_ca=False)
