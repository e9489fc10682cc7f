"""The interface through which the services query the ACME server, which is a layer above them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

from acme_manager.domain.origin import CredentialOrigin


class AcmeClientQueries(Protocol):
    """Read-only queries about the accounts and orders of ACME clients."""

    def get_account_ids_for_token(self, token_id: str) -> Collection[str]:
        """Return the IDs of the accounts that are bound to a token. The accounts expire with the token."""

    def get_active_account_origins(self, token_id: str) -> Mapping[str, CredentialOrigin | None]:
        """Return the origin of each account of a token that has not ended, by ID. None stands for unknown."""

    def get_account_owner(self, account_id: str) -> str:
        """Return the owner of an account, or an empty string if the account has none."""

    def is_client_disconnected(self, order_id: str) -> bool:
        """Return whether the client of an order is no longer connected to any node. Call this only on the leader."""

    def count_accounts_awaiting_approval(self) -> int:
        """Return how many accounts wait for an administrator's approval; 0 if the ACME server is disabled."""
