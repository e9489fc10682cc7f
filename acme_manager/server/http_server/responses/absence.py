"""Confirms that an object does not exist before a node answers 404.

Clients take 404 as final, while an object that was just created may not have reached this node yet.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from acme_manager.common.errors import CertificateNotFound, NotFound
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.http_server.requests.request import current_services

T = TypeVar("T")


async def read_confirming_absence(read: Callable[[], Awaitable[T]]) -> T:
    """Run a handler that changes nothing. After NotFound, bring this node up to date, and run the handler again.

    Raises the handler's errors, and StateNotCurrent if this node can't know whether the object exists.
    """
    services = current_services()
    if services.access.freshness.is_fully_loaded_leader():
        return await read()
    try:
        return await read()
    except NotFound as error:
        missing = error
    if isinstance(missing, CertificateNotFound):  # storage can confirm this, so agents are answered during an election
        certificate_id = CertificateId.from_key(missing.key)
        await services.access.freshness.confirm_certificate(
            lambda: services.certificates.actions.existence_matches_storage(certificate_id)
        )
    else:
        await services.access.freshness.confirm_shared_map()
    return await read()
