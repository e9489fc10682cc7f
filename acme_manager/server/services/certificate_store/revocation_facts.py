"""Declares the facts that revocations leave. Each entry is an expiry time in Unix milliseconds."""

from __future__ import annotations

from datetime import datetime

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.state.serials import REVOKED_CLIENT_PREFIX, REVOKED_PREFIX

NEVER_EXPIRES = 9_999_999_999_999
"""The entry of a compromised key. Earlier releases take it for an expiry time, and expect 13 digits."""


class RevocationNotStored(StorageUnavailable):
    """A fact may be only in memory. The caller must keep everything that a retry needs to record the fact again."""


def _is_expired(expires_at: int, now: datetime) -> bool:
    return expires_at <= to_unix_milliseconds(now)


# By the result of `hash_public_key`:
COMPROMISED_KEYS = Declaration[int](
    kind=keys.COMPROMISED_KEYS,
    title="Compromised keys",
    entry_type=int,
    layout=GrowingShards(),
    sharing=ShareValues("leaked/"),
    retention=Retention("Forever"),
    references=HISTORY,
    allows_batches=True,
    merge=max,
)
RETIRED_KEYS = Declaration[int](
    kind=keys.RETIRED_KEYS,
    title="Keys of revoked certificates",
    entry_type=int,
    layout=GrowingShards(),
    sharing=ShareValues("retired/"),
    retention=Retention("Until 90 days after the certificate expires", _is_expired),
    references=HISTORY,
    allows_batches=True,
    merge=max,
)
# By serial number and issuer, separated by a slash:
REVOKED_SERIALS = Declaration[int](
    kind=keys.REVOKED_SERIALS,
    title="Revoked serial numbers",
    entry_type=int,
    layout=GrowingShards(),
    sharing=ShareValues(REVOKED_PREFIX),
    retention=Retention("Until the certificate expires", _is_expired),
    references=HISTORY,
    allows_batches=True,
    merge=max,
)
REVOKED_CLIENT_SERIALS = Declaration[int](
    kind=keys.REVOKED_CLIENT_SERIALS,
    title="Revoked serial numbers of ACME clients",
    entry_type=int,
    layout=GrowingShards(),
    sharing=ShareValues(REVOKED_CLIENT_PREFIX),
    retention=Retention("Until the certificate expires", _is_expired),
    references=HISTORY,
    allows_batches=True,
    merge=max,
)
