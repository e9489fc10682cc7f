"""The agent's metrics, under the names of the Go original and of its later versions."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from datetime import datetime

import msgspec
from prometheus_client import CollectorRegistry, Counter, Gauge
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from typing_extensions import override

from acme_manager.agent.monitoring.crl_metrics import CrlMetrics
from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.common.plugin_runner import PluginMetrics
from acme_manager.common.portable.labels import split_labels
from acme_manager.common.storage.metrics import StorageMetrics
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.times import SECONDS_PER_DAY, parse_go_time

ROLE_FULL = 1
ROLE_PULL_ONLY = 2
_CERTIFICATE_LABELS = ("issuer", "name", "domain")


class ServedCertificateGauges(msgspec.Struct, frozen=True):
    """A pair of gauges for whether certificates are served. While `unverified` is 1, the `served` series is absent."""

    served: Gauge
    unverified: Gauge
    is_fresh_by_labels: dict[tuple[str, ...], bool] = {}  # whether each series was set since `remove_stale_series`

    def set_verification_result(self, *labels: str, unverified: bool, ok: bool) -> None:
        """Set both gauges for one certificate."""
        self.is_fresh_by_labels[labels] = True
        self.unverified.labels(*labels).set(unverified)
        if unverified:
            self.served.remove(*labels)
        else:
            self.served.labels(*labels).set(ok)

    def remove_stale_series(self) -> None:
        """Remove the series that were not set since the last call: their certificates are no longer configured."""
        for labels, is_fresh in tuple(self.is_fresh_by_labels.items()):
            self.is_fresh_by_labels[labels] = False
            if not is_fresh:
                del self.is_fresh_by_labels[labels]
                self.unverified.remove(*labels)
                self.served.remove(*labels)


class AgentMetrics:
    """All metrics of the agent, in one registry."""

    def __init__(self, registry: CollectorRegistry, now: Callable[[], datetime]) -> None:
        def counter(name: str, help: str, *labels: str) -> Counter:
            return Counter(f"{METRIC_PREFIX}_{name}", help, labels, registry=registry)

        def gauge(name: str, help: str, *labels: str) -> Gauge:
            return Gauge(f"{METRIC_PREFIX}_{name}", help, labels, registry=registry)

        def served_gauges(name: str, served_help: str, unverified_help: str, *labels: str) -> ServedCertificateGauges:
            labels = (*labels, *_CERTIFICATE_LABELS)
            return ServedCertificateGauges(
                gauge(name, served_help, *labels), gauge(f"{name}_unseen", unverified_help, *labels)
            )

        self.created = counter("local_certificate_created_total", "Certificates that the agent requested for this host")
        self.deleted = counter("local_certificate_deleted_total", "Certificates that the agent deleted")
        self.operations = counter(
            "local_certificate_operations_total",
            "Certificates that the agent created or deleted on the server, by issuer",
            "issuer",
            "operation",
        )
        self.commands_ok = counter("local_cmd_run_success_total", "Runs of pre_cmd_run and post_cmd_run that succeeded")
        self.commands_failed = counter(
            "local_cmd_run_failed_total", "Runs of pre_cmd_run and post_cmd_run that failed or timed out"
        )
        self.commands = counter(
            "local_cmd_run_total", "Runs of pre_cmd_run and post_cmd_run, by program and result", "command", "status"
        )
        self.rollbacks = counter(
            "local_certificate_rollbacks_total",
            "Rollbacks to a certificate's previous version after post_cmd_run failed",
        )
        self.installed = counter(
            "local_certificate_installed_total",
            "Number of times the agent installed a new or renewed certificate on this host",
        )
        self.steps = counter(
            "local_steps_total",
            "Actions that the agent performed on certificates (create, fetch, delete and others), by result",
            "action",
            "status",
        )
        self.optional_failures = counter(
            "client_optional_failures_total",
            "Errors and timeouts in the agent's optional tasks (discovery, verification, reporting, monitoring, "
            "automatic sync); certificates are still installed",
            "task",
            "reason",
        )
        self.config_error = gauge(
            "certificate_config_error",
            "1 while the agent can't load its configuration file (the agent's log says why), otherwise 0",
        )
        self.invalid_settings = gauge(
            "client_config_objections",
            "Number of invalid settings in the agent's configuration, which can stop the updates of the affected "
            "certificates; --config-check lists them",
        )
        self.role = gauge(
            "client_role", "Role of the agent: 1 if it requests certificates, 2 if it only installs certificates"
        )
        self.server_unreachable = gauge(
            "client_server_unreachable", "1 while the agent can't fetch the list of certificates from any server"
        )
        self.clock_ahead = gauge(
            "client_clock_ahead_seconds",
            "Seconds by which this host's clock is ahead of the server's clock; negative if it is behind",
        )
        self.http_requests = gauge(
            "http_requests_in_flight", "Requests to the agent's /metrics endpoint that are in progress"
        )
        self.last_run = gauge(
            "client_last_run_timestamp_seconds",
            "Unix time at which the agent last checked all its certificates without an error",
        )
        self.deletions_held_back = gauge(
            "client_deletions_held_back",
            "Certificates that were removed from the configuration, but that the agent has not deleted yet, for "
            "example because of --client.max-deletions; `acme-manager-client status` shows why",
        )
        self.served = served_gauges(
            "local_certificate_served",
            "1 if services were verified to serve the installed certificate with its chain, 0 if not; absent if "
            "verification was not possible",
            "1 if the agent could not verify which certificate is served",
        )
        self.destinations = served_gauges(
            "destination_served",
            "1 if the destination was verified to have the certificate, 0 if not; absent if verification was not "
            "possible",
            "1 if the certificate was delivered to the destination, but the delivery could not be verified",
            "destination",
        )
        self.programs = PluginMetrics(registry)
        self.storage = StorageMetrics(registry)
        self.crls = CrlMetrics(registry)
        self.server_list = _CertificateExpiryCollector(now)
        registry.register(self.server_list)

    def count_certificate_operation(self, issuer: str, operation: str) -> None:
        """Count the creation or deletion of a certificate."""
        counter = self.created if operation == "created" else self.deleted
        counter.inc()
        self.operations.labels(issuer, operation).inc()

    def count_command_run(self, program: str, *, succeeded: bool) -> None:
        """Count a run of `pre_cmd_run` or `post_cmd_run`."""
        counter = self.commands_ok if succeeded else self.commands_failed
        counter.inc()
        self.commands.labels(program, "success" if succeeded else "failed").inc()


class _CertificateExpiryCollector(Collector):
    """Exports the expiry and metadata mismatches of the certificates that the server lists.

    Users can add labels to certificates, so the series have different sets of labels.
    """

    def __init__(self, now: Callable[[], datetime]) -> None:
        self._now = now
        self.certificates: Mapping[str, Certificate] = {}
        self.metadata_mismatches: dict[str, bool] = {}  # by identity, for the certificates that were fetched

    @override
    def collect(self) -> Iterator[Metric]:
        family = GaugeMetricFamily(
            f"{METRIC_PREFIX}_certificate_expiry", "Days until a certificate expires, with its labels"
        )
        help_text = "1 if the content of the certificate does not match the server's metadata"
        mismatch = GaugeMetricFamily(
            f"{METRIC_PREFIX}_local_certificate_metadata_mismatch", help_text, labels=_CERTIFICATE_LABELS
        )
        for identity, certificate in self.certificates.items():
            if identity in self.metadata_mismatches:
                mismatch.add_metric(
                    (certificate.issuer, certificate.name, certificate.domain), self.metadata_mismatches[identity]
                )
            try:
                remaining = parse_go_time(certificate.expires) - self._now()
            except ValueError:
                continue
            labels = {
                **split_labels(certificate.labels),
                "issuer": certificate.issuer,
                "owner": certificate.owner,
                "domain": certificate.domain,
                "name": certificate.name,
                "expires": certificate.expires,
                "encryption": certificate.encryption,
                "serial": certificate.serial,
            }
            family.add_sample(family.name, labels, float(int(remaining.total_seconds() / SECONDS_PER_DAY)))
        yield family
        yield mismatch
