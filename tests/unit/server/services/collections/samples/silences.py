from datetime import timedelta

from acme_manager.domain.alerts.silence import Silence
from acme_manager.server.services.monitoring.notifications.silences import SILENCES
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_silence(key: str, number: int) -> Silence:
    return Silence(
        id=key,
        alert_id="alert",
        title="Renewal failed",
        owner="",
        reason=f"ticket {number}",
        created_by="admin",
        created_at=NOW,
        expires_at=NOW + timedelta(days=1),
        levels={},
    )


SAMPLES = [Sample(SILENCES, make_silence)]
