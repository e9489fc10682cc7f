"""The names of the issuers that have revoked a certificate. A revocation outlasts its issuer's configuration."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from acme_manager.ports.cluster import SharedMap

REVOKED_PREFIX = "revoked/"  # + serial/issuer; the value is the expiry in Unix milliseconds
REVOKED_CLIENT_PREFIX = "revoked-client/"  # the same, for certificates of ACME clients


@contextmanager
def collect_revoking_issuers(shared: SharedMap, names: set[str]) -> Iterator[None]:
    """Add the issuer of each existing or new revocation to `names` while the block runs."""

    def on_map_change(map_key: str, _value: bytes | None) -> None:
        names.add(map_key.split("/", 2)[-1])

    with shared.watch(REVOKED_PREFIX, on_map_change), shared.watch(REVOKED_CLIENT_PREFIX, on_map_change):
        yield
