"""Generates the metrics reference.

`python -m scripts.generators.metrics_reference` writes the page. Only a running node registers all of the server's
metrics, so the script scrapes a temporary development server. A metric without series shows no labels in a scrape, so
the server's labels come from tests/data/metrics.txt, which a test compares with a real node.
"""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import httpx
from prometheus_client import generate_latest

from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.common.observability.metrics import METRIC_PREFIX, create_metrics_registry
from acme_manager.common.util.clock import SystemClock
from scripts.support.markdown_pages import ROOT, escape_cell, markdown_table

PAGE = "docs/reference/metrics.md"
_TIMEOUT_SECONDS = 120
_FAMILY = re.compile(rf"(?m)^# HELP ({METRIC_PREFIX}_\w+) (.*)\n# TYPE \1 (\w+)$")
_OTHER_TOPIC = "Server process, API and access"
_TOPICS = {
    "Certificates, renewals and hosts": ("certificate", "managed_", "renewal", "crl_", "host", "next_", "operation_"),
    "CAs, DNS and plugins": ("issuer_", "acme_server_", "dns_", "plugin_"),
    "Storage and backups": ("vault_", "embedded_", "storage_", "backup_", "cleanup_"),
    "Configuration": ("config_",),
    _OTHER_TOPIC: (),
    "Cluster": ("ring_", "node_", "lifecycler_", "state_"),
    "Gossip": ("memberlist_", "kv_"),
}
"""The beginnings of the server's metric names, after the prefix, by the heading of their table."""
_CUSTOM_AGENT_LABELS = {
    f"{METRIC_PREFIX}_certificate_expiry": ("domain", "encryption", "expires", "issuer", "name", "owner", "serial"),
    f"{METRIC_PREFIX}_local_certificate_metadata_mismatch": ("domain", "issuer", "name"),
}
"""The labels of the agent's metrics that come from custom collectors, which declare no labels."""


class MetricFamily(NamedTuple):
    """A metric, as the comments of a scrape describe it."""

    name: str
    description: str
    type: str


def render_metrics_page(server_scrape: str) -> str:
    """Return the text of the page, given the response of a node's `/metrics`."""
    introduction = (ROOT / "scripts/generators/introductions/metrics.md").read_text(encoding="utf-8").rstrip()
    families = _parse_metric_families(server_scrape)
    return "\n\n".join([introduction, *_render_server_section(families), *_render_agent_section(families)]) + "\n"


def _render_server_section(families: Sequence[MetricFamily]) -> Iterator[str]:
    labels = {}
    for line in (ROOT / "tests/data/metrics.txt").read_text(encoding="utf-8").splitlines():
        program, name, _type, *names = line.split()
        if program == "acme-manager-server":
            labels[name] = names
    yield "## Server metrics"
    for topic in _TOPICS:
        yield f"### {topic}"
        yield _render_metric_table([family for family in families if _get_metric_topic(family) == topic], labels)


def _get_metric_topic(family: MetricFamily) -> str:
    name = family.name.removeprefix(f"{METRIC_PREFIX}_")
    return next((topic for topic, beginnings in _TOPICS.items() if name.startswith(beginnings)), _OTHER_TOPIC)


def _render_agent_section(server_families: Sequence[MetricFamily]) -> Iterator[str]:
    registry = create_metrics_registry("client")
    AgentMetrics(registry, SystemClock().now)
    collectors = registry._names_to_collectors  # noqa: SLF001 the library has no public access to declared labels
    labels = {name: getattr(collector, "_labelnames", ()) for name, collector in collectors.items()}
    families = _parse_metric_families(generate_latest(registry).decode())
    own_families = [family for family in families if family not in server_families]
    shared_names = [f"`{family.name}`" for family in families if family in server_families]
    yield "## Agent metrics"
    yield _render_metric_table(own_families, labels | _CUSTOM_AGENT_LABELS)
    yield "The agent also exports these [server metrics](#server-metrics):\n" + ",\n".join(shared_names) + "."


def _parse_metric_families(scrape: str) -> list[MetricFamily]:
    return sorted(MetricFamily(*fields) for fields in _FAMILY.findall(scrape))


def _render_metric_table(families: Sequence[MetricFamily], labels: Mapping[str, Sequence[str]]) -> str:
    rows = [["Metric", "Type", "Labels", "Description"]]
    for family in families:
        names = ", ".join(f"`{label}`" for label in sorted(labels[family.name]))
        rows.append([f"`{family.name}`", family.type, names, escape_cell(family.description.removesuffix("."))])
    return markdown_table(rows)


def _scrape_development_server() -> str:
    program = Path(sys.executable).with_name("acme-manager-server")
    command = [str(program), "--dev", "--dev.first-certificate=", "--server.listen-address=127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        watchdog = threading.Timer(_TIMEOUT_SECONDS, server.terminate)
        watchdog.start()
        try:
            for line in server.stdout or ():
                url = re.search(r"http://\S+/metrics", line)
                if url:
                    return httpx.get(url[0], timeout=_TIMEOUT_SECONDS, trust_env=False).raise_for_status().text
        finally:
            watchdog.cancel()
            server.terminate()
            server.communicate()
    raise SystemExit("the development server did not start: run 'acme-manager-server --dev' to see why")


if __name__ == "__main__":
    (ROOT / PAGE).write_text(render_metrics_page(_scrape_development_server()), encoding="utf-8")
