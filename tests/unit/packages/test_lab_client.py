"""The release checks count every failed request, but only once all nodes have received the certificate."""

from __future__ import annotations

import json
import math
import threading
from collections import Counter
from unittest.mock import Mock

import pytest

from scripts.packages.lab import client, processes
from scripts.packages.lab.client import ApiClient, require_no_failed_request
from scripts.packages.system import Failed
from tests.support.program import WAIT_TIMEOUT_SECONDS

HOSTS = ("node1", "node2", "node3")
DOMAIN = "www.example.com"


class FakeCluster:
    """Nodes with one certificate. Each node answers its next `missing_reads` reads with status 404."""

    def __init__(self):
        self.missing_reads = Counter()
        self._labels = ""
        self._requests = set()
        self._changed = threading.Condition()

    def connect(self, host, port, **options):
        connection = Mock()

        def request(method, path, body, headers):
            connection.getresponse.return_value = self._respond(host, method, body)

        connection.request = request
        return connection

    def wait_for_traffic(self):
        """Wait until every node has answered another read and another write."""
        expected = {(host, method) for host in HOSTS for method in ("GET", "PUT")}
        with self._changed:
            self._requests.clear()
            assert self._changed.wait_for(lambda: self._requests == expected, WAIT_TIMEOUT_SECONDS)

    def _respond(self, host, method, body):
        with self._changed:
            status = 200
            if method == "PUT":
                self._labels = json.loads(body)["labels"]
            elif self.missing_reads[host]:
                self.missing_reads[host] -= 1
                status = 404
            self._requests.add((host, method))
            self._changed.notify_all()
            content = json.dumps({"labels": self._labels}).encode()
        return Mock(status=status, read=lambda: content)


@pytest.fixture
def cluster(monkeypatch):
    cluster = FakeCluster()
    monkeypatch.setattr(client, "HTTPSConnection", cluster.connect)
    monkeypatch.setattr(client, "_TRAFFIC_AFTER_DISRUPTION_SECONDS", 0)
    monkeypatch.setattr(client, "_REPLICATION_SECONDS", 0)
    monkeypatch.setattr(processes, "_POLL_INTERVAL_SECONDS", 0)
    return cluster


def send_traffic():
    return require_no_failed_request(ApiClient(HOSTS, "api-key"), DOMAIN, pause_seconds=0.001)


@pytest.mark.parametrize("slow_host", HOSTS)
def test_traffic_starts_once_every_node_has_the_certificate(cluster, slow_host):
    cluster.missing_reads[slow_host] = 5
    with send_traffic():
        assert cluster.missing_reads[slow_host] == 0
        cluster.wait_for_traffic()


def test_node_that_never_gets_the_certificate_fails_the_check(cluster, monkeypatch):
    monkeypatch.setattr(client, "_REPLICATION_TIMEOUT_SECONDS", 0)
    cluster.missing_reads["node2"] = math.inf
    with pytest.raises(Failed, match=r"node2 has the certificate.*status 404"), send_traffic():
        pytest.fail("the disruption must not start")


def test_single_failed_read_during_the_disruption_fails_the_check(cluster):
    def disrupt():
        cluster.missing_reads["node3"] = 1
        cluster.wait_for_traffic()

    with pytest.raises(Failed, match=r"requests have failed:\n.*status 404"), send_traffic():
        disrupt()
