from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families
from trio.testing import MockClock

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate, certificate_from_json
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.times import format_go_time
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.activity.counters import CertificateEventCounter
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.monitoring.catalogue.certificate_metrics import CertificateMetrics
from acme_manager.server.services.monitoring.catalogue.metric_labels import LabelFormatter
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import NOW, MovableClock, make_host_registry, settings_with

Samples = dict[str, list[tuple[dict[str, str], float]]]

ID = {"issuer": "le", "owner": "alice", "domain": "example.com", "name": ""}


def certificate(**changes: Any) -> Certificate:
    """Return a certificate with a 90-day lifetime, two thirds of which have passed in ten days."""
    facts = {
        "domain": "example.com",
        "issuer": "le",
        "owner": "alice",
        "serial": "0a",
        "encryption": "ECDSA-256",
        "expires": format_go_time(NOW + timedelta(days=40)),
        "renewal_date": format_go_time(NOW + timedelta(days=10)),
    }
    return certificate_from_json({**facts, **changes})


@attrs.frozen
class Shelf:
    cluster: SingleNode
    state: ClusterState
    counters: CertificateEventCounter
    certificate_metrics: CertificateMetrics
    reports: HostReportRegistry
    clock: MovableClock

    def keep(self, *certificates: Certificate) -> None:
        for certificate in certificates:
            self.state.certificates.put(certificate.id.key, certificate)

    async def read(self, *, due: bool = False) -> Samples:
        text = b"".join(await self.certificate_metrics.render_metrics(openmetrics=False, due_only=due)).decode()
        samples: Samples = {}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                samples.setdefault(sample.name.removeprefix("acme_manager_"), []).append((sample.labels, sample.value))
        return samples


@pytest.fixture
def shelf() -> Iterator[Shelf]:
    cluster, clock = SingleNode(), MovableClock()
    state = ClusterState(cluster)
    counters = CertificateEventCounter(cluster, state, IssuanceStepPublisher(), clock, CollectorRegistry())
    plans = RenewalPlanner(state, settings_with(CommonConfig()), clock)
    reports = make_host_registry(cluster, clock)
    with state.subscribed(), reports.subscribed(), counters.subscribed():
        yield Shelf(
            cluster,
            state,
            counters,
            CertificateMetrics(cluster, state, counters, plans, reports, clock, LabelFormatter()),
            reports,
            clock,
        )


async def test_a_certificate_has_all_its_series_from_the_start(shelf: Shelf) -> None:
    shelf.keep(certificate(renewal_count=3, labels="env=prod"))
    samples = await shelf.read()
    assert samples["certificate_total"] == samples["managed_certificates"] == [(ID, 1)]
    assert (
        samples["certificate_created"] == samples["certificate_revoke"] == samples["certificate_renewed"] == [(ID, 0)]
    )
    assert samples["certificate_renewals"] == [(ID, 3)]
    facts = {"expires": "2027-01-03 12:00:00 +0000 UTC", "encryption": "ECDSA-256", "serial": "0a", "env": "prod"}
    assert samples["certificate_expiry"] == [({**ID, **facts}, 40)]


async def test_a_sum_over_all_nodes_counts_each_certificate_once(shelf: Shelf) -> None:
    shelf.keep(certificate())
    for leader, counted in (("other", 0), (None, 0), (shelf.cluster.name, 1), (None, 1)):
        shelf.cluster.get_leader_name = lambda leader=leader: leader  # type: ignore[method-assign, misc]
        samples = await shelf.read()
        assert (samples["certificate_total"], samples["managed_certificates"]) == ([(ID, counted)], [(ID, 1)])


async def test_days_are_fractions_and_go_below_zero(shelf: Shelf) -> None:
    shelf.keep(
        certificate(name="short", expires=format_go_time(NOW + timedelta(hours=160))),
        certificate(name="dead", expires=format_go_time(NOW - timedelta(hours=12))),
        certificate(name="foreign", expires="soon"),
        certificate(name="zero", expires="0001-01-01 00:00:00 +0000 UTC"),
    )
    days = {labels["name"]: value for labels, value in (await shelf.read())["certificate_expiry"]}
    assert days.pop("zero") < -700_000
    assert days == {"short": 6.66667, "dead": -0.5}


@pytest.mark.parametrize(
    ("renewal_in", "expires_in", "share"), [(1, 31, 0), (-10, 20, 0.33333), (-30, 10, 0.75), (-40, -1, 1)]
)
async def test_metric_shows_the_used_share_of_the_retry_window(
    shelf: Shelf, renewal_in: int, expires_in: int, share: float
) -> None:
    at = {"renewal_date": renewal_in, "expires": expires_in}
    shelf.keep(certificate(**{name: format_go_time(NOW + timedelta(days=days)) for name, days in at.items()}))
    assert (await shelf.read())["certificate_renewal_overdue_ratio"] == [(ID, share)]


