from __future__ import annotations

from datetime import timedelta
from typing import Any

import attrs
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.errors import CertificateNotFound, StorageUnavailable
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationKind, CertificateSelector
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.condition_rules import list_conditions
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.sites import SYNC_COMMAND, ReportedSite, SiteStatus
from acme_manager.server.services.monitoring.catalogue.row import ROWS_PER_BATCH, SORT_KEYS
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.catalogue.harness import DAY, LE, CatalogueSetup, certificate, open_catalogue

HOUR = timedelta(hours=1)
FINE, OTHERS = certificate("fine.example"), certificate("b.example", "bob", issuer="other")
EXPIRED = certificate("gone.example", age=100)
MANY = (
    FINE,
    EXPIRED,
    OTHERS,
    certificate("www.example", labels="team=web,env=prod", encryption="RSA-2048", dns_challenge="own"),
    certificate("db.example", labels="team=data", san="DB2.example", age=65, renewal_days="7"),
)


async def domains(shelf: CatalogueSetup, owner: str | None = None, **query: Any) -> list[str]:
    page = await shelf.catalogue.query_page(
        CertificateAccessFilter(owner), CatalogueQuery(**{"sort": "domain", **query})
    )
    return [entry.certificate.domain.removesuffix(".example") for entry in page.rows]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({}, ["b", "db", "fine", "gone", "www"]),
        ({"q": "db2"}, ["db"]),
        ({"q": "ALICE fine"}, ["fine"]),
        ({"q": "alice other"}, []),
        ({"traits": {"issuer": "other"}}, ["b"]),
        ({"traits": {"owner": "bob"}}, ["b"]),
        ({"traits": {"key_type": "rsa2048"}}, ["www"]),
        ({"traits": {"challenge": "dns: own"}}, ["www"]),
        ({"traits": {"challenge": "http: kvring"}}, ["b"]),
        ({"labels": (("team", None),)}, ["db", "www"]),
        ({"labels": (("team", "web"), ("env", "prod"))}, ["www"]),
        ({"conditions": frozenset({ConditionCode.EXPIRED})}, ["gone"]),
        ({"expiring": 30}, ["db", "gone"]),
        ({"descending": True, "offset": 1, "limit": 2}, ["gone", "fine"]),
        ({"sort": "condition", "limit": 1}, ["gone"]),
        ({"sort": "expires", "descending": True, "q": "alice", "limit": 1}, ["fine"]),
        ({"offset": 9}, []),
    ],
)
async def test_the_table_is_searched_filtered_sorted_and_paged(query: dict[str, Any], expected: list[str]) -> None:
    with open_catalogue(*MANY) as shelf:
        assert await domains(shelf, **query) == expected


async def test_page_reports_totals_and_filter_choices() -> None:
    with open_catalogue(*MANY) as shelf:
        page = await shelf.catalogue.query_page(
            ALL_CERTIFICATES, CatalogueQuery(q="alice", conditions=frozenset({ConditionCode.UNSEEN}), limit=1)
        )
    assert (page.total, len(page.rows)) == (3, 1)
    assert {code: count for code, count in page.counts.items() if count} == {
        ConditionCode.UNSEEN: 3,
        ConditionCode.EXPIRED: 1,
    }
    assert page.facets.issuers == {"le": 4, "other": 1}
    assert page.facets.owners == {"alice": 4, "bob": 1}
    assert page.facets.key_types == {"ec256": 4, "rsa2048": 1}
    assert page.facets.challenges == {"dns: own": 1, "dns: route53": 3, "http: kvring": 1}


@pytest.mark.exhaustive
async def test_every_column_sorts_both_ways_over_more_than_one_batch() -> None:
    made = [certificate(f"h{number * 7919 % 1301}.example", age=number % 59) for number in range(ROWS_PER_BATCH + 50)]
    with open_catalogue(*made) as shelf:
        for column, key in SORT_KEYS.items():
            whole = await shelf.catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery(sort=column, limit=2000))
            rows = {row.key: row for row in shelf.catalogue._rows.list_visible_rows(ALL_CERTIFICATES)}
            expected = sorted(rows.values(), key=key)
            assert [entry.key for entry in whole.rows] == [row.key for row in expected]
            page = await shelf.catalogue.query_page(
                ALL_CERTIFICATES, CatalogueQuery(sort=column, descending=True, offset=300, limit=5)
            )
            expected = sorted(rows.values(), key=key, reverse=True)
            assert [entry.key for entry in page.rows] == [row.key for row in expected[300:305]]


