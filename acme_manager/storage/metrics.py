"""The metrics of the Vault adapter, named as in the Go original."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from prometheus_client import CollectorRegistry, Counter

from acme_manager.errors import RecordTooLarge, StaleVersion

_ANSWERS = (StaleVersion, RecordTooLarge)  # Vault works: somebody else was faster, or the record exceeds a limit


class Outcomes(msgspec.Struct, frozen=True):
    """How often one kind of operation succeeded and how often it failed."""

    success: Counter
    failed: Counter

    @contextmanager
    def count(self) -> Iterator[None]:
        """Count the block as a success, or as a failure if it raises. Cancellation and `_ANSWERS` are not counted."""
        try:
            yield
        except _ANSWERS:
            raise
        except Exception:
            self.failed.inc()
            raise
        self.success.inc()


class StorageMetrics:
    """Counters of the Vault adapter. Finding nothing is a success; destroying and purging count as deleting.

    Operations on secrets are counted twice: under two names of the Go original.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, told: str, *labels: str) -> Counter:
            return Counter(f"acme_manager_vault_{name}", told, labels, registry=registry)

        def outcomes(name: str, what: str) -> Outcomes:
            success = counter(f"{name}_success", f"{what} that succeeded.")
            return Outcomes(success, counter(f"{name}_failed", f"{what} that failed."))

        self.secrets = {
            "get": outcomes("get_secret", "Reads of secrets in Vault"),
            "put": outcomes("put_secret", "Writes of secrets to Vault"),
            "delete": outcomes("delete_secret", "Deletions of secrets in Vault"),
        }
        labels = ("secret_type", "operation", "status")  # the first is certificate, token or unknown
        self.by_type = counter("secret_operations", "Operations on secrets in Vault.", *labels)
        self.logins = outcomes("login", "AppRole logins at Vault")
        self.retries = counter("request_retries", "Requests to Vault that were retried after a temporary failure.")
        told = "Records that Vault refused because they exceed one of its limits."
        self.too_large = counter("records_too_large", told)
        told = "Records written that Vault will delete automatically (delete_version_after)."
        self.expiring = counter("expiring_records", told)

    @contextmanager
    def secret(self, operation: str, secret_type: str) -> Iterator[None]:
        """Count the block in the same way as Outcomes.count."""
        by_type = Outcomes(*(self.by_type.labels(secret_type, operation, status) for status in ("success", "failed")))
        with self.secrets[operation].count(), by_type.count():
            yield
