"""The accounts and orders of ACME clients, which both the services and the ACME server use."""

from __future__ import annotations

from collections.abc import Collection

from typing_extensions import override

from acme_manager.acme_server.accounts import AcmeAccounts
from acme_manager.acme_server.orders import AcmeOrders
from acme_manager.ports.acme_clients import AcmeClients
from acme_manager.services.runtime.dependencies import Base


class AcmeClientRegistry(AcmeClients):
    """The account and order tables. They need no service, so they are created before the services that query them."""

    def __init__(self, base: Base) -> None:
        self._settings = base.context.settings
        self.accounts = AcmeAccounts(base.storage, base.ring, base.state, base.clock, base.prefix)
        self.orders = AcmeOrders(base.ring, base.state, base.clock)

    @override
    def accounts_of_token(self, token_id: str) -> Collection[str]:
        return self.accounts.with_token(token_id)

    @override
    def owner_of_account(self, account_id: str) -> str:
        return self.accounts.owner_of(account_id)

    @override
    def is_client_lost(self, order_id: str) -> bool:
        server_enabled = bool(self._settings.config.acme_server.url)
        return server_enabled and self.orders.is_lost(order_id)
