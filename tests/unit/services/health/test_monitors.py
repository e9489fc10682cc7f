"""What a node notices about other nodes, and about a Vault that people keep themselves."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import msgspec
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.config.model import Common, Flags, IssuerConfig, TlsConfig
from acme_manager.observability.recent_warnings import memory
from acme_manager.services.alerts.system import own_troubles, troubles
from acme_manager.services.health.clock import ClockWatch
from acme_manager.services.health.file_expiry import ExpiryWatch
from acme_manager.services.health.monitors import (
    ABSENT,
    ROLLOUT,
    Lasting,
    absent_members,
    differing_issuers,
    left_storage,
    secret_id,
)
from acme_manager.storage.login import SecretIdLife
from tests.fakes.single_node import SingleNode
from tests.unit.services.renewing import MovingClock
from tests.unit.services.world import NOW, FixedClock, MovableClock, open_world, settings_with


class Placed(SingleNode):
    addresses: Sequence[str] = ("10.0.0.1:7946", "[fd00::2]:7946")

    def members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": one, "address": one} for one in self.addresses]


async def test_an_address_without_a_node_is_told_after_a_day(autojump_clock: trio.abc.Clock) -> None:
    common = Common(ring_members=("10.0.0.1", "fd00::2", "10.0.0.3:7946", "nodes.example"))
    ring = Placed()
    look = partial(absent_members, settings_with(common), ring, Lasting(ABSENT))
    assert await look() == {}
    await trio.sleep(ABSENT)
    assert await look() == {"members": "no node has been running at 10.0.0.3 for a day"}
    ring.addresses = (*ring.addresses, "10.0.0.3:7946")  # it has come back
    assert await look() == {}
    ring.addresses = ring.addresses[:2]
    assert await look() == {}


async def test_nodes_that_advertise_other_addresses_are_not_taken_for_absent(autojump_clock: trio.abc.Clock) -> None:
    ring = Placed()
    ring.addresses = ("192.0.2.1:7946",)
    settings = settings_with(attrs.evolve(Common(), ring_members=("10.0.0.1", "10.0.0.2")))
    look = partial(absent_members, settings, ring, Lasting(ABSENT))
    assert await look() == {}
    await trio.sleep(ABSENT)
    assert await look() == {}


class Five(SingleNode):
    """Five nodes: one is of an earlier release, and one is down."""

    def members(self) -> Sequence[Mapping[str, Any]]:
        states = {"a": "ACTIVE", "b": "ACTIVE", "c": "ACTIVE", "old": "ACTIVE", "down": "Unhealthy"}
        return [{"name": name, "state": state} for name, state in states.items()]

    def has(self, node: str, **issuers: str) -> None:
        self.put(f"member/{node}/config", b"0123456789ab" + msgspec.json.encode(issuers))


async def test_people_hear_which_issuers_differ_once_a_change_has_had_time_to_reach_all_nodes(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_world(cluster=(ring := Five("a"))) as world:
        services = world.services
        look = partial(differing_issuers, ring, services.node_watch, Lasting(ROLLOUT))
        ring.put("member/old/config", b"0123456789ab")
        ring.has("down", other="1")
        for node in ("a", "b", "c"):
            ring.has(node, le="1", corp="2")
        assert await look() == {}
        ring.has("a", le="1", corp="2", new="3", newer="4")
        assert await look() == {}
        await trio.sleep(ROLLOUT / 2)
        ring.has("b", le="1", corp="9", new="3", newer="4")
        assert await look() == {}
        await trio.sleep(ROLLOUT / 2)
        said = (await look())["issuers"] or ""
        assert said == "new, newer: missing on c"
        await trio.sleep(ROLLOUT / 2)
        said = (await look())["issuers"] or ""
        assert said == "corp: points to one CA on a, c, and to another CA on b; new, newer: missing on c"
        await services.dependencies.look(look)
        (trouble,) = (one for one in own_troubles(services.surroundings) if one.key == "issuers")
        assert trouble.title == "The nodes have different issuer configurations"
        assert trouble.detail.startswith(f"{said}. Use the same `issuer` section")
        for node in ("a", "b", "c"):
            ring.has(node, le="1", corp="2", new="3", newer="4")
        assert await look() == {}
        ring.has("c", le="1")
        assert await look() == {}


async def test_what_logs_say_is_a_trouble_of_all_nodes_and_worth_a_message_if_it_goes_on() -> None:
    async with open_world(cluster=(ring := Five("a"))) as world:
        for minute in (-12, -6, 0):
            memory.note(NOW + timedelta(minutes=minute), "dns.writer", "warn", "not removed", "name: x", known=False)
        ring.put("member/b/warned", msgspec.json.encode(memory.latest()))
        ring.put("member/c/warned", b"[{}]")  # of another version
        memory.note(NOW, "api.problems", "error", "request failed unexpectedly", "", known=False)
        memory.note(NOW, "dns.writer", "warn", "has passed", "", known=False)
        memory.note(NOW, "notifier", "error", "message not sent", "", known=False, row="messages")
        found = troubles(world.services.surroundings, {}, all=True, admin=True)
        titles = {one.title: one.until for one in found if one.key.startswith("log")}
        assert titles.pop("Notifications can't be delivered") == NOW + timedelta(days=1)
        lasting = "Log message on a, b: not removed"
        assert titles == {lasting: None, "Log message on a: request failed unexpectedly": NOW + timedelta(days=1)}
        others = troubles(world.services.surroundings, {}, all=True, admin=False)
        assert not [one for one in others if one.key.startswith("log")]
        messages = world.services.alerts.of(await world.services.alerts.look(), None).values()
        assert [one.title for one in messages if one.key.startswith("log")] == [lasting]


async def test_a_secret_id_that_ends_soon_is_a_part_and_any_other_is_none() -> None:
    async def life(days: int) -> SecretIdLife:
        return SecretIdLife((NOW - timedelta(days=90), NOW + timedelta(days=days)))

    assert await secret_id(partial(life, 60), FixedClock(), {}) == {}
    assert await secret_id(partial(life, 5), FixedClock(), {}) == {"secret id": "the secret ID expires on 29 Nov 2026"}
    (expired,) = (await secret_id(partial(life, -1), FixedClock(), {})).values()
    assert expired is not None
    assert expired.startswith("the secret ID expired on 23 Nov 2026")
    assert await secret_id(nothing, FixedClock(), {}) == {}


@pytest.mark.parametrize(
    ("logins", "said"), [(1000, ""), (math.inf, ""), (3, "3 more logins"), (0, "next login will fail")]
)
async def test_a_secret_id_is_a_part_once_it_can_not_be_used_often_any_more(logins: float, said: str) -> None:
    async def life() -> SecretIdLife:
        return SecretIdLife(logins=logins)

    found = await secret_id(life, FixedClock(), {})
    assert said in str(found) if said else found == {}


async def nothing() -> None:
    """Vault does not tell."""


async def test_storage_that_was_left_behind_is_a_part_until_its_certificates_are_here(tmp_path: Path) -> None:
    old, certificates = tmp_path / "storage", dict[str, str]()
    look = partial(left_storage, str(tmp_path / "config.yml"), certificates)
    assert await look() == {}
    (old / "data").mkdir(parents=True)
    (old / "data" / "complete").touch()
    assert str(old) in str((await look())["storage move"])
    certificates["ca/example.test"] = "restored"
    assert await look() == {}


YEAR = timedelta(days=365)


class Watched(MovingClock):
    def __init__(self) -> None:
        super().__init__()
        self.compared: list[datetime] = []

    def look(self, _now: float, others: Sequence[datetime]) -> None:
        self.compared = list(others)


class Three(SingleNode):
    """A node of three, of which one is dead."""

    def members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": name, "state": "ACTIVE"} for name in ("alone", "n2")] + [{"name": "n3", "state": "Unhealthy"}]

    def put_fact(self, name: str, value: bytes) -> None:
        self._set(f"member/{self.name}/{name}", value)


@attrs.define
class Site:
    clock: Watched = attrs.field(factory=Watched)
    cluster: Three = attrs.field(factory=Three)
    storage_ahead: timedelta | None = None
    jumps: list[float] = attrs.field(factory=list)
    watch: ClockWatch = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.watch = ClockWatch(self.clock, self._storage, self.cluster, self._record_jump)  # type: ignore[arg-type]

    def _record_jump(self) -> None:
        self.jumps.append(trio.current_time())

    def _storage(self, within: float) -> datetime | None:
        return None if self.storage_ahead is None or not within else self.clock.passed() + self.storage_ahead

    def says(self, name: str, ahead: timedelta = timedelta()) -> None:
        self.cluster._set(f"member/{name}/clock", b"%d" % (self.clock.passed() + ahead).timestamp())

    async def look(self) -> str | None:
        await trio.sleep(10)
        return (await self.watch.look()).get("clock")


async def test_clocks_that_agree_are_no_part_of_what_ready_shows(autojump_clock: MockClock) -> None:
    site = Site(storage_ahead=timedelta(seconds=3))
    for _ in range(20):
        site.says("n2", timedelta(seconds=-20))
        assert await site.look() is None
    assert len(site.clock.compared) == 2


async def test_people_are_told_which_clocks_differ_and_by_how_much(autojump_clock: MockClock) -> None:
    site = Site(storage_ahead=timedelta())
    await site.look()
    site.clock.ahead = YEAR
    with capture_logs() as lines:
        await site.look()
    [line] = lines
    assert (line["log_level"], line["jump"]) == ("warning", "12 months ahead")
    told = await site.look()
    assert told == "this node's clock is 12 months ahead of the clock of storage"
    for _ in range(2):
        site.says("n2")
        site.says("n3")
        told = await site.look()
    assert told is not None
    assert "ahead of the clock of storage, and 12 months ahead of the clock of n2" in told
    site.clock.ahead = timedelta()
    await site.look()
    assert await site.look() is None


async def test_what_a_node_said_before_this_one_started_or_slept_is_not_compared(autojump_clock: MockClock) -> None:
    site = Site()
    site.says("n2", -YEAR)
    assert [await site.look() for _ in range(3)] == [None] * 3
    site.says("n2")
    assert [await site.look() for _ in range(3)] == [None] * 3
    site.clock.ahead = timedelta(days=29)  # a sleep: the others have gone on, too
    assert [await site.look() for _ in range(3)] == [None] * 3
    site.says("n2", timedelta(days=29))
    assert await site.look() is None
    site.says("n2")
    assert "29 days ahead of the clock of n2" in (await site.look() or "")


async def test_a_node_that_says_nothing_any_more_counts_no_longer(autojump_clock: MockClock) -> None:
    site = Site()
    for _ in range(2):
        site.says("n2", YEAR)
        told = await site.look()
    assert "12 months behind the clock of n2" in (told or "")
    await trio.sleep(200)
    assert await site.look() is None
    for nonsense in (b"", b"soon", b"9" * 40):
        site.cluster._set("member/n2/clock", nonsense)
        assert await site.look() is None


async def test_the_others_hear_every_minute_and_whoever_waits_for_a_date_hears_of_a_jump(
    autojump_clock: MockClock,
) -> None:
    site, heard = Site(), []
    with site.cluster.watch("member/alone/clock", lambda _key, value: heard.append(value)):
        for _ in range(13):
            await site.look()
    assert len(heard) == 3
    assert site.jumps == []
    site.clock.ahead = timedelta(days=2)
    await site.look()
    assert len(site.jumps) == 1


DAY = timedelta(days=1)


def certificate(name: str, begin: datetime, end: datetime) -> bytes:
    key, subject = ec.generate_private_key(ec.SECP256R1()), x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    made = x509.CertificateBuilder(subject, subject, key.public_key(), 1, begin, end).sign(key, hashes.SHA256())
    return made.public_bytes(Encoding.PEM)


def watch(folder: Path, flags: Flags | None = None, vault: bytes = b"") -> tuple[ExpiryWatch, MovableClock]:
    """A node with a server's certificate in a file, a client CA and a CA's root."""
    issuer = IssuerConfig(name="internal", ca_dir_url="https://ca.test/dir", ca_bundle=folder / "root")
    settings, clock = settings_with(Common(), issuer), MovableClock()
    tls = TlsConfig(cert_file=folder / "server", key_file=folder / "key", client_ca_file=folder / "clients")
    settings.go_by(attrs.evolve(settings.config, tls=tls))
    return ExpiryWatch(
        settings=settings,
        flags=flags or Flags(),
        clock=clock,
        registry=CollectorRegistry(),
        ends={},
        vault=lambda: vault,
    ), clock


async def test_each_is_told_in_time_and_until_it_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "server").write_bytes(certificate("acme.test", NOW, NOW + 90 * DAY) + certificate("CA", NOW, NOW + DAY))
    (tmp_path / "clients").write_bytes(certificate("Clients", NOW, NOW + YEAR))
    (tmp_path / "root").write_bytes(certificate("Root", NOW, NOW + 10 * YEAR))
    watched, clock = watch(tmp_path)
    assert await watched.look() == {}
    clock.at = NOW + 75 * DAY
    assert await watched.look() == {}
    clock.at = NOW + 77 * DAY
    found = await watched.look()
    assert found == {"expiry server certificate": f"'acme.test' expires on 22 Feb 2027, in {tmp_path}/server"}
    clock.at = NOW + 91 * DAY
    assert "'acme.test' expired on" in str(await watched.look())
    (tmp_path / "server").write_bytes(certificate("acme.test", clock.at, clock.at + 9 * YEAR))
    assert await watched.look() == {}
    clock.at = NOW + YEAR - 59 * DAY
    assert list(await watched.look()) == ["expiry CA of clients"]
    clock.at = NOW + 10 * YEAR - 59 * DAY
    assert "expiry issuer.internal.ca_bundle" in await watched.look()


async def test_that_of_vault_is_told_before_everything_stops(tmp_path: Path) -> None:
    watched, clock = watch(tmp_path, None, certificate("vault.test", NOW, NOW + 90 * DAY))
    assert await watched.look() == {}
    clock.at = NOW + 77 * DAY
    told = (
        "'vault.test' expires on 22 Feb 2027, and without this certificate of Vault, nothing can be stored or renewed"
    )
    assert await watched.look() == {"expiry storage.vault.url": told}


async def test_of_a_collection_nobody_needs_every_ca(tmp_path: Path) -> None:
    old, new = certificate("Old", NOW - YEAR, NOW - DAY), certificate("New", NOW, NOW + YEAR)
    (tmp_path / "root").write_bytes(old + new)
    watched, _ = watch(tmp_path)
    assert "'Old' expired on" in str(await watched.look())
    (tmp_path / "root").write_bytes(old + 10 * new)
    assert await watched.look() == {}
    (tmp_path / "root").write_bytes(11 * old)
    assert list(await watched.look()) == ["expiry issuer.internal.ca_bundle"]


async def test_the_metric_has_the_date_and_a_flag_takes_precedence(tmp_path: Path) -> None:
    (tmp_path / "other").write_bytes(certificate("acme.test", NOW, NOW + 90 * DAY))
    watched, _ = watch(tmp_path, Flags(tls_cert_file=str(tmp_path / "other"), tls_key_file="key"))
    assert await watched.look() == {}
    name = "acme_manager_certificate_file_expires_timestamp_seconds"
    assert watched.registry.get_sample_value(name, {"setting": "server certificate"}) == (NOW + 90 * DAY).timestamp()
