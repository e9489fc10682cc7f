"""Certificate discovery on a complete in-memory node."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, RateLimited, StillStarting
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.access.team import Team
from acme_manager.domain.discovery.discovered import (
    WEB_UI_REPORTER,
    DiscoveredCertificateStatus,
    classify_discovered_certificate,
)
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.times import SECONDS_PER_DAY
from acme_manager.server.services.features.discovery import inventory as room
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from tests.fakes.storage import MemoryStorage
from tests.unit.domain.discovery.samples import END, LEAF, make_certificate
from tests.unit.server.services.features.discovery.reports import build_report
from tests.unit.server.services.harness import (
    ALICE,
    Harness,
    MovableClock,
    certificate_params,
    open_harness,
    token_params,
)
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.monitoring.catalogue.harness import certificate

PLACE = "10.0.0.{}:443"
LATER = END + timedelta(days=90)


@asynccontextmanager
async def seeing(
    storage: MemoryStorage | None = None, **options: bool
) -> AsyncIterator[tuple[Harness, DiscoveryInventory, MovableClock]]:
    clock = MovableClock()
    async with open_harness(storage, clock=clock, **options) as harness:
        yield harness, harness.services.features.discovery, clock


async def states(
    seen: DiscoveryInventory, access: CertificateAccessFilter = ALL_CERTIFICATES
) -> dict[str, tuple[str, int]]:
    return {
        discovered.about.names: (discovered.verdict, len(discovered.observations))
        for discovered in await seen.list_visible_certificates(access)
    }


async def test_certificate_from_four_sources_is_merged_with_four_locations() -> None:
    async with seeing() as (_, seen, _):
        # CT logs get this first.
        poisoned = make_certificate("www.example.com", "www.example.com", by="E7", poisoned=True)
        for by, leaf, at in (
            ("agent on web1", LEAF, "web1:443"),
            ("nmap", LEAF, PLACE.format(1)),
            ("certspotter", poisoned, "https://log.example/2026#7"),
            ("files", LEAF, ""),
        ):
            await seen.record_submission("alice", build_report(by, (leaf, at)))
        assert await states(seen) == {"www.example.com": ("unknown", 4)}


async def test_load_balancer_address_serving_the_old_certificate_is_identified() -> None:
    async with seeing() as (harness, seen, clock):
        new = make_certificate("www.example.com", "www.example.com", by="E7", serial=78)
        ours = certificate("www.example.com", serial="4e", issued_at=int(clock.at.timestamp() * 1000))
        begins, ends = (
            int(moment.timestamp() * 1000) for moment in (LEAF.not_valid_before_utc, LEAF.not_valid_after_utc)
        )
        harness.state.publish_certificate(replace(ours, others=f"4d:{begins}:{ends}"))
        clock.at += timedelta(days=2)
        await seen.record_submission(
            "", build_report("nmap", *((LEAF if at == 3 else new, PLACE.format(at)) for at in range(1, 5)))
        )
        old, current = await seen.list_visible_certificates(ALL_CERTIFICATES)
        assert (old.verdict, old.served, old.managed_key) == (
            DiscoveredCertificateStatus.OUTDATED,
            ["10.0.0.3:443"],
            ours.key,
        )
        assert (current.verdict, len(current.observations)) == (DiscoveredCertificateStatus.MANAGED, 3)
        assert current.owner == ours.owner
        await seen.record_submission("", build_report("nmap", (new, PLACE.format(3))))
        assert await states(seen) == {"www.example.com": ("ours", 4)}, "it was mended"


async def test_team_members_see_certificates_for_their_names_or_hosts() -> None:
    async with seeing() as (harness, seen, _):
        await harness.services.access.teams.save_team("shop", Team(names=("*.shop.example",)))
        harness.state.publish_certificate(certificate("pay.example", "bank"))
        for owner, name in (("ops", "a.shop.example"), ("ops", "pay.example"), ("bank", "printer"), ("ops", "switch")):
            await seen.record_submission(owner, build_report("nmap", (make_certificate(name, name), f"{name}:443")))
        everybody = {
            owner: [*await states(seen, CertificateAccessFilter(owner))] for owner in ("shop", "bank", "ops", "eve")
        }
        assert {owner: sorted(names) for owner, names in everybody.items()} == {
            "shop": ["a.shop.example"],
            "bank": ["pay.example", "printer"],
            "ops": ["a.shop.example", "pay.example", "switch"],
            "eve": [],
        }
        assert [*await states(seen, CertificateAccessFilter("bank", ("pay.*",)))] == ["pay.example"]
        await seen.record_submission(
            "eve", build_report("nmap", (make_certificate("x", "b.shop.example", "pay.example"), "b:443"))
        )
        for owner, there in (("ops", ["pay.example"]), ("shop", ["b.shop.example", "pay.example"])):
            (theirs,) = [
                discovered
                for discovered in await seen.list_visible_certificates(CertificateAccessFilter(owner))
                if discovered.names == there
            ]
            with pytest.raises(InvalidRequest, match="names that are not yours"):
                await seen.ignore_certificate(theirs, "nothing to see here", "token t", 2**33)


async def test_a_flood_from_one_sender_leaves_room_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(room, "_MAX_OBSERVATIONS", 3)
    async with seeing() as (_, seen, _):
        many = [(LEAF, PLACE.format(at)) for at in range(4)]
        with pytest.raises(InvalidRequest, match="limit for discovered certificates"):
            await seen.record_submission("eve", build_report("nmap", *many))
        await seen.record_submission("eve", build_report("nmap", *many[:3]))
        with pytest.raises(InvalidRequest, match="limit for discovered certificates"):
            await seen.record_submission("eve", build_report("other", *many[3:]))
        await seen.record_submission("alice", build_report("nmap", *many[:3]))
        await seen.record_submission("eve", build_report("nmap", *many[:1], complete=True))
        await seen.record_submission("eve", build_report("other", *many[3:]))
        monkeypatch.setattr(room, "_MAX_CHANGES_PER_DAY", 7)
        with pytest.raises(RateLimited):
            await seen.record_submission("eve", build_report("other", *many[:1], complete=True))
        await seen.record_submission("alice", build_report("nmap", *many[:1], complete=True))


async def test_discovered_certificates_survive_a_cluster_restart_until_they_age_out() -> None:
    storage = MemoryStorage(MovableClock())
    async with seeing(storage) as (harness, seen, clock):
        await seen.record_submission(
            "alice", build_report("nmap", (LEAF, PLACE.format(1)), (make_certificate("other"), PLACE.format(2)))
        )
        (discovered, *_) = [
            candidate
            for candidate in await seen.list_visible_certificates(ALL_CERTIFICATES)
            if candidate.names == ["other"]
        ]
        await seen.ignore_certificate(
            discovered, "the printer's own", "API key", int(clock.at.timestamp()) + 60 * SECONDS_PER_DAY
        )
        assert (await states(seen))["other"] == ("known", 1)
        await harness.base.collections.flush()
        [(key, rule)] = harness.base.collections.open(room.IGNORE_RULES).table.items()
        assert room.IGNORE_RULES.label(key, rule) == "other: the printer's own (ignored by API key)"
    async with seeing(storage) as (harness, seen, clock):
        assert await states(seen) == {"www.example.com": ("unknown", 1), "other": ("known", 1)}
        clock.at += timedelta(days=31)
        await harness.base.collections.clean_up()
        assert await states(seen) == {}
    async with seeing(storage) as (_, seen, _):
        assert await states(seen) == {}


async def test_dismissing_a_host_removes_its_discoveries() -> None:
    async with seeing() as (harness, seen, _):
        for host, leaf in (("web1", make_certificate("a", "a")), ("web2", make_certificate("b", "b"))):
            await seen.record_submission("alice", build_report(f"agent on {host}", (leaf, f"{host}:443")))
        harness.services.hosts.reports.accept_report("alice", AgentHostReport(host="web1"))
        await harness.services.hosts.changes.remove_hosts(
            harness.services.hosts.reports.reports_of_host("alice", "web1")
        )
        assert [*await states(seen)] == ["b"]


async def test_certificates_are_not_marked_unmanaged_before_state_is_loaded() -> None:
    async with seeing(load=False) as (_, seen, _):
        await seen.record_submission("alice", build_report("nmap", (LEAF, "")))
        with pytest.raises(StillStarting):
            await seen.list_visible_certificates(ALL_CERTIFICATES)


@pytest.mark.exhaustive
async def test_page_evaluates_only_changed_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    async with seeing() as (_, seen, _):
        await seen.record_submission(
            "", build_report("nmap", *((make_certificate(f"host{at}"), PLACE.format(at)) for at in range(200)))
        )
        assert len(await seen.list_visible_certificates(ALL_CERTIFICATES)) == 200
        judged = list[object]()
        monkeypatch.setattr(
            room,
            "classify_discovered_certificate",
            lambda *of: judged.append(of) or classify_discovered_certificate(*of),
        )
        await seen.record_submission("", build_report("nmap", (LEAF, PLACE.format(7))))
        assert len(await seen.list_visible_certificates(ALL_CERTIFICATES)) == 200
        assert len(judged) == 1


async def test_certificate_reported_again_after_restart_or_renewal_is_not_new() -> None:
    async with seeing() as (harness, seen, clock):
        harness.state.publish_certificate(certificate("blog.example.com"))
        old, renewed = (make_certificate("a.example.com", "a.example.com", serial=serial) for serial in (5, 6))
        for items in (((old, "web1:443"),), (), ((old, ""),), ((renewed, ""),)):
            await seen.record_submission("alice", build_report("agent on web1", *items, complete=True))
            clock.at += timedelta(days=2)
        clock.at -= timedelta(days=1)
        await seen.refresh_notifications()
        assert not seen.list_new_certificates(None)


async def test_new_certificates_are_notified_daily_and_expiring_ones_weekly() -> None:
    async with seeing() as (harness, seen, clock):
        harness.state.publish_certificate(certificate("blog.example.com"))
        names = [f"{label}.example.com" for label in ("a", "b", "c")]
        await seen.record_submission(
            "",
            build_report(
                "nmap", *((make_certificate(name, name), f"{name}:443") for name in (*names, "printer.local"))
            ),
        )
        await seen.refresh_notifications()
        assert not seen.list_new_certificates(None), "the day is not over"
        clock.at += timedelta(days=1)
        alerts = harness.services.monitoring.alerts.collector

        async def titles() -> list[str]:
            await seen.refresh_notifications()
            return [
                alert.title
                for alert in (await compute_notified_alerts(alerts, None)).values()
                if alert.runbook_key == "discovered"
            ]

        assert await titles() == ["3 unmanaged certificates discovered since yesterday"]
        clock.at += timedelta(days=1)
        assert await titles() == []
        clock.at += timedelta(days=55)
        await seen.record_submission(
            "", build_report("nmap", *((make_certificate(name, name), f"{name}:443") for name in names))
        )
        assert await titles() == ["4 discovered certificates will expire soon"]
        more = make_certificate("a.example.com", "a.example.com", "www.a.example.com", ends=LATER)
        # It was replaced by one with more names.
        await seen.record_submission("", build_report("nmap", (more, "a.example.com:443")))
        assert await titles() == ["3 discovered certificates will expire soon"]
        alone, successor = (
            make_certificate("d.example.com", "d.example.com"),
            make_certificate("d.example.com", "d.example.com", ends=LATER),
        )
        await seen.record_submission("", build_report("files", (alone, "")))
        assert await titles() == ["4 discovered certificates will expire soon"]
        await seen.record_submission("", build_report("files", (successor, "")))
        assert await titles() == ["3 discovered certificates will expire soon"]
        scanned = clock.at
        clock.at += timedelta(days=1)  # they may have been renewed since
        [ending] = [
            alert
            for alert in (await compute_notified_alerts(alerts, None)).values()
            if alert.runbook_key == "discovered"
        ]
        assert f"Found by nmap on {scanned:%-d %b}: " in ending.detail
        clock.at = END + timedelta(days=1)  # the one in a file is of no use to anybody
        assert await titles() == ["3 discovered certificates expired but still being served"]


async def test_deleted_managed_certificate_in_ct_logs_causes_no_notification() -> None:
    async with seeing() as (harness, seen, clock):
        harness.state.publish_certificate(certificate("blog.example.com"))
        managed = (
            await harness.certificates.request(ALICE, certificate_params(domain="preview.example.com"))
        ).certificate
        name, serials = managed.domain, (int(managed.serial, 16), 5)
        logged = [make_certificate(name, name, by="E7", serial=serial, poisoned=True) for serial in serials]
        places = (f"https://log.example/2026#{number}" for number in range(2))
        await seen.record_submission("", build_report("certspotter", *zip(logged, places, strict=True)))
        await seen.refresh_notifications()
        await harness.services.certificates.deletion.delete(managed.id, revoke=False)
        clock.at += timedelta(days=1)
        for _ in range(2):
            await seen.refresh_notifications()
            assert [discovered.about.serial for discovered in seen.list_new_certificates(None)] == ["5"]
        assert [discovered.about.serial for discovered in await seen.list_visible_certificates(ALL_CERTIFICATES)] == [
            "5"
        ]


async def test_a_source_belongs_to_the_token_that_reports_it() -> None:
    async with seeing() as (harness, seen, _):
        first, second = [(await harness.tokens.create_token(token_params(username="alice")))[0].id for _ in range(2)]
        web1 = build_report("agent on web-1", (make_certificate("a", "a.example"), "web-1:443"))
        await seen.record_submission("alice", web1)  # as stored by a release without reporters
        await seen.record_submission("alice", web1, reporter=first)
        await seen.record_submission(
            "alice", build_report("files", (make_certificate("b", "b.example"), "")), reporter=WEB_UI_REPORTER
        )
        expected = {"a.example": ("unknown", 1), "b.example": ("unknown", 1)}
        assert await states(seen) == expected

        await seen.record_submission(
            "alice", build_report("agent on web-1", (make_certificate("c", "c.example"), "web-1:443")), reporter=second
        )
        for source in ("agent on web-1", "files"):
            await seen.record_submission("alice", build_report(source, complete=True), reporter=second)
        assert await states(seen) == expected

        await harness.tokens.revoke_token(first)  # the host is enrolled again
        await seen.record_submission("alice", build_report("agent on web-1", complete=True), reporter=second)
        assert await states(seen) == {"b.example": ("unknown", 1)}


async def test_a_wildcard_covers_one_label_and_only_the_protecting_team_ignores_a_protected_name() -> None:
    async with seeing() as (harness, seen, _):
        await harness.services.access.teams.save_team(
            "pay", Team(protected_names=("vault.example.com", "*.pay.example.com"))
        )
        harness.state.publish_certificate(certificate("*.example.com", "shop"))
        names = ("www.example.com", "vault.example.com", "db.pay.example.com")
        await seen.record_submission(
            "ops", build_report("nmap", *((make_certificate(name, name), f"{name}:443") for name in names))
        )
        for access in (CertificateAccessFilter("shop"), CertificateAccessFilter("shop", ("*",))):
            assert set(await states(seen, access)) == {"www.example.com", "vault.example.com"}
        assert await states(seen, CertificateAccessFilter("eve", ("*",))) == {}, (
            "a pattern never widens what an owner sees"
        )

        async def ignore(access: CertificateAccessFilter, name: str) -> None:
            (row,) = [row for row in await seen.list_visible_certificates(access) if row.names == [name]]
            await seen.ignore_certificate(
                await seen.get_discovered_certificate(access, row.about.certificate), "known", "somebody", 2**33
            )

        with pytest.raises(InvalidRequest, match="protected by 'pay'"):
            await ignore(CertificateAccessFilter("shop"), "vault.example.com")
        await ignore(CertificateAccessFilter("shop"), "www.example.com")
        await ignore(CertificateAccessFilter("pay"), "vault.example.com")
        await ignore(ALL_CERTIFICATES, "db.pay.example.com")
        assert {verdict for verdict, _ in (await states(seen)).values()} == {"known"}


async def test_shard_of_an_earlier_release_is_read_and_edited_in_place() -> None:
    path = "certificates/.acme-manager/sightings/285"
    old_data = json.loads((Path(__file__).parents[5] / "data/format-16.json").read_text())
    storage = MemoryStorage(MovableClock())
    await storage.put(path, old_data[path], expected=0)
    async with seeing(storage) as (_, seen, _):
        (entry,) = await seen.list_visible_certificates(ALL_CERTIFICATES)
        await seen.assign_owner(entry.about.certificate, "bob")
    (observation,) = json.loads((await storage.get(path)).value["seen"]).values()
    assert observation["assigned_owner"] == "bob"


@pytest.mark.exhaustive
@pytest.mark.parametrize("decision", ["submit", "ignore", "assign", "delete", "remove host"])
async def test_decision_survives_a_crash_right_after_its_acknowledgement(decision: str) -> None:
    storage = MemoryStorage(MovableClock())
    async with seeing(storage) as (_, inventory, _):
        await inventory.record_submission("alice", build_report("agent on web1", (LEAF, "web1:443")))
        (entry,) = await inventory.list_visible_certificates(ALL_CERTIFICATES)
        match decision:
            case "ignore":
                await inventory.ignore_certificate(entry, "a printer", "alice", int(LATER.timestamp()))
            case "assign":
                await inventory.assign_owner(entry.about.certificate, "bob")
            case "delete":
                await inventory.delete_certificate(entry.about.certificate, None)
            case "remove host":
                await inventory.remove_host_observations("alice", "web1")
        acknowledged = list(await inventory.list_visible_certificates(ALL_CERTIFICATES))
        assert (acknowledged == [entry]) is (decision == "submit")
    async with seeing(storage) as (_, inventory, _):
        assert list(await inventory.list_visible_certificates(ALL_CERTIFICATES)) == acknowledged
