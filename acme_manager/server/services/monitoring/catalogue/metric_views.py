"""The two views of a node's metrics: complete for a caller with an API key, and redacted for everybody else."""

from __future__ import annotations

import copy
import functools
import secrets
from collections.abc import Callable, Iterator
from contextlib import suppress

import attrs
import trio
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from typing_extensions import override

from acme_manager.common.errors import StorageDenied, Unavailable
from acme_manager.common.storage import keys
from acme_manager.server.services.monitoring.catalogue.certificate_metrics import CertificateMetrics, Health
from acme_manager.server.services.monitoring.catalogue.metric_labels import (
    LabelFormatter,
    RedactingLabelFormatter,
    list_public_labels,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.master_secret import derive_key, read_or_create_master_secret

_KEY_READ_TIMEOUT_SECONDS = 2.0  # Prometheus waits 10 s by default
_TEMPORARY_KEY_BYTES = 32


@attrs.frozen(eq=False, repr=False)
class MetricsView(Collector):
    """A node's metrics for one kind of caller. `collect` yields the metrics of the node's registry."""

    registry: Collector
    certificates: CertificateMetrics
    redactor: RedactingLabelFormatter | None = None

    async def render(
        self,
        encoder: Callable[[Collector], bytes],
        *,
        openmetrics: bool,
        due_only: bool,
        due_tokens_only: bool,
        health: Health | None,
    ) -> list[bytes]:
        """Return the text of all metrics in chunks. `CertificateMetrics.render_metrics` explains the options."""
        eof_marker = b"# EOF\n" if openmetrics else b""
        certificates = await self.certificates.render_metrics(
            openmetrics=openmetrics, due_only=due_only, due_tokens_only=due_tokens_only, health=health
        )
        return [encoder(self).removesuffix(eof_marker), *certificates, eof_marker]

    @override
    def collect(self) -> Iterator[Metric]:
        for metric in self.registry.collect():
            yield metric if self.redactor is None else _redact_metric(metric, self.redactor)
        yield GaugeMetricFamily(
            "acme_manager_metrics_redacted",
            "1 if this scrape has no API key, and therefore gets opaque IDs instead of private names; otherwise 0",
            value=self.redactor is not None,
        )


def _redact_metric(metric: Metric, redactor: RedactingLabelFormatter) -> Metric:
    public_labels = list_public_labels(metric.name)
    redacted = copy.copy(metric)
    redacted.samples = [
        sample
        if public_labels.issuperset(sample.labels)
        else sample._replace(labels=redactor.redact(sample.labels, public_labels))
        for sample in metric.samples
    ]
    return redacted


class MetricViews:
    """Provides both views. Each view has its own cache, which the view's first scrape fills."""

    def __init__(
        self, deps: NodeDeps, build_certificate_metrics: Callable[[LabelFormatter], CertificateMetrics]
    ) -> None:
        self._deps = deps
        self._build_certificate_metrics = build_certificate_metrics
        self._redacted: MetricsView | None = None
        self._key_lock = trio.Lock()
        self.complete = MetricsView(deps.context.registry, build_certificate_metrics(LabelFormatter()))

    async def get_redacted(self) -> MetricsView:
        """Return the view with opaque IDs, whose key is the same on all nodes.

        A node that has not reached storage since its start uses a temporary key, because monitoring must keep working.
        """
        if self._redacted is None:
            with trio.move_on_after(_KEY_READ_TIMEOUT_SECONDS), suppress(Unavailable, StorageDenied):
                await self._load_redacted()
        return self._redacted or self._temporary

    async def _load_redacted(self) -> None:
        async with self._key_lock:
            if self._redacted is None:
                path = keys.ACME_SERVER_KEY.build_path(self._deps.certificate_prefix)
                master_secret = await read_or_create_master_secret(self._deps.storage, path, self._deps.clock)
                self._redacted = self._build_redacted(derive_key(master_secret, "metrics"))

    @functools.cached_property
    def _temporary(self) -> MetricsView:
        return self._build_redacted(secrets.token_bytes(_TEMPORARY_KEY_BYTES))

    def _build_redacted(self, key: bytes) -> MetricsView:
        redactor = RedactingLabelFormatter(key, self._deps.issuers.find_ca)
        return MetricsView(self._deps.context.registry, self._build_certificate_metrics(redactor), redactor)
