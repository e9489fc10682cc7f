"""Checks a running node's `/metrics` against everything that relies on the metric names."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest
import trio
from prometheus_client import generate_latest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.common.observability.metrics import create_metrics_registry
from acme_manager.common.util.clock import SystemClock
from scripts.generators import metrics_reference
from tests.integration.site import eventually, open_site
from tests.support.node import AS_ADMINISTRATOR

ROOT = Path(__file__).parents[3]

# The Go version's metrics without `acme_manager_local_…`, which are the agent's; and the labels of its queries.
GUIDE_METRICS = {
    "certificate_total": {"issuer"},
    "certificate_created": set(),
    "certificate_revoke": set(),
    "certificate_renewed": set(),
    "certificate_expiry": {"issuer", "domain"},
    "vault_get_secret_success_total": set(),
    "vault_put_secret_success_total": set(),
    "vault_delete_secret_success_total": set(),
    "vault_get_secret_failed_total": set(),
    "vault_put_secret_failed_total": set(),
    "vault_delete_secret_failed_total": set(),
    "config_reload": set(),
    "config_error": set(),
    "issuer_config_error": {"issuer"},
    "build_info": {"version", "revision", "branch", "goversion"},
    "node_role": set(),
    "memberlist_client_cas_attempt_total": set(),
    "memberlist_client_cas_failure_total": set(),
    "memberlist_client_cas_success_total": set(),
    "memberlist_client_cluster_members_count": set(),
    "memberlist_client_cluster_node_health_score": set(),
    "memberlist_client_kv_store_count": set(),
    "memberlist_client_kv_store_value_tombstones": set(),
    "memberlist_client_kv_store_value_tombstones_removed_total": set(),
    "memberlist_client_messages_in_broadcast_queue": set(),
    "memberlist_client_messages_in_broadcast_queue_bytes": set(),
    "memberlist_client_messages_to_broadcast_dropped_total": set(),
    "memberlist_client_pending_key_notifications": set(),
    "memberlist_client_received_broadcasts_bytes_total": set(),
    "memberlist_client_received_broadcasts_dropped_total": set(),
    "memberlist_client_received_broadcasts_invalid_total": set(),
    "memberlist_client_received_broadcasts_total": set(),
    "memberlist_client_state_pulls_bytes_total": set(),
    "memberlist_client_state_pulls_total": set(),
    "memberlist_client_state_pushes_bytes_total": set(),
    "ring_member_heartbeats_total": set(),
    "ring_member_tokens_owned": set(),
    "ring_member_tokens_to_own": set(),
    "ring_members": set(),
    "ring_oldest_member_timestamp": set(),
    "ring_tokens_total": set(),
}

# The metric names in later versions of the Go program.
_ID = {"issuer", "owner", "domain", "name"}
GO_PROGRAM_METRICS = {
    "managed_certificates": _ID,
    "certificate_operations_total": _ID | {"operation", "status"},
    "certificate_renewals": _ID,
    "certificate_expiry": _ID | {"expires", "encryption", "serial", "team"},
    "token_expiry": {"id", "username", "scope", "expires"},
    "kv_keys": {"type"},
    "vault_secret_operations_total": {"secret_type", "operation", "status"},
    "server_build_info": {"version", "revision", "branch", "goversion", "goos", "goarch", "tags"},
    "http_requests_total": {"method", "path", "status_code"},
    "http_request_duration_seconds_count": {"method", "path"},
    "http_requests_in_flight": set(),
    "lifecycler_read_only": {"name"},
    "memberlist_tcp_transport_outgoing_stream_errors_total": set(),
    "memberlist_tcp_transport_packets_dropped_total": set(),
    "memberlist_tcp_transport_received_bytes_total": set(),
    "memberlist_tcp_transport_sent_bytes_total": set(),
}

# Names from the Go version that `promtool check metrics` warns about.
_NO_COUNTER = 'non-counter metrics should not have "_total" suffix'
_NOT_A_COUNT = 'non-histogram and non-summary metrics should not have "_count" suffix'
PROMTOOL_WARNINGS = {
    f"acme_manager_certificate_total {_NO_COUNTER}",
    f"acme_manager_ring_tokens_total {_NO_COUNTER}",
    f"acme_manager_memberlist_client_cluster_members_count {_NOT_A_COUNT}",
    f"acme_manager_memberlist_client_kv_store_count {_NOT_A_COUNT}",
}


@attrs.frozen
class Scrape:
    """A node's metrics: label names by sample name, and the type of each family, even without samples."""

    text: str
    openmetrics: str
    redacted: str
    samples: dict[str, set[str]]
    families: dict[str, str]

    def knows(self, name: str) -> bool:
        return name in self.samples or name in self.families


@pytest.fixture(scope="module")
def scraped(tmp_path_factory: pytest.TempPathFactory) -> Scrape:
    """The metrics of a node that has issued a certificate with labels of every kind."""
    return trio.run(_scrape_node, tmp_path_factory.mktemp("metrics"))


async def _scrape_node(folder: Path) -> Scrape:
    async with open_site(folder) as site, site.node.client() as client:
        request = {"issuer": "pebble", "domain": "www.example.test", "labels": "team=web,issuer=mine,job=mine"}
        (await client.post("/api/v1/certificate", json=request)).raise_for_status()

        async def scrape(accept: str) -> str:
            answer = await client.get("/metrics", headers={"Accept": accept, **AS_ADMINISTRATOR})
            assert answer.headers["Content-Encoding"] == "gzip"
            return answer.raise_for_status().text

        async def counted() -> bool:
            return re.search(r"certificate_created\{.*} 1\n", await scrape("text/plain")) is not None

        await eventually(counted)
        text = await scrape("text/plain")
        openmetrics = await scrape("application/openmetrics-text; version=1.0.0")
        async with site.node.anonymous() as stranger:
            redacted = (await stranger.get("/metrics")).raise_for_status().text
    samples: dict[str, set[str]] = {}
    for family in parse_text(text):
        for sample in family.samples:
            samples.setdefault(sample.name, set()).update(sample.labels)
    return Scrape(text, openmetrics, redacted, samples, dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE)))