async def test_failed_renewal_exports_its_cause_and_stays_due(shelf: Shelf) -> None:
    past = format_go_time(NOW - timedelta(days=20))
    shelf.keep(certificate(renewal_date=past, fingerprint="f"), certificate(name="old", fingerprint="g"))
    later = NOW + timedelta(days=1)
    state = RenewalState(leaf="f", failures=3, cause="dns", retry_at=later)
    for key in ("alice/le/example.com", "alice/old"):  # the renewal state of `old` refers to its previous certificate
        shelf.state.renewals.put(key, state)
    samples = await shelf.read()
    assert samples["certificate_renewal_failures"] == [({**ID, "cause": "dns"}, 3)]
    assert ({**ID, "operation": "renew", "status": "error"}, 3) in samples["certificate_operations_total"]
    assert (ID, 0.33333) in samples["certificate_renewal_overdue_ratio"]
    shelf.state.renewals.remove("alice/le/example.com")
    assert "certificate_renewal_failures" not in await shelf.read()


async def test_a_ca_that_wants_a_renewal_earlier_makes_it_due_earlier(shelf: Shelf) -> None:
    shelf.keep(certificate())
    await shelf.read()
    window = AriRenewalWindow(start=NOW - timedelta(days=10), end=NOW - timedelta(days=9))
    shelf.state.renewals.put("alice/le/example.com", RenewalState(ari=window))
    ((_, share),) = (await shelf.read())["certificate_renewal_overdue_ratio"]
    assert 9 / 49 <= share <= 10 / 50


async def test_node_exports_its_time_and_whether_metrics_are_complete(shelf: Shelf) -> None:
    samples = await shelf.read()
    assert (samples["node_time_seconds"], samples["state_loaded"]) == ([({}, NOW.timestamp())], [({}, 0)])
    shelf.state.loaded.set()
    assert (await shelf.read())["state_loaded"] == [({}, 1)]