async def test_certificate_detail_has_condition_plan_and_lifetime_position() -> None:
    with open_catalogue(*MANY) as shelf:
        entry = await shelf.catalogue.get_entry(FINE.id)
        with pytest.raises(CertificateNotFound):
            await shelf.catalogue.get_entry(CertificateId("alice", "le", "other.example"))
    assert entry.condition.code is ConditionCode.UNSEEN
    assert entry.plan is not None
    assert entry.timeline is not None
    timeline = entry.timeline
    assert timeline.planned is not None
    assert 0.1 < timeline.get_relative_position(timeline.now) < timeline.get_relative_position(timeline.planned) < 1


async def test_owner_never_sees_certificates_of_other_owners() -> None:
    """Owner names with a common prefix must not be confused."""
    owners = ("al", "alice", "alice2", "alice-b", "bob")
    made = [certificate(f"{owner}{n}.example", owner, age=n, labels=f"of={owner}") for owner in owners for n in (1, 99)]
    with open_catalogue(*made) as shelf:
        for owner in owners:
            shelf.attempt(f"{owner}/le/new.example", "failed", error="no")
            shelf.attempt(f"{owner}/le/{owner}1.example", "running")
            shelf.report(
                owner, f"{owner}-host", InstalledCertificate(issuer="le", domain=f"{owner}1.example", fingerprint="old")
            )
        for owner in owners:
            page = await shelf.catalogue.query_page(CertificateAccessFilter(owner), CatalogueQuery())
            overview, inventory = (
                await shelf.catalogue.build_overview(CertificateAccessFilter(owner)),
                await shelf.catalogue.build_crypto_inventory(CertificateAccessFilter(owner)),
            )
            seen = [*page.rows, *overview.problems, *overview.following]
            assert {entry.certificate.owner for entry in seen} == {owner}
            assert [work.id.owner for work in (*overview.requests, *overview.running)] == [owner] * 2
            assert page.facets.owners == inventory.owners == {owner: 2}
            assert inventory.labels == {"of": {owner: 2}}
            assert (page.total, overview.total, inventory.total) == (2, 2, 2)
            assert (inventory.hosts, inventory.reported) == (1, 1)
            assert [
                entry.key
                for entry in (
                    await shelf.catalogue.query_page(
                        CertificateAccessFilter(owner), CatalogueQuery(traits={"owner": "bob"})
                    )
                ).rows
            ] == ([entry.key for entry in page.rows] if owner == "bob" else [])


async def test_simultaneous_attempts_sort_identically_on_every_node() -> None:
    names = [f"alice/le/{letter}.example" for letter in "hgfedcba"]
    with open_catalogue() as shelf:
        for outcome in ("running", "failed"):
            for name in names:
                shelf.attempt(f"{name}-{outcome}", outcome)
        overview = await shelf.catalogue.build_overview(ALL_CERTIFICATES)
    for outcome, works in (("running", overview.running), ("failed", overview.requests)):
        assert [work.id.key for work in works] == [f"{name}-{outcome}" for name in reversed(names)]


async def test_overview_lists_failures_upcoming_renewals_and_running_orders() -> None:
    late = certificate("late.example", age=75)
    with open_catalogue(FINE, EXPIRED, late, certificate("next.example", age=50)) as shelf:
        shelf.fail(FINE)
        shelf.attempt(late.id.key, "running", steps=[{"step": "ordered", "at": "2026-11-24T12:00:00Z"}])
        shelf.attempt("alice/le/new.example", "failed", error="the CA refuses it")
        shelf.attempt("alice/called", "failed", began=NOW + DAY, error="so it does")
        overview = await shelf.catalogue.build_overview(ALL_CERTIFICATES)
        shelf.clock.at = NOW + 2 * DAY
        later = await shelf.catalogue.build_overview(ALL_CERTIFICATES, max_problems=1, upcoming_count=1, days=20)
    assert [entry.certificate.domain for entry in overview.problems] == ["gone.example", "fine.example"]
    assert [entry.certificate.domain for entry in overview.following] == ["late.example", "next.example"]
    (running,) = overview.running
    assert (running.certificate.id, running.attempt.steps[0][0]) == (late.id, "ordered")
    assert later.running == []
    assert [work.id for work in later.requests] == [CertificateId("alice", name="called")]
    assert (len(later.problems), later.problem_count) == (1, 3)
    assert [work.id for work in overview.requests] == [CertificateId("alice", "le", "new.example")]
    assert sum(overview.counts.values()) == overview.total == 4
    assert sum(day.renewals for day in overview.days) == 3
    assert overview.days[0].renewals == 2
    assert overview.days[0].date == NOW.date()


