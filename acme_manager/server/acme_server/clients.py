"""The accounts and orders of ACME clients, which both the services and the ACME server use."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

from typing_extensions import override

from acme_manager.common.errors import Unavailable
from acme_manager.common.ports.acme_clients import AcmeAccountSummary, AcmeClientAdministration
from acme_manager.common.storage import keys
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import Token
from acme_manager.domain.acme_server.client_behaviors import waits_for_minutes
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.relations import HISTORY
from acme_manager.server.acme_server.accounts import AcmeClientAccountStore
from acme_manager.server.acme_server.orders import AcmeOrderTable
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.acme_server.records import AcmeAccount, AcmeAccountStatus, LastKnownCaMetadata
from acme_manager.server.acme_server.renewal_loops import RenewalLoopGuard
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps

CA_METADATA_PREFIX = "acme-ca-metadata/"
ACME_CA_METADATA = Declaration[LastKnownCaMetadata](
    kind=keys.ACME_CA_METADATA,
    title="Last known profiles of CAs",
    entry_type=LastKnownCaMetadata,
    layout=GrowingShards(),
    sharing=ShareValues(CA_METADATA_PREFIX),
    retention=Retention("Until the issuer is removed"),
    references=HISTORY,
    allows_batches=True,
)


class AcmeClientRegistry(AcmeClientAdministration):
    """The ACME server's tables. They need no service, so they are created before the services that query them."""

    def __init__(self, deps: NodeDeps) -> None:
        self._settings = deps.settings
        self.accounts = AcmeClientAccountStore(deps)
        self.orders = AcmeOrderTable(deps.ring, deps.state, deps.clock)
        self.renewal_loops = RenewalLoopGuard(deps)
        self.ca_metadata = deps.collections.open(ACME_CA_METADATA)
        self.authorize_account: Callable[[AcmeAccount], Token] | None = None  # the ACME server sets its own check
        self.detect_changed_account: Callable[[Certificate], Awaitable[bool]] | None = None  # set by the ACME server

    @override
    async def has_client_changed_account(self, certificate: Certificate) -> bool:
        return self.detect_changed_account is not None and await self.detect_changed_account(certificate)

    @override
    def find_effective_token(self, account_id: str) -> Token | None:
        account = self.accounts.get_cached_account(account_id)
        if account is None or self.authorize_account is None or not self._settings.config.acme_server.url:
            return None
        try:
            return self.authorize_account(account)
        except (AcmeProblem, Unavailable):
            return None

    @override
    async def list_accounts(self, account_ids: Sequence[str]) -> Sequence[AcmeAccountSummary]:
        return await self.accounts.summarize_accounts(account_ids)

    @override
    async def deactivate_account(self, account_id: str) -> None:
        await self._update_account(account_id, status=AcmeAccountStatus.DEACTIVATED)

    @override
    async def set_account_origin(self, account_id: str, origin: CredentialOrigin) -> None:
        await self._update_account(account_id, origin=origin)

    async def _update_account(self, account_id: str, **changes: Any) -> None:
        account = await self.accounts.find_by_id(account_id)
        if account is not None:
            await self.accounts.update_account(account, **changes)

    @override
    def get_account_ids_for_token(self, token_id: str) -> Collection[str]:
        return self.accounts.get_accounts_of_token(token_id)

    @override
    def get_account_creation_time(self, account_id: str) -> int:
        return self.accounts.get_creation_time(account_id)

    @override
    def get_active_account_origins(self, token_id: str) -> Mapping[str, CredentialOrigin | None]:
        return {account.id: account.origin for account in self.accounts.list_active_accounts(token_id)}

    @override
    def get_account_token_id(self, account_id: str) -> str:
        return self.accounts.get_account_token_id(account_id)

    @override
    def is_patient_client(self, program: str) -> bool:
        return waits_for_minutes(program)

    @override
    def is_client_disconnected(self, order_id: str) -> bool:
        server_enabled = bool(self._settings.config.acme_server.url)
        return server_enabled and self.orders.has_lost_client(order_id)

    @override
    def get_renewal_loops(self) -> Mapping[str, str]:
        return self.renewal_loops.get_loops()

    @override
    def count_accounts_awaiting_approval(self) -> int:
        return len(self.accounts.pending.list_awaiting_approval()) if self._settings.config.acme_server.url else 0
