"""Implements the Issuer port for an ACME CA, with one account and a limited number of concurrent orders."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from copy import copy
from functools import lru_cache, partial
from typing import Any, TypeVar

import httpx
import structlog
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace
from prometheus_client import CollectorRegistry
from typing_extensions import override

from acme_manager.config.model import Common, Config, IssuerConfig
from acme_manager.domain.chain import describe_chain
from acme_manager.domain.encoding import b64
from acme_manager.domain.keys import read_private_key, split_chain
from acme_manager.domain.order import CaOrder
from acme_manager.domain.runbook import runbook
from acme_manager.errors import AcmeManagerError, DirectoryUnavailable, IssuanceFailed, OrderLost
from acme_manager.issuance.account_store import AccountFiles, AccountOrigin, AccountPlace, AccountStore
from acme_manager.issuance.accounts import Accounts
from acme_manager.issuance.base import PacedIssuer
from acme_manager.issuance.client import AcmeClient, RetryRules
from acme_manager.issuance.documents import CaBroken, missing_issuer, read_identities, read_profiles, read_renewal_info
from acme_manager.issuance.jws import Account, AccountKey
from acme_manager.issuance.metrics import IssuanceMetrics
from acme_manager.issuance.steps import OrderSteps
from acme_manager.issuance.transport import VARIABLES, is_root, open_transport
from acme_manager.ports.challenges import Challenge
from acme_manager.ports.clock import Clock
from acme_manager.ports.issuance import IssuedChain, IssuerFacts, OrderRequest, RenewalInfo
from acme_manager.util.concurrency import together

T = TypeVar("T")
_log = structlog.get_logger(__name__)
_REVOCATION_HINTS = {
    "malformed": (
        "the CA may not know this certificate, because the CA was reinstalled or the issuer used another CA earlier "
        "(see the server log)"
    ),
    "badPublicKey": "a CA that has blocked a compromised key revokes all certificates with that key itself",
}
_BAD_REASON = "badRevocationReason"


class AcmeIssuer(PacedIssuer):
    """Issues and revokes certificates at an ACME CA; see `ports.Issuer`. Sends no request before its first use."""

    def __init__(
        self,
        config: IssuerConfig,
        client: AcmeClient,
        accounts: Accounts,
        metrics: IssuanceMetrics,
        clock: Clock,
        knows: Callable[[x509.Name], bool],
    ) -> None:
        super().__init__(config, metrics, lambda: client.transport.waiting)
        self._client = client
        self.accounts = accounts
        self._clock = clock
        self._is_root = lru_cache(knows)

    @override
    async def place(self, request: OrderRequest, until: float) -> CaOrder:
        return await self._with_account(lambda steps: steps.place(request), until)

    @override
    async def find(self, url: str, request: OrderRequest, until: float) -> CaOrder | None:
        return await self._with_account(lambda steps: steps.find(url, request), until)

    @override
    async def challenges(self, order: CaOrder, request: OrderRequest, type: str, until: float) -> Sequence[Challenge]:
        return await self._with_account(lambda steps: steps.challenges(order, request, type), until, placed=True)

    @override
    async def answer(self, order: CaOrder, challenges: Sequence[Challenge], until: float) -> CaOrder:
        await self._with_account(lambda steps: together(steps.answer, challenges), until, placed=True)
        return order if order.answered else replace(order, answered=True, looks=0)

    @override
    async def look(self, order: CaOrder, until: float) -> CaOrder:
        return await self._with_account(lambda steps: steps.look(order), until, placed=True)

    @override
    async def finalize(self, order: CaOrder, request: OrderRequest, until: float) -> CaOrder:
        return await self._with_account(lambda steps: steps.finalize(order, request), until, placed=True)

    @override
    async def download(self, order: CaOrder, request: OrderRequest, until: float) -> IssuedChain:
        issued = await self._with_account(lambda steps: steps.download(order, request), until, placed=True)
        missing = self._missing(issued.chain)
        if missing:
            self._metrics.incomplete.labels(self.config.name).inc()
            _log.error(
                "the CA sent an incomplete certificate or chain, which most clients will reject",
                issuer=self.config.name,
                missing=missing,
                remedy=runbook()["chain"].advice,
            )
        return issued

    def _missing(self, chain: str) -> str:
        """Name what a chain lacks (the issuer certificate, or the SCTs that browsers require); empty if complete."""
        issuer_name = missing_issuer(chain)
        if issuer_name is not None and not self._is_root(issuer_name):
            return issuer_name.rfc4514_string()
        with suppress(ValueError):  # a certificate that can't be parsed here may still be valid
            leaf = describe_chain(split_chain(chain)[0])[0]
            if leaf.unlogged:
                return "Certificate Transparency timestamps (SCTs)"
        return ""

    @override
    async def give_up(self, challenges: Sequence[Challenge]) -> None:
        urls = [challenge.authorization for challenge in challenges]
        await self._with_account(lambda steps: together(steps.give_up, urls), placed=True)

    async def revoke(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", until: float = math.inf
    ) -> bool:
        """Revoke a leaf certificate (PEM), unless it has expired.

        If only the local clock says that the certificate has expired, the CA may disagree, so revocation is tried.
        """
        leaf = self._leaf(certificate)
        client = self._client.within(until)
        if leaf.not_valid_after_utc <= self._clock.passed():
            return False
        try:
            if private_key:
                return await revoke(client, leaf, reason, self._itself(leaf, private_key))
            return await self._revoke(client, leaf, reason)
        except IssuanceFailed:
            if leaf.not_valid_after_utc > self._clock.now():
                raise
            return False

    async def _revoke(self, client: AcmeClient, leaf: x509.Certificate, reason: int | None) -> bool:
        """Revoke with the current account, or else with each previous account at its own CA.

        CAs let only the account that ordered a certificate revoke it.
        """
        try:
            return await self._with_account(lambda steps: revoke(client, leaf, reason, steps.account))
        except IssuanceFailed as error:
            first_error = error
        for directory, previous_account in await self.accounts.earlier():
            previous_client = AcmeClient(copy(client.transport), client.rules)
            previous_client.transport.directory_url = httpx.URL(directory)
            try:
                return await revoke(previous_client, leaf, reason, previous_account)
            except AcmeManagerError as error:  # the previous CA may have shut down
                _log.info(
                    "can't revoke the certificate with one of this issuer's earlier ACME accounts; any remaining "
                    "accounts are tried next",
                    account=previous_account.url,
                    error=str(error),
                )
        raise first_error

    def _itself(self, leaf: x509.Certificate, private_key: str) -> Account:
        """Return a signer that uses the certificate's own key (PEM), for which the CA requires no account."""
        try:
            key = read_private_key(private_key)
            if key.public_key() != leaf.public_key():
                raise ValueError("the private key does not belong to the certificate")
            return Account(AccountKey.of(key))
        except ValueError as error:
            raise IssuanceFailed(f"issuer '{self.config.name}': the certificate was not revoked: {error}") from error

    async def renewal_info(self, certificate_id: str, until: float = math.inf) -> RenewalInfo | None:
        """Fetch the CA's suggested renewal window (ARI) for a certificate. No account is required."""
        client = self._client.within(until)
        base_url = await client.find_url("renewalInfo")
        if not base_url:
            return None
        response = await client.get("renewal info", f"{base_url.rstrip('/')}/{certificate_id}")
        return (
            None
            if response is None
            else self._client.read("renewal info", response, read_renewal_info, response.retry_after)
        )

    async def facts(self, until: float = math.inf) -> IssuerFacts:
        """Return the directory's metadata and the account URL, which is empty with `unregister: true`."""
        meta = (await self._client.within(until).directory())["meta"]
        return IssuerFacts(
            caa_identities=read_identities(meta.caa_identities),
            profiles=read_profiles(meta.profiles),
            renewal_info=bool(await self._client.find_url("renewalInfo")),
            account="" if self.config.unregister else (await self.accounts.get()).url,
            new_ca_since=self.accounts.store.new_ca_since,
        )

    @override
    async def check(self, until: float = math.inf) -> None:
        """Check the CA's directory and the account. With `unregister: true`, deactivate the account."""
        try:
            await self._client.within(until).directory(fresh=True)
        except AcmeManagerError as error:
            raise DirectoryUnavailable(str(error), error.retry_after or 5.0) from error
        if self.config.unregister:
            await self.accounts.unregister()
        else:
            await self._with_account(lambda steps: self.accounts.verify(steps.account))

    @override
    async def read_account(self) -> None:
        await self.accounts.read()

    async def _with_account(
        self, take: Callable[[OrderSteps], Awaitable[T]], until: float = math.inf, *, placed: bool = False
    ) -> T:
        """Run an order step, and retry once if the CA has lost the account or another process has rotated its key.

        Raises OrderLost if `order_exists` is set and the order was lost together with the account.
        """
        if self.config.unregister:
            raise IssuanceFailed(
                f"issuer '{self.config.name}' is disabled: its account is deactivated; use another issuer, or remove "
                "'unregister: true' from this issuer in config.yml"
            )
        account = await self.accounts.get()
        client = self._client.within(until)
        steps = OrderSteps(config=self.config, client=client, account=account, in_use=self._in_use, clock=self._clock)
        try:
            return await take(steps)
        except (IssuanceFailed, CaBroken) as error:
            step_error = error
        new_account = await self.accounts.recover(account, step_error)
        if new_account is None:
            raise step_error
        if placed and (new_account.url != account.url or new_account.key == account.key):
            raise OrderLost(str(step_error), getattr(step_error, "problem", None))
        return await take(replace(steps, account=new_account))