async def test_a_condition_changes_with_time_and_with_everything_that_it_depends_on() -> None:
    due = certificate("due.example", age=65, renewal_days="15-24")

    async def code() -> ConditionCode:
        return (await shelf.catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery())).rows[0].condition.code

    with open_catalogue(due) as shelf:
        planned = (await shelf.catalogue.get_entry(due.id)).plan
        assert planned is not None
        moments = (
            (planned.due, ConditionCode.DUE),
            (planned.end + HOUR, ConditionCode.LATE),
            (NOW + 25 * DAY, ConditionCode.EXPIRED),
        )
        for at, expected in moments:
            assert await code() is not expected
            shelf.clock.at = at
            assert await code() is expected
        shelf.clock.at = NOW
        fresh = replace(due, updated_at=1)
        shelf.keep(fresh)
        assert await code() is ConditionCode.UNSEEN
        shelf.fail(fresh)
        assert await code() is ConditionCode.FAILING
        shelf.know(fresh)
        shelf.report("alice", "web1", InstalledCertificate(issuer="le", domain="due.example", fingerprint="old"))
        assert await code() is ConditionCode.NOT_INSTALLED
        current = InstalledCertificate(
            issuer="le", domain="due.example", fingerprint=fresh.fingerprint, served=ServedCertificateProbe(ok=True)
        )
        shelf.report("alice", "web1", current)
        assert await code() is ConditionCode.FINE
        shelf.clock.at += timedelta(days=1, seconds=1)
        shelf.reports.mark_offline_hosts()
        assert await code() is ConditionCode.UNSEEN
        shelf.clock.at = NOW
        shelf.report("alice", "web1")
        shelf.attempt(fresh.id.key, "running")
        assert await code() is ConditionCode.RENEWING
        shelf.attempt(fresh.id.key, "issued")
        assert await code() is ConditionCode.UNSEEN
        operation = BulkOperation(
            id="1",
            kind=BulkOperationKind.REVOKE,
            selector=CertificateSelector(all=True),
            started_at=1 << 50,
            total=1,
            since=0,
        )
        shelf.state.directives.table.publish("1", operation)
        assert await code() is ConditionCode.HELD
        shelf.state.directives.table.unpublish("1")
        assert await code() is ConditionCode.UNSEEN
        shelf.settings.apply_config(attrs.evolve(shelf.settings.config, issuers={}))
        assert await code() is ConditionCode.NO_ISSUER
        shelf.settings.apply_config(
            attrs.evolve(shelf.settings.config, issuers={"le": attrs.evolve(LE, dns_challenge="x")})
        )
        assert (await shelf.catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery())).facets.challenges == {"dns: x": 1}


@pytest.mark.parametrize("seen", [True, False])
async def test_a_certificate_that_is_removed_takes_its_failed_attempt_with_it(*, seen: bool) -> None:
    with open_catalogue(FINE) as shelf:
        shelf.attempt(FINE.id.key, "failed", error="an update that the CA refuses")
        if seen:
            failing = (await shelf.catalogue.build_overview(ALL_CERTIFICATES)).problems
            assert [entry.condition.code for entry in failing] == [ConditionCode.REQUEST_FAILED]
        shelf.state.unpublish_certificate(FINE.id.key)
        overview = await shelf.catalogue.build_overview(ALL_CERTIFICATES)
        assert (overview.total, overview.requests) == (0, [])


async def test_record_written_by_another_program_is_displayed() -> None:
    foreign = (
        certificate("nodate.example", expires="soon"),
        certificate("zero.example", expires="0001-01-01 00:00:00 +0000 UTC"),
        certificate("far.example", expires="8999-12-31 23:59:59 +0000 UTC", issued_at=1 << 60),
    )
    with open_catalogue(*foreign) as shelf:
        page = await shelf.catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery(sort="domain"))
        overview = await shelf.catalogue.build_overview(ALL_CERTIFICATES)
        inventory = await shelf.catalogue.build_crypto_inventory(ALL_CERTIFICATES)
    assert {entry.condition.code for entry in page.rows} == {ConditionCode.UNKNOWN}
    assert (overview.problem_count, inventory.lifetimes) == (3, {"unknown": 3})


async def test_certificate_that_cannot_be_evaluated_is_skipped_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(facts: Any, now: Any) -> Any:
        if facts.issuer == "other":
            raise RuntimeError("nobody foresaw this")
        return list_conditions(facts, now)

    with open_catalogue(*MANY) as shelf:
        monkeypatch.setattr("acme_manager.domain.health.assessment.list_conditions", fails)
        with capture_logs() as logs:
            assert "b" not in await domains(shelf)
    assert [(line["key"], line["log_level"]) for line in logs] == [(OTHERS.id.key, "error")]


