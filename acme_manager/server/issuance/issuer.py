"""Implements the Issuer port for an ACME CA, with one account and a limited number of concurrent orders."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from copy import copy
from functools import lru_cache
from typing import TypeVar

import attrs
import httpx
import structlog
from cryptography import x509
from msgspec.structs import replace
from prometheus_client import CollectorRegistry
from typing_extensions import override

from acme_manager.common.config.model import CommonConfig, Config, IssuerConfig
from acme_manager.common.errors import AcmeDirectoryUnavailable, AcmeManagerError, IssuanceFailed, OrderLost
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.issuance import IssuedChain, IssuerMetadata, OrderRequest, RenewalInfo
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.alerts.runbook import load_runbook_entries
from acme_manager.domain.certificates.chain import describe_chain_gap
from acme_manager.domain.certificates.client_validation import find_longest_path
from acme_manager.domain.certificates.keys import read_private_key
from acme_manager.domain.orders.order import CaOrder
from acme_manager.server.issuance.account_store import (
    AccountOrigin,
    AccountStorageLocation,
    CaAccountStore,
    LocalAccountFiles,
)
from acme_manager.server.issuance.accounts import CaAccountManager
from acme_manager.server.issuance.base import ConcurrencyLimitedIssuer
from acme_manager.server.issuance.client import AcmeClient, CaRetryPolicy
from acme_manager.server.issuance.documents import (
    parse_caa_identities,
    parse_directory_profiles,
    parse_renewal_info,
)
from acme_manager.server.issuance.jws import AccountKey, CaAccount
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.payloads import build_revocation
from acme_manager.server.issuance.responses import CaInternalError
from acme_manager.server.issuance.steps import AcmeOrderSteps
from acme_manager.server.issuance.transport import CA_CONNECTION_ENV_VARS, open_ca_transport

T = TypeVar("T")
_log = structlog.get_logger(__name__)
_BAD_REVOCATION_REASON = "badRevocationReason"
_UNKNOWN_CERTIFICATE_AT_VAULT = "no global cert entry found"  # Vault and OpenBao send this refusal with status 500


class AcmeIssuer(ConcurrencyLimitedIssuer):
    """Issues and revokes certificates at an ACME CA; see `ports.Issuer`. Sends no request before its first use."""

    def __init__(
        self,
        config: IssuerConfig,
        client: AcmeClient,
        accounts: CaAccountManager,
        metrics: IssuanceMetrics,
        clock: Clock,
        is_trusted_root: Callable[[x509.Name], bool],
    ) -> None:
        super().__init__(config, metrics, lambda: client.transport.queued_requests)
        self._client = client
        self.accounts = accounts
        self._clock = clock
        self._is_trusted_root = lru_cache(is_trusted_root)

    @override
    async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
        return await self._run_step_with_account(lambda steps: steps.place_order(request), deadline)

    @override
    async def find_order(self, url: str, request: OrderRequest, deadline: float) -> CaOrder | None:
        return await self._run_step_with_account(lambda steps: steps.find_resumable_order(url, request), deadline)

    @override
    async def get_pending_challenges(
        self, order: CaOrder, request: OrderRequest, challenge_type: str, deadline: float
    ) -> Sequence[Challenge]:
        return await self._run_step_with_account(
            lambda steps: steps.fetch_pending_challenges(order, request, challenge_type), deadline, order_exists=True
        )

    @override
    async def answer_challenges(self, order: CaOrder, challenges: Sequence[Challenge], deadline: float) -> CaOrder:
        await self._run_step_with_account(
            lambda steps: steps.answer_challenges(order, challenges), deadline, order_exists=True
        )
        return order if order.answered else replace(order, answered=True, poll_count=0)

    @override
    async def poll_order(self, order: CaOrder, deadline: float) -> CaOrder:
        return await self._run_step_with_account(lambda steps: steps.poll_order(order), deadline, order_exists=True)

    @override
    async def finalize_order(self, order: CaOrder, request: OrderRequest, deadline: float) -> CaOrder:
        return await self._run_step_with_account(
            lambda steps: steps.finalize_order(order, request), deadline, order_exists=True
        )

    @override
    async def download_certificate(self, order: CaOrder, request: OrderRequest, deadline: float) -> IssuedChain:
        issued = await self._run_step_with_account(
            lambda steps: steps.download_certificate(order, request), deadline, order_exists=True
        )
        chain = x509.load_pem_x509_certificates(issued.chain.encode())
        path = find_longest_path(chain, self._clock.now())
        if any(self._is_trusted_root(certificate.issuer) for certificate in path):
            issued = attrs.evolve(issued, reaches_trusted_root=True)
            if len(chain) == 1:
                return issued
        missing = describe_chain_gap(chain)
        if missing:
            self._metrics.incomplete.labels(self.config.name).inc()
            _log.error(
                "the CA sent an incomplete certificate or chain, which most clients will reject",
                issuer=self.config.name,
                missing=missing,
                remedy=load_runbook_entries()["chain"].advice,
            )
        return issued

    @override
    async def abandon_challenges(self, challenges: Sequence[Challenge]) -> None:
        urls = [challenge.authorization for challenge in challenges]
        await self._run_step_with_account(
            lambda steps: map_concurrently(steps.deactivate_authorization, urls), order_exists=True
        )

    async def revoke_certificate(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", deadline: float = math.inf
    ) -> bool:
        """Revoke a leaf certificate (PEM), unless it has expired.

        If only the local clock says that the certificate has expired, the CA may disagree, so revocation is tried.
        """
        leaf = self._parse_leaf_certificate(certificate)
        client = self._client.with_deadline(deadline)
        if leaf.not_valid_after_utc <= self._clock.certainly_passed_time():
            return False
        try:
            if private_key:
                return await revoke_certificate(
                    client, leaf, reason, self._signer_from_certificate_key(leaf, private_key)
                )
            return await self._revoke_with_any_account(client, leaf, reason)
        except IssuanceFailed:
            if leaf.not_valid_after_utc > self._clock.now():
                raise
            return False

    async def _revoke_with_any_account(self, client: AcmeClient, leaf: x509.Certificate, reason: int | None) -> bool:
        """Revoke with the current account, or else with each previous account at its own CA.

        CAs let only the account that ordered a certificate revoke it.
        """
        try:
            return await self._run_step_with_account(
                lambda steps: revoke_certificate(client, leaf, reason, steps.account)
            )
        except IssuanceFailed as error:
            first_error = error
        for directory, previous_account in await self.accounts.list_previous_accounts():
            previous_client = AcmeClient(copy(client.transport), client.retry_policy)
            previous_client.transport.directory_url = httpx.URL(directory)
            try:
                return await revoke_certificate(previous_client, leaf, reason, previous_account)
            except AcmeManagerError as error:  # the previous CA may have shut down
                _log.info(
                    "can't revoke the certificate with one of this issuer's earlier ACME accounts; any remaining "
                    "accounts are tried next",
                    account=previous_account.url,
                    error=str(error),
                )
        raise first_error

    def _signer_from_certificate_key(self, leaf: x509.Certificate, private_key: str) -> CaAccount:
        """Return a signer that uses the certificate's own key (PEM), for which the CA requires no account."""
        try:
            key = read_private_key(private_key)
            if key.public_key() != leaf.public_key():
                raise ValueError("the private key does not belong to the certificate")
            return CaAccount(AccountKey.from_private_key(key))
        except ValueError as error:
            raise IssuanceFailed(f"issuer '{self.config.name}': the certificate was not revoked: {error}") from error

    async def fetch_renewal_info(self, certificate_id: str, deadline: float = math.inf) -> RenewalInfo | None:
        """Fetch the CA's suggested renewal window (ARI) for a certificate. No account is required."""
        client = self._client.with_deadline(deadline)
        base_url = await client.find_resource_url("renewalInfo")
        if not base_url:
            return None
        response = await client.get_unsigned("renewal info", f"{base_url.rstrip('/')}/{certificate_id}")
        return (
            None
            if response is None
            else self._client.parse_json_response("renewal info", response, parse_renewal_info, response.retry_after)
        )

    async def fetch_metadata(self, deadline: float = math.inf) -> IssuerMetadata:
        """Return the directory's metadata and the account URL, which is empty with `unregister: true`."""
        meta = (await self._client.with_deadline(deadline).get_directory())["meta"]
        return IssuerMetadata(
            caa_identities=parse_caa_identities(meta.caa_identities),
            profiles=parse_directory_profiles(meta.profiles),
            renewal_info=bool(await self._client.find_resource_url("renewalInfo")),
            account="" if self.config.unregister else (await self.accounts.get_account()).url,
            new_ca_since=self.accounts.store.new_ca_since,
            other_ca_periods=self.accounts.store.other_ca_periods,
        )

    @override
    async def check_account(self, deadline: float = math.inf) -> None:
        """Check the CA's directory and the account. With `unregister: true`, deactivate the account."""
        try:
            await self._client.with_deadline(deadline).get_directory(refresh=True)
        except AcmeManagerError as error:
            raise AcmeDirectoryUnavailable(str(error), error.retry_after or 5.0) from error
        if self.config.unregister:
            await self.accounts.deactivate_account()
        else:
            await self._run_step_with_account(lambda steps: self.accounts.verify_account_status(steps.account))

    @override
    async def check_stored_account(self) -> None:
        await self.accounts.check_stored_account()

    async def _run_step_with_account(
        self, step: Callable[[AcmeOrderSteps], Awaitable[T]], deadline: float = math.inf, *, order_exists: bool = False
    ) -> T:
        """Run an order step, and retry once if the CA has lost the account or another process has rotated its key.

        Raises OrderLost if `order_exists` is set and the order was lost together with the account.
        """
        if self.config.unregister:
            raise IssuanceFailed(
                f"issuer '{self.config.name}' is disabled: its account is deactivated; use another issuer, or remove "
                "'unregister: true' from this issuer in config.yml"
            )
        account = await self.accounts.get_account()
        client = self._client.with_deadline(deadline)
        steps = AcmeOrderSteps(
            config=self.config, client=client, account=account, reserved_orders=self._reserved_orders, clock=self._clock
        )
        try:
            return await step(steps)
        except (IssuanceFailed, CaInternalError) as error:
            step_error = error
        new_account = await self.accounts.recover_account(account, step_error)
        if new_account is None:
            raise step_error
        if order_exists and (new_account.url != account.url or new_account.key == account.key):
            raise OrderLost(str(step_error), getattr(step_error, "problem", None))
        return await step(replace(steps, account=new_account))


