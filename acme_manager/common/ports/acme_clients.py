"""The interface through which the services query the ACME server, which is a layer above them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

import msgspec

from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate


class AcmeAccountSummary(msgspec.Struct, frozen=True, kw_only=True):
    """An ACME client's account, with its certificates' keys. `client` is the User-Agent at the registration."""

    id: str
    token_id: str
    owner: str
    origin: CredentialOrigin | None
    client: str
    is_active: bool
    certificates: Sequence[str]

    @property
    def is_in_use(self) -> bool:
        """Whether a client needs the account to renew a certificate."""
        return self.is_active and bool(self.certificates)


class OrderingClients(Protocol):
    """What orders and the audit log need to know about the clients that order their own certificates."""

    def get_account_token_id(self, account_id: str) -> str:
        """Return the ID of an account's token, or an empty string if the account has none."""

    def is_client_disconnected(self, order_id: str) -> bool:
        """Return whether the client of an order is no longer connected to any node. Call this only on the leader."""

    def is_patient_client(self, program: str) -> bool:
        """Return whether a client waits for a slow order. `program` is the product in its User-Agent."""


class AcmeClientQueries(OrderingClients, Protocol):
    """Read-only queries about the accounts and orders of ACME clients."""

    async def list_accounts(self, account_ids: Sequence[str]) -> Sequence[AcmeAccountSummary]:
        """Return the accounts with these IDs that have or had a token."""

    def get_account_ids_for_token(self, token_id: str) -> Collection[str]:
        """Return the IDs of the accounts that are bound to a token. The accounts expire with the token."""

    def get_account_creation_time(self, account_id: str) -> int:
        """Return when an account was registered, in Unix milliseconds; 0 if the account is unknown."""

    def get_active_account_origins(self, token_id: str) -> Mapping[str, CredentialOrigin | None]:
        """Return the origin of each account of a token that has not ended, by ID. None stands for unknown."""

    def find_effective_token(self, account_id: str) -> Token | None:
        """Return the token that authorizes an account's orders; None if the account can't order."""

    async def has_client_changed_account(self, certificate: Certificate) -> bool:
        """Return True if a certificate's ACME client has registered again, and has ordered the same names since."""

    def get_renewal_loops(self) -> Mapping[str, str]:
        """Return the address of a client that renews in a loop, by the key of the certificate."""

    def count_accounts_awaiting_approval(self) -> int:
        """Return how many accounts wait for an administrator's approval; 0 if the ACME server is disabled."""


class AcmeClientAdministration(AcmeClientQueries, Protocol):
    """Also changes accounts. Only the leader can do that. These methods raise the errors of storage."""

    async def deactivate_account(self, account_id: str) -> None:
        """End an account permanently."""

    async def set_account_origin(self, account_id: str, origin: CredentialOrigin) -> None:
        """Record another origin for an account."""
