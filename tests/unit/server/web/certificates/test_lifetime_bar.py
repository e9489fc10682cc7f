"""The layout of the lifetime bar of a certificate."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from acme_manager.server.services.monitoring.catalogue.views import CertificateTimeline
from acme_manager.server.web.certificates.lifetime_bar import TIMELINE_LENGTH, CertificateLifetimeBar

ISSUED = datetime(2026, 11, 1, tzinfo=UTC)


def life(length: timedelta, now: float, *, planned: bool = True) -> CertificateTimeline:
    """Return a lifetime with the renewal window from 60 % to 80 %, and the renewal planned at 70 %."""
    return CertificateTimeline(
        issued=ISSUED,
        expiry=ISSUED + length,
        now=ISSUED + length * now,
        window=(ISSUED + length * 0.6, ISSUED + length * 0.8) if planned else None,
        planned=ISSUED + length * 0.7 if planned else None,
    )


@pytest.mark.parametrize("days", [6, 398])
@pytest.mark.parametrize(("now", "state"), [(0.5, "early"), (0.65, "open"), (0.9, "late"), (1.1, "over")])
def test_state_follows_renewal_window_for_any_lifetime(days: int, now: float, state: str) -> None:
    drawn = CertificateLifetimeBar("www.example", life(timedelta(days=days), now))
    assert drawn.state == state
    assert (drawn.window, drawn.planned, drawn.now) == ((600, 800), 700, round(TIMELINE_LENGTH * min(now, 1)))


def test_timeline_has_a_text_description() -> None:
    assert CertificateLifetimeBar("www.example", life(timedelta(days=10), 0.65)).description == (
        "www.example is valid from 1 Nov 2026 00:00 UTC to 11 Nov 2026 00:00 UTC. Its renewal window is from 7 Nov 2026"
        " 00:00 UTC to 9 Nov 2026 00:00 UTC. Renewal is planned for 8 Nov 2026 00:00 UTC. 65% of its"
        " lifetime has passed; the renewal window is open."
    )
    unplanned = CertificateLifetimeBar("www.example", life(timedelta(days=10), 0.5, planned=False))
    assert (unplanned.window, unplanned.planned, unplanned.state) == (None, None, "unplanned")
    assert unplanned.description.endswith("50% of its lifetime has passed; no renewal is planned.")