@asynccontextmanager
async def open_acme_issuer(
    config: IssuerConfig,
    common: CommonConfig,
    environ: Mapping[str, str],
    registry: CollectorRegistry,
    clock: Clock,
    account_location: AccountStorageLocation,
    *,
    http_transport: httpx.AsyncBaseTransport | None = None,
) -> AsyncIterator[AcmeIssuer]:
    """Open an ACME issuer for the duration of the block. Neither the CA nor storage has to be available.

    `http_transport` replaces the network in tests. Raises ConfigInvalid for a URL that is not allowed, and for
    unreadable CA certificates.
    """
    metrics = IssuanceMetrics.for_registry(registry)
    async with open_ca_transport(config, common, environ, metrics, clock, http_transport=http_transport) as transport:
        client = AcmeClient(transport, CaRetryPolicy.from_config(common))
        files = LocalAccountFiles(common.rootpath_account / config.name) if common.rootpath_account else None
        origin = AccountOrigin(config.ca_dir_url, config.kid if config.eab else "")
        account_manager = CaAccountManager(client, config, CaAccountStore(account_location, files, origin, clock))
        yield AcmeIssuer(config, client, account_manager, metrics, clock, transport.is_trusted_root_name)


def collect_issuer_settings(issuer_name: str, config: Config) -> object:
    """Return all settings that an open issuer depends on. If the result changes, the issuer must be reopened."""
    common = config.common
    environ = config.environ
    return (
        config.issuers.get(issuer_name),
        common.rootpath_account,
        CaRetryPolicy.from_config(common),
        common.http_client_debug,
        [environ.get(variable) for variable in CA_CONNECTION_ENV_VARS],
    )


async def revoke_certificate(
    client: AcmeClient, leaf: x509.Certificate, reason: int | None, account: CaAccount
) -> bool:
    """Revoke a certificate, and return False if it was already revoked. Raises the errors of AcmeClient.

    If `account` has no URL, its key is the certificate's own key, which requires no account.
    """
    payload = build_revocation(leaf, reason)
    error_code = ""
    try:
        await client.post_signed("revoke", await client.require_resource_url("revokeCert"), payload, account)
    except CaInternalError as error:
        if _UNKNOWN_CERTIFICATE_AT_VAULT not in str(error):
            raise
        raise IssuanceFailed(str(error)) from error
    except IssuanceFailed as error:
        error_code = error.problem.code if error.problem else ""
        if error_code != "alreadyRevoked" and not (error_code == _BAD_REVOCATION_REASON and reason is not None):
            raise
    if error_code == _BAD_REVOCATION_REASON:
        # Some CAs accept no reason codes at all; revoking without a reason is better than not revoking.
        return await revoke_certificate(client, leaf, None, account)
    return not error_code
