"""An upgrade during an incident repeats no notification, resolves no alert, and ends no silence.

The data files have what the releases with storage formats 27 and 28 stored during an incident: without silences, and
with each half of the alerts silenced. Never regenerate the files.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from acme_manager.domain.alerts.silence import Silence
from acme_manager.domain.notifications.state import NotificationState
from acme_manager.server.services.monitoring.notifications.history import SENT_NOTIFICATIONS
from acme_manager.server.storage_upgrade.silence_digests import _map_former_digests
from tests.unit.server.services.monitoring.notifications.incident import (
    start_incident,
    start_incident_with_unrenewable_certificates,
)
from tests.unit.server.services.monitoring.notifications.site import open_site

pytestmark = pytest.mark.exhaustive


class StoredIncident(msgspec.Struct):
    history: dict[str, NotificationState]
    silences: list[Silence]


def load_incidents(data_format: int) -> list[StoredIncident]:
    path = Path(__file__).parents[5] / "data" / f"incident_format_{data_format}.json"
    return msgspec.json.decode(path.read_bytes(), type=list[StoredIncident])


START_BY_FORMAT = {27: start_incident, 28: start_incident_with_unrenewable_certificates}


@pytest.mark.parametrize("data_format", START_BY_FORMAT)
@pytest.mark.parametrize("variant", range(3))
async def test_upgrade_sends_nothing_and_keeps_all_silences(data_format, variant, monkeypatch):
    stored = load_incidents(data_format)[variant]
    async with open_site(monkeypatch) as site:
        START_BY_FORMAT[data_format](site)
        await site.api.harness.base.collections.open(SENT_NOTIFICATIONS).edit("", lambda _: stored.history)
        for silence in stored.silences:
            await site.api.services.monitoring.silencer.store.save(silence)
        await site.restart()
        for _ in range(2):
            await site.dispatch(minutes=5)
            assert site.sent == []
        assert len(await site.call("GET", "silences")) == len(stored.silences)


@pytest.mark.parametrize("data_format", START_BY_FORMAT)
async def test_ids_digests_and_levels_are_those_of_the_earlier_release(data_format, monkeypatch):
    silences = [silence for stored in load_incidents(data_format) for silence in stored.silences]
    earlier_ids = {silence.alert_id for silence in silences}
    async with open_site(monkeypatch) as site:
        START_BY_FORMAT[data_format](site)
        assert [alert["title"] for alert in await site.call("GET", "alerts") if alert["id"] not in earlier_ids] == []
        problems = await site.api.services.monitoring.alerts.collector.list_all_problems()
    levels = {subject.digest: subject.level for subject in problems.iter_silence_subjects(problems.problems)}
    current_digests = await _map_former_digests(problems)
    assert levels == {
        current_digests.get(digest, digest): level for silence in silences for digest, level in silence.levels.items()
    }
