"""Tests the audit log entries for private key reads."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.token import Scope
from tests.unit.server.api.audit.helpers import BODY, audited, entries
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import MovableClock

pytestmark = pytest.mark.exhaustive

PATH = "/api/v1/certificate/test/a.example"


def set_key_read_auditing(api: Api, *, on: bool) -> None:
    settings = api.services.settings
    settings.apply_config(attrs.evolve(settings.config, common=attrs.evolve(settings.common, audit_key_reads=on)))


async def test_key_read_is_audited_with_daily_count(autojump_clock: MockClock) -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api, audited(api):
        alice, other = api.token(purpose="web-1"), api.token(Scope.READ)
        set_key_read_auditing(api, on=False)
        await api.client.post("/api/v1/certificate", json=BODY, headers=alice)
        await api.client.get(PATH, headers=alice)
        assert await entries(api, "?action=key") == []
        set_key_read_auditing(api, on=True)
        for _ in range(3):
            assert "PRIVATE KEY" in await (await api.client.get(PATH, headers=alice)).get_data(as_text=True)
        await api.client.get(PATH, headers=other)
        await api.client.head(PATH, headers=other)
        await api.client.get("/api/v1/certificate/metadata", headers=alice)
        second, first = await entries(api, "?action=key")
        assert (first["actor"], first["purpose"], first["object"]) == (
            "token t-alice-",
            "web-1",
            "alice/test/a.example",
        )
        assert (first["owner"], first["status"], second["actor"]) == ("alice", 200, "token t-alice-read")
        clock.at += timedelta(days=1)
        await trio.sleep(30)
        assert [(entry["actor"], entry.get("count", 1)) for entry in await entries(api, "?action=key&limit=1")] == [
            ("token t-alice-", 2)
        ]


async def test_key_read_is_audited_once_per_credential_and_version() -> None:
    async with open_api() as api, audited(api):
        requester = api.token()
        reader = api.token(Scope.READ)
        expected = []
        for path in ("/api/v1/certificate", "/api/v1/certificate/renew"):
            serial = (await (await api.client.post(path, json=BODY, headers=requester)).get_json())["serial"]
            for headers in (requester, reader, reader):
                await api.client.get(PATH, headers=headers)
            expected += [("token t-alice-", serial), ("token t-alice-read", serial)]
        assert [(entry["actor"], entry["serial"]) for entry in reversed(await entries(api, "?action=key"))] == expected


async def download(api: Api, headers: dict[str, str], source: str, forwarded_for: str = "") -> None:
    headers = headers | {"X-Forwarded-Proto": "https"}
    if forwarded_for:
        headers = headers | {"X-Forwarded-For": forwarded_for}
    response = await api.client.get(PATH, headers=headers, scope_base={"client": (source, 4711)})
    assert "PRIVATE KEY" in await response.get_data(as_text=True)


async def list_download_addresses(api: Api) -> list[tuple[str, str]]:
    found = await entries(api, "?action=key")
    reads = [entry for entry in reversed(found) if entry["actor"] == "token t-alice-read"]
    return [(entry["source"], entry.get("forwarded_for", "")) for entry in reads]


@pytest.mark.parametrize("counts_every_read", [False, True])
async def test_first_key_read_from_each_address_is_audited(counts_every_read: bool) -> None:
    async with open_api() as api, audited(api):
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        if counts_every_read:
            set_key_read_auditing(api, on=True)
        reader = api.token(Scope.READ)
        new_addresses = [("10.0.0.1", ""), ("10.0.0.2", ""), ("10.0.0.9", "192.0.2.1"), ("10.0.0.9", "192.0.2.2")]
        new_addresses.append(("10.0.0.3", "192.0.2.1"))  # claims a known address
        for source, forwarded_for in new_addresses * 2:
            await download(api, reader, source, forwarded_for)
        await download(api, reader, "10.0.0.9", "198.51.100.7, 192.0.2.1:50123")  # known
        await download(api, reader, "10.0.0.9", "198.51.100.7, " * 30 + "192.0.2.3")
        assert await list_download_addresses(api) == [*new_addresses, ("10.0.0.9", "192.0.2.3")]


async def test_addresses_beyond_the_daily_limit_share_an_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.domain.audit.throttle._MAX_DAILY_ADDRESSES_PER_CREDENTIAL", 2)
    clock = MovableClock()
    async with open_api(clock=clock) as api, audited(api):
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        reader = api.token(Scope.READ)
        for number in range(20):
            await download(api, reader, "10.0.0.1", f"192.0.2.{number}")
        expected = [("10.0.0.1", "192.0.2.0"), ("10.0.0.1", "192.0.2.1"), ("many others", "")]
        assert await list_download_addresses(api) == expected
        clock.at += timedelta(days=1)
        await download(api, reader, "10.0.0.1", "192.0.2.19")
        assert ("10.0.0.1", "192.0.2.19") in await list_download_addresses(api)


@pytest.mark.parametrize("leads", [True, False])
async def test_next_leader_knows_the_recorded_addresses(leads: bool, autojump_clock: MockClock) -> None:
    async with open_api() as api, audited(api):
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        await download(api, api.token(Scope.READ), "10.0.0.9", "192.0.2.1")
    async with (
        open_api(storage=api.harness.storage) as restarted,
        audited(restarted),
        run_in_background(restarted.harness.audit.run_outbox_and_throttle),
    ):
        reader = restarted.token(Scope.READ)
        restarted.harness.cluster.leading = leads
        for address in ("192.0.2.1", "192.0.2.2"):
            await download(restarted, reader, "10.0.0.9", address)
        restarted.harness.cluster.leading = True
        await trio.sleep(60)
        assert await list_download_addresses(restarted) == [("10.0.0.9", "192.0.2.1"), ("10.0.0.9", "192.0.2.2")]


async def test_host_generated_key_has_no_read_entry() -> None:
    async with open_api() as api, audited(api):
        set_key_read_auditing(api, on=True)
        body = BODY | {"csr": csr_for("a.example")}
        assert (await api.client.post("/api/v1/certificate", json=body, headers=api.token())).status_code == 201
        assert (await api.client.get(PATH, headers=api.token())).status_code == 200
        assert await entries(api, "?action=key") == []


@pytest.mark.parametrize("leads", [True, False])
async def test_every_node_audits_its_key_reads(leads: bool, autojump_clock: MockClock) -> None:
    async with open_api() as api, run_in_background(api.harness.audit.run_outbox_and_throttle):
        set_key_read_auditing(api, on=False)
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        set_key_read_auditing(api, on=True)
        api.harness.cluster.leading = leads
        await api.client.get(PATH, headers=api.token())
        await trio.sleep(5)
        api.harness.cluster.leading = True
        async with audited(api):
            await trio.sleep(30)
            assert [entry["object"] for entry in await entries(api, "?action=key")] == ["alice/test/a.example"]


@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.parametrize("later_segments", [0, 110])
async def test_key_read_is_not_recorded_again_after_a_restart(
    leads: bool, later_segments: int, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.server.services.audit.key_reads._PAGE_IDS", 1)
    async with open_api() as api, audited(api):
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        await api.client.get(PATH, headers=api.token(Scope.READ))
        for _ in range(later_segments):
            await trio.sleep(4)
            api.harness.audit.record_action(action="login", subject=None)
    async with (
        open_api(storage=api.harness.storage) as restarted,
        audited(restarted),
        run_in_background(restarted.harness.audit.run_outbox_and_throttle),
    ):
        callers = [restarted.token(), restarted.token(Scope.READ), restarted.token(Scope.READ, Scope.CREATE)]
        restarted.harness.cluster.leading = leads
        for headers in callers:
            assert (await restarted.client.get(PATH, headers=headers)).status_code == 200
        restarted.harness.cluster.leading = True
        await trio.sleep(60)
        actors = sorted(entry["actor"] for entry in await entries(restarted, "?action=key"))
        assert actors == ["token t-alice-", "token t-alice-read", "token t-alice-read-create"]


async def test_serial_number_and_fingerprint_find_every_download() -> None:
    async with open_api() as api, audited(api):
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        reader = api.token(Scope.READ)
        await api.client.get(PATH, headers=reader)
        await api.client.post("/api/v1/certificates/pkcs12", json=BODY | {"password": "long enough"}, headers=reader)
        (issued,) = await entries(api, "?action=certificate.issue")
        for field in ("serial", "sha256"):
            found = await entries(api, f"?action=key&q={issued[field]}")
            assert [entry["action"] for entry in found] == ["key.download", "key.read", "certificate.request"]
