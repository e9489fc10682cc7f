"""What an order needs if its edit also changes the certificate's ID (`Certificate.edited_key`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.server.services.orders.records import OrderRecord

BuildVersion = Callable[[OrderRecord, StoredCertificate | None], StoredCertificate]
"""Returns the version of a completed order, given the order's record and the version that it replaces."""


class OrderRenames(Protocol):
    """Gives a certificate its new ID together with its new version. See certificates/edit_renames.py."""

    def check(self, caller: Token, current: Certificate, renamed: Certificate) -> None:
        """Raise InvalidRequest or NameOnHold unless an edit can give a certificate the ID of `renamed`."""

    async def check_storage(self, requested: Certificate) -> None:
        """Raise InvalidRequest if the secret under the old ID could not be removed after the order."""

    async def find_stored_version(self, record: OrderRecord) -> StoredCertificate | None:
        """Return the certificate under its new ID, if the order has already stored its version there."""

    async def store_version(self, record: OrderRecord, build_version: BuildVersion) -> StoredCertificate:
        """Write the version of a completed order under the new ID. Safe to repeat. Raises Unavailable, StaleVersion."""

    async def finish(self, record: OrderRecord, stored: StoredCertificate, *, is_recovered: bool) -> None:
        """Remove the old ID, revoke its versions if requested, and delete the order's record. Failures are retried."""


GetOrderRenames = Callable[[], OrderRenames]
"""Renames depend on the services that start orders, and are therefore created after them."""