@asynccontextmanager
async def open_issuer(
    config: IssuerConfig,
    common: Common,
    environ: Mapping[str, str],
    registry: CollectorRegistry,
    clock: Clock,
    accounts: AccountPlace,
    *,
    wire: httpx.AsyncBaseTransport | None = None,
) -> AsyncIterator[AcmeIssuer]:
    """Open an ACME issuer for the duration of the block. Neither the CA nor storage has to be available.

    `http_transport` replaces the network in tests. Raises ConfigInvalid for a URL that is not allowed, and for
    unreadable CA certificates.
    """
    metrics = IssuanceMetrics.on(registry)
    async with open_transport(config, common, environ, metrics, clock, wire=wire) as transport:
        client = AcmeClient(transport, RetryRules.of(common))
        files = AccountFiles(common.rootpath_account / config.name) if common.rootpath_account else None
        origin = AccountOrigin(config.ca_dir_url, config.kid if config.eab else "")
        account_manager = Accounts(client, config, AccountStore(accounts, files, origin))
        is_trusted = partial(is_root, config=config, environ=environ)
        yield AcmeIssuer(config, client, account_manager, metrics, clock, is_trusted)


def ingredients(name: str, whole: Config) -> object:
    """Return all settings that an open issuer depends on. If the result changes, the issuer must be reopened."""
    common = whole.common
    environ = whole.environ
    return (
        whole.issuers.get(name),
        common.rootpath_account,
        RetryRules.of(common),
        common.http_client_debug,
        [environ.get(variable) for variable in VARIABLES],
    )


async def revoke(client: AcmeClient, leaf: x509.Certificate, reason: int | None, account: Account) -> bool:
    """Revoke a certificate, and return False if it was already revoked. Raises the errors of AcmeClient.

    If `account` has no URL, its key is the certificate's own key, which requires no account.
    """
    payload: dict[str, Any] = {"certificate": b64(leaf.public_bytes(Encoding.DER))}
    if reason is not None:
        payload["reason"] = reason
    error_code = ""
    try:
        await client.post("revoke", await client.url_of("revokeCert"), payload, account)
    except IssuanceFailed as error:
        error_code = error.problem.code if error.problem else ""
        hint = _REVOCATION_HINTS.get(error_code, "")
        if hint and (error_code == "malformed" or not account.url):
            raise IssuanceFailed(f"{error}; {hint}", error.problem) from error
        if error_code != "alreadyRevoked" and not (error_code == _BAD_REASON and reason is not None):
            raise
    if error_code == _BAD_REASON:
        # Some CAs accept no reason codes at all; revoking without a reason is better than not revoking.
        return await revoke(client, leaf, None, account)
    return not error_code
