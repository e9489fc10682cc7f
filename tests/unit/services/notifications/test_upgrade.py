"""An upgrade during an incident repeats no notification, resolves no alert, and ends no silence.

The data file has what the release with storage format 27 stored during `start_incident`: without silences, and with
each half of its alerts silenced. Never regenerate the file.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from acme_manager.domain.alerts.silence import Silence
from acme_manager.domain.cluster import formats
from acme_manager.domain.notifications.schedule import NotificationState
from acme_manager.services.notifications.history import SENT_NOTIFICATIONS
from tests.unit.services.notifications.incident import start_incident
from tests.unit.services.notifications.site import open_site


class StoredIncident(msgspec.Struct):
    history: dict[str, NotificationState]
    silences: list[Silence]


DATA_FILE = Path(__file__).parents[3] / "data" / "incident_format_27.json"
INCIDENTS = msgspec.json.decode(DATA_FILE.read_bytes(), type=list[StoredIncident])


@pytest.mark.parametrize("stored", INCIDENTS)
async def test_upgrade_sends_nothing_and_keeps_all_silences(stored, monkeypatch):
    async with open_site(monkeypatch) as site:
        start_incident(site)
        await site.api.world.base.collections.open(SENT_NOTIFICATIONS).edit("", lambda _: stored.history)
        for silence in stored.silences:
            await site.api.services.silencer.store.save(silence)
        await site.restart()
        for _ in range(2):
            await site.dispatch(minutes=5)
            assert site.sent == []
        assert len(await site.call("GET", "silences")) == len(stored.silences)


async def test_problems_have_the_digests_and_levels_of_the_earlier_release(monkeypatch):
    silences = [silence for stored in INCIDENTS for silence in stored.silences]
    async with open_site(monkeypatch) as site:
        start_incident(site)
        problems = await site.api.services.alerts.collector.list_all_problems()
    levels = {subject.digest: subject.level for subject in problems.iter_silence_subjects(problems.problems)}
    assert levels == {digest: level for silence in silences for digest, level in silence.levels.items()}


async def test_fields_of_format_29_wait_for_all_nodes(monkeypatch):
    monkeypatch.setattr(formats, "ALERT_LEVELS", formats.NEWEST + 1)
    async with open_site(monkeypatch) as site:
        start_incident(site)
        await site.silence("revoked.test")
        assert await site.dispatch()
        history = await site.api.world.base.collections.open(SENT_NOTIFICATIONS).reread("")
        stored = msgspec.json.encode([history, site.api.services.silencer.store.list_active()]).decode()
        assert not [field for field in ("rank", "cause", "includes_consequences") if f'"{field}"' in stored]