async def test_event_counters_outlive_the_certificate(
    shelf: Shelf, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    shelf.keep(certificate())
    nursery.start_soon(shelf.counters.flush_forever)
    for event in ("created", "renewed", "renewed", "revoked"):
        shelf.counters.count_event(event, certificate().id)
    await trio.sleep(5)
    shelf.state.certificates.remove(certificate().id.key)
    samples = await shelf.read()
    assert "certificate_total" not in samples
    assert samples["certificate_created"] == samples["certificate_revoke"] == [(ID, 1)]
    assert samples["certificate_renewed"] == [(ID, 2)]
    assert samples["certificate_operations_total"] == [
        ({**ID, "operation": "create", "status": "success"}, 3),
        ({**ID, "operation": "revoke", "status": "success"}, 1),
    ]
    before = await shelf.read(due=True)
    shelf.clock.at += timedelta(hours=2)
    await shelf.counters.aggregate_deleted_certificates()
    for name in ("certificate_created", "certificate_renewed", "certificate_revoke", "certificate_operations_total"):
        assert (await shelf.read(due=True))[name] == before[name]
        assert name not in await shelf.read()


async def test_a_change_of_the_record_shows_at_the_next_scrape(shelf: Shelf) -> None:
    shelf.keep(certificate(name="web"))
    await shelf.read()
    shelf.keep(certificate(name="web", issuer="other", serial="0b", expires=format_go_time(NOW + timedelta(days=90))))
    ((labels, value),) = (await shelf.read())["certificate_expiry"]
    assert (labels["issuer"], labels["serial"], value) == ("other", "0b", 90)


async def test_records_that_contradict_their_keys_do_not_break_the_scrape(shelf: Shelf) -> None:
    shelf.state.certificates.put("alice/le/example.com", certificate())
    shelf.state.certificates.put("alice/le/other.example", certificate(serial="0b"))
    shelf.keep(certificate(domain='a"} 1\nx 1', labels="a=\ud800"))
    shelf.keep(certificate(owner="o" * 300 + "1"), certificate(owner="o" * 300 + "2"))
    samples = await shelf.read()
    for name in ("certificate_total", "certificate_created"):
        assert {(labels["owner"][:5], labels["domain"]) for labels, _ in samples[name]} == {
            ("alice", 'a"} 1\nx 1'),
            ("alice", "example.com"),
            ("ooooo", "example.com"),
        }
        assert len(samples[name]) == 3


async def test_token_metrics_show_scopes_and_expiry_but_no_secret(shelf: Shelf) -> None:
    until = format_go_time(NOW + timedelta(days=2))
    for id, expires in (("t1", until), ("t2", "Never"), ("t3", "unreadable")):
        shelf.state.tokens.put(
            id, Token(id=id, token_hash="h" * 64, username="bob", scope=(Scope.READ, Scope.CREATE), expires=expires)
        )
    facts = {"username": "bob", "scope": "read,create"}
    assert (await shelf.read())["token_expiry"] == [
        ({"id": "t1", "expires": until, **facts}, 2),
        ({"id": "t2", "expires": "Never", **facts}, float("inf")),
    ]
    assert b"hhh" not in b"".join(await shelf.certificate_metrics.render_metrics(openmetrics=True))
    due = b"".join(await shelf.certificate_metrics.render_metrics(openmetrics=False, due_tokens_only=True))
    assert (b'id="t1"' in due, b'id="t2"' in due) == (True, False)
    shelf.state.tokens.remove("t1")
    assert [labels["id"] for labels, _ in (await shelf.read())["token_expiry"]] == ["t2"]


async def test_samples_of_many_tokens_are_complete_and_current(shelf: Shelf) -> None:
    def put_token(token_id: str, days: int) -> None:
        expires = format_go_time(NOW + timedelta(days=days))
        shelf.state.tokens.put(token_id, Token(id=token_id, token_hash="", username="bob", scope=(), expires=expires))

    async def read_days(*, due_only: bool = False) -> dict[bytes, float]:
        parts = await shelf.certificate_metrics.render_metrics(openmetrics=False, due_tokens_only=due_only)
        samples = re.findall(rb'token_expiry{id="(\w+)".* (\S+)\n', b"".join(parts))
        assert len(samples) == len(dict(samples))
        return {token_id: float(days) for token_id, days in samples}

    for number in range(1100):
        put_token(f"t{number}", 2)
    assert list((await read_days()).values()) == [2] * 1100
    shelf.clock.at += timedelta(minutes=5)
    assert set((await read_days()).values()) == {1.99653}
    assert set((await read_days(due_only=True)).values()) == {1.99653}
    put_token("t5", 3)
    put_token("new", 4)
    shelf.state.tokens.remove("t700")
    days = await read_days()
    assert (days[b"t5"], days[b"new"], b"t700" in days, len(days)) == (2.99653, 3.99653, False, 1100)
    shelf.clock.at += timedelta(minutes=10)
    assert set((await read_days()).values()) == {1.98958, 2.98958, 3.98958}


@pytest.mark.exhaustive
async def test_scrape_yields_to_other_tasks_and_tolerates_concurrent_changes(
    shelf: Shelf, nursery: trio.Nursery
) -> None:
    shelf.keep(*(certificate(name=f"c{number}") for number in range(500)))
    turns = 0

    async def meddle() -> None:
        nonlocal turns
        for number in range(500):
            shelf.state.certificates.remove(f"alice/c{number}")
            turns += 1
            await trio.lowlevel.checkpoint()

    nursery.start_soon(meddle)
    samples = await shelf.read()
    assert len(samples["certificate_total"]) == len(samples["certificate_created"]) > 400
    assert turns > 20


async def test_short_form_has_totals_and_all_series_needed_for_alerts(shelf: Shelf) -> None:
    past, soon = format_go_time(NOW - timedelta(days=20)), format_go_time(NOW + timedelta(days=2))
    shelf.keep(
        *(certificate(domain=f"{number}.example", renewal_count=2) for number in range(20)),
        certificate(name="late", renewal_date=past),
        certificate(name="dead", renewal_date=past, expires=format_go_time(NOW - timedelta(days=1))),
        certificate(name="failing", fingerprint="f"),
        certificate(name="idle", renewal_date=past, expires=soon, acme_account="1", acme_client="Caddy"),
        certificate(owner="bob", renewal_count=1),
    )
    shelf.state.renewals.put("alice/failing", RenewalState(leaf="f", failures=3, cause="dns"))
    short, long = await shelf.read(due=True), await shelf.read()
    alice, bob = {"issuer": "le", "owner": "alice"}, {"issuer": "le", "owner": "bob"}
    assert short["certificate_total"] == short["managed_certificates"] == [(alice, 24), (bob, 1)]
    assert short["certificate_renewals"] == [(alice, 40), (bob, 1)]
    assert short["certificate_created"] == [(alice, 0), (bob, 0)]
    for name in ("renewal_overdue_ratio", "renewal_failures", "client_late"):
        can_fire = [sample for sample in long[f"certificate_{name}"] if sample[1]]
        assert can_fire == [sample for sample in short[f"certificate_{name}"] if sample[1]]
        assert can_fire
    assert [labels["name"] for labels, _ in short["certificate_expiry"]] == ["dead", "failing", "idle", "late"]
    assert await shelf.read() == long
