"""The result of the last test of each set of DNS credentials, which every node shows."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

import msgspec

from acme_manager.config.model import DnsCredentials
from acme_manager.domain.cluster import formats
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.errors import Unavailable
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.tables import SharedMapRecords

DNS_TEST_PREFIX = "dns-test/"
_MAX_ERROR_CHARACTERS = 500


class DnsCredentialsTest(msgspec.Struct, frozen=True, kw_only=True):
    """The result of writing a test record for `domain`."""

    ok: bool
    at: datetime
    domain: str
    error: str


class DnsTestResults:
    """The results in the shared map. Only the leader writes."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._results = SharedMapRecords(deps.ring, DNS_TEST_PREFIX, DnsCredentialsTest)

    def get(self, name: str) -> DnsCredentialsTest | None:
        """Return the last result, or None if the credentials have not been tested since they were saved."""
        return self._results.get(name)

    def record(self, tested: DnsCredentials, domain: str, error: str) -> None:
        """Publish a result, unless the credentials have changed during the test."""
        is_current = self._deps.context.settings.config.dns_credentials.get(tested.name) == tested
        if is_current and self._deps.ring.get_data_format() >= formats.STORED_ISSUERS:
            result = DnsCredentialsTest(
                ok=not error,
                at=self._deps.clock.now(),
                domain=domain,
                error=truncate_text(error, _MAX_ERROR_CHARACTERS),
            )
            with suppress(Unavailable):  # no longer the leader; the caller still gets the result
                self._results.put(tested.name, result)

    def forget(self, name: str) -> None:
        """Remove the result of changed or deleted credentials."""
        if self.get(name) is not None:
            with suppress(Unavailable):
                self._results.remove(name)
