"""The metrics of the Vault adapter, named as in the Go original."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from prometheus_client import CollectorRegistry, Counter

from acme_manager.common.errors import RecordTooLarge, StaleVersion

_UNCOUNTED_ERRORS = (StaleVersion, RecordTooLarge)  # Vault works: a concurrent write won, or a record is too large


class OutcomeCounters(msgspec.Struct, frozen=True):
    """How often one kind of operation succeeded and how often it failed."""

    success: Counter
    failed: Counter

    @contextmanager
    def count_outcome(self) -> Iterator[None]:
        """Count the block as a success, or as a failure if it raises.

        Cancellation and `_UNCOUNTED_ERRORS` are ignored.
        """
        try:
            yield
        except _UNCOUNTED_ERRORS:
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
        def create_counter(name: str, description: str, *labels: str) -> Counter:
            return Counter(f"acme_manager_vault_{name}", description, labels, registry=registry)

        def create_outcome_counters(name: str, subject: str) -> OutcomeCounters:
            success = create_counter(f"{name}_success", f"{subject} that succeeded.")
            return OutcomeCounters(success, create_counter(f"{name}_failed", f"{subject} that failed."))

        self.secrets = {
            "get": create_outcome_counters("get_secret", "Reads of secrets in Vault"),
            "put": create_outcome_counters("put_secret", "Writes of secrets to Vault"),
            "delete": create_outcome_counters("delete_secret", "Deletions of secrets in Vault"),
        }
        labels = ("secret_type", "operation", "status")  # the first is certificate, token or unknown
        self.by_type = create_counter("secret_operations", "Operations on secrets in Vault.", *labels)
        self.logins = create_outcome_counters("login", "AppRole logins at Vault")
        self.retries = create_counter(
            "request_retries", "Requests to Vault that were retried after a temporary failure."
        )
        description = "Records that Vault refused because they exceed one of its limits."
        self.too_large = create_counter("records_too_large", description)
        description = "Records written that Vault will delete automatically (delete_version_after)."
        self.expiring = create_counter("expiring_records", description)

    @contextmanager
    def count_secret_operation(self, operation: str, secret_type: str) -> Iterator[None]:
        """Count the block like `OutcomeCounters.count_outcome`, by operation and by secret type."""
        by_type = OutcomeCounters(
            *(self.by_type.labels(secret_type, operation, status) for status in ("success", "failed"))
        )
        with self.secrets[operation].count_outcome(), by_type.count_outcome():
            yield