async def test_inventory_counts_certificates_and_lists_weaknesses() -> None:
    made = (
        *MANY,
        certificate("weak.example", encryption="RSA-1024", profile="classic", issued_by="other"),
        certificate("long.example", issued_at=0, days=800, expires="2028-01-01 00:00:00 +0000 UTC"),
        certificate("kept.example", csr="a request", renewal_count=20),
        certificate("new.example", csr="a request", renewal_count=2),
        certificate("short.example", expires="2026-11-20 12:00:00 +0000 UTC"),
    )
    with open_catalogue(*made) as shelf:
        inventory = await shelf.catalogue.build_crypto_inventory(ALL_CERTIFICATES)
    assert inventory.total == 10
    assert inventory.issuers == {"le": 9, "other": 1}
    assert inventory.issued_by == {"le": 8, "other": 2}
    assert inventory.key_types == {"ec256": 8, "rsa2048": 1, "rsa1024": 1}
    assert inventory.profiles == {"": 9, "classic": 1}
    assert inventory.labels == {"env": {"prod": 1}, "team": {"web": 1, "data": 1}}
    assert inventory.lifetimes == {"up to 7 days": 1, "up to 100 days": 8, "over 398 days": 1}
    assert inventory.keys == {"server": 8, "host": 2}
    weak = {weakness.code: [key.rpartition("/")[2] for key in weakness.keys] for weakness in inventory.weaknesses}
    assert weak == {
        "short_rsa": ["weak.example"],
        "long_life": ["long.example"],
        "old_key": ["kept.example"],
    }


async def test_an_entry_of_another_version_is_left_out() -> None:
    with open_catalogue(FINE) as shelf, capture_logs() as logs:
        for value in (b"{", b"[7]", b'{"a": 1}', b'[{"outcome": "failed", "began": 7}]'):
            shelf.shared.put(f"attempt/{FINE.id.key}", value)
        assert (await shelf.catalogue.get_entry(FINE.id)).condition.code is ConditionCode.UNSEEN
    assert len(logs) == 1, "it is said once"


async def test_queries_wait_until_state_is_loaded() -> None:
    with open_catalogue() as shelf:
        shelf.state.loaded = trio.Event()
        with pytest.raises(StorageUnavailable):
            await shelf.catalogue.build_overview(ALL_CERTIFICATES)


async def test_catalogue_is_built_on_first_use_and_then_updated_in_the_background(autojump_clock: MockClock) -> None:
    with open_catalogue(FINE) as shelf:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shelf.catalogue.run_refresh_loop)
            await trio.sleep(100)
            assert not shelf.catalogue._rows.list_visible_rows(ALL_CERTIFICATES)
            await shelf.catalogue.build_overview(ALL_CERTIFICATES)
            shelf.keep(EXPIRED)
            await trio.sleep(2)
            assert [row.code for row in shelf.catalogue._rows.list_visible_rows(ALL_CERTIFICATES)] == [
                ConditionCode.UNSEEN,
                ConditionCode.EXPIRED,
            ]
            shelf.clock.at = NOW + timedelta(days=80)
            await trio.sleep(100)
            assert [row.code for row in shelf.catalogue._rows.list_visible_rows(ALL_CERTIFICATES)] == [
                ConditionCode.EXPIRED,
                ConditionCode.EXPIRED,
            ]
            nursery.cancel_scope.cancel()


async def test_new_certificate_whose_site_was_removed_is_not_deploying() -> None:
    new = certificate("a.example", age=0)
    installed = InstalledCertificate(issuer="le", domain=new.domain, fingerprint=new.fingerprint)
    site = ReportedSite(names=(new.domain,), status=SiteStatus.REMOVED, certificate="le/a.example")
    with open_catalogue(new) as shelf:
        shelf.report("alice", "web-1", installed)
        assert (await shelf.catalogue.get_entry(new.id)).condition.code is ConditionCode.ARRIVING
        shelf.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(installed,), sites=(site,)))
        condition = (await shelf.catalogue.get_entry(new.id)).condition
        assert (condition.code, condition.steps[0].command) == (ConditionCode.UNSEEN, SYNC_COMMAND)
        shelf.report("alice", "web-2", installed)
        assert (await shelf.catalogue.get_entry(new.id)).condition.code is ConditionCode.ARRIVING