@pytest.mark.parametrize("expected", [GUIDE_METRICS, GO_PROGRAM_METRICS], ids=["guide", "go"])
def test_names_that_dashboards_know_are_there_with_their_labels(scraped: Scrape, expected: dict[str, set[str]]) -> None:
    missing = {
        name: labels
        for name, labels in expected.items()
        if f"acme_manager_{name}" not in scraped.samples or labels - scraped.samples[f"acme_manager_{name}"]
    }
    assert missing == {}


def test_user_labels_do_not_override_builtin_labels(scraped: Scrape) -> None:
    (line,) = [line for line in scraped.text.splitlines() if line.startswith("acme_manager_certificate_expiry{")]
    assert 'issuer="pebble"' in line
    assert 'label_issuer="mine"' in line
    assert ' job="' not in line.replace(",", " ")


@pytest.mark.parametrize(
    "series",
    [
        'cleanup_actions_total{action="failed"}',
        'dns_record_changes_total{action="put",outcome="failed",provider="rfc2136"}',
        'issuer_orders_total{issuer="pebble",outcome="failed"}',
        'renewals_total{issuer="pebble"}',
        'ui_logins_total{outcome="refused"}',
        'vault_secret_operations_total{operation="put",secret_type="certificate",status="failed"}',
    ],
)
def test_counters_start_at_zero(scraped: Scrape, series: str) -> None:
    assert f"\nacme_manager_{series} 0.0\n" in scraped.text


def test_promtool_warns_only_about_names_from_the_guide(scraped: Scrape) -> None:
    command = ["promtool", "check", "metrics"]
    output = subprocess.run(
        command, input=scraped.text, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ).stdout
    assert set(filter(None, output.splitlines())) == PROMTOOL_WARNINGS


def test_scrape_without_a_key_hides_only_private_labels(scraped: Scrape) -> None:
    """A new label fails here until its author decides whether everybody may see its values."""
    samples = [sample for family in parse_text(scraped.redacted) for sample in family.samples]
    hidden = {label for sample in samples for label, value in sample.labels.items() if value.startswith("hidden-")}
    assert hidden == {"domain", "owner", "serial"}
    assert {f"acme_manager_{name}" for name in GUIDE_METRICS} & set(scraped.samples) <= {
        sample.name for sample in samples
    }
    assert "www.example.test" not in scraped.redacted


def test_text_and_openmetrics_formats_have_the_same_samples(scraped: Scrape) -> None:
    families = parse_openmetrics(scraped.openmetrics)  # type: ignore[no-untyped-call]
    modern = {sample.name for family in families for sample in family.samples}
    assert modern == set(scraped.samples)


# The variables of the Ansible roles have the same prefix as metrics.
PAGES = sorted(page for page in ROOT.glob("docs/**/*.md") if page.name != "ansible.md")


@pytest.mark.parametrize("file", ["config/alerts.yml", "config/dashboard.json", *PAGES], ids=str)
def test_every_referenced_metric_exists(scraped: Scrape, file: str) -> None:
    referenced = set(re.findall(r"\bacme_manager_[a-z_]+", (ROOT / file).read_text()))
    families = "".join(f"{name}\n" for name in {**scraped.samples, **scraped.families})
    referenced -= _list_agent_metrics()
    # A name that ends in an underscore is the beginning of several.
    unknown = {name for name in referenced if not (scraped.knows(name) or (name.endswith("_") and name in families))}
    assert unknown == set()


def test_metric_types_and_labels_match_the_snapshot(scraped: Scrape) -> None:
    listed = {name: (type, set(labels)) for name, type, *labels in _listed()}
    families = {name: type for name, type in scraped.families.items() if name.startswith("acme_manager_")}
    assert set(listed) ^ set(families) == set(), "tests/data/metrics.txt and the node do not agree on these"
    for name, type in families.items():
        samples = [sample for sample in (name, f"{name}_count") if sample in scraped.samples]
        labels = set().union(*(scraped.samples[sample] for sample in samples)) - {"team", "label_issuer", "label_job"}
        assert listed[name][0] == type, name
        assert not samples or listed[name][1] == labels, name


def test_metrics_reference_is_up_to_date(scraped: Scrape) -> None:
    page = (ROOT / metrics_reference.PAGE).read_text(encoding="utf-8")
    assert page == metrics_reference.render_metrics_page(scraped.text), "run scripts/generate"


def _listed() -> Iterator[list[str]]:
    for line in (ROOT / "tests/data/metrics.txt").read_text().splitlines():
        program, *row = line.split()
        if program == "acme-manager-server":
            yield row


def test_the_dashboards_queries_are_promql(tmp_path: Path) -> None:
    panels = json.loads((ROOT / "config/dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    assert len(queries) > 20
    rules = [
        {"record": f"r{number}", "expr": query.replace("$__rate_interval", "5m").replace("$job", "acme-manager")}
        for number, query in enumerate(queries)
    ]
    file = tmp_path / "rules.yml"
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    subprocess.run(["promtool", "check", "rules", str(file)], check=True, capture_output=True)


def _list_agent_metrics() -> set[str]:
    """Return the names of the metrics that the agent exposes."""
    registry = create_metrics_registry("client")
    AgentMetrics(registry, SystemClock().now)
    return set(re.findall(r"^# TYPE (\S+)", generate_latest(registry).decode(), re.MULTILINE))
