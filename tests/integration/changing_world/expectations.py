"""Compares what the visitor meets with the notifications and alerts. Each function yields the violations."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, timedelta

from tests.integration.changing_world.inbox import Inbox, Notification
from tests.integration.changing_world.steps import NAME, is_caused_by_test_setup, list_sentences
from tests.integration.changing_world.visitor import Visit
from tests.integration.changing_world.world import Site, World

MIN_WARNING_TIME = timedelta(weeks=1)
MAX_DETECTION_TIME = timedelta(minutes=70)  # docs/certificates/endpoints.md
# The server drops a former host name after about seven minutes, which no step of the wall clock shortens.
RENAME_SECONDS = 8 * 60


def find_missed_expiries(inbox: Inbox, expiries: Mapping[Site, datetime]) -> Iterator[str]:
    """A week before each expiry, an unresolved notification must predict or report the site's outage."""
    for site, expires_at in expiries.items():
        notifications = _list_notifications(inbox, site, expires_at - MIN_WARNING_TIME)
        if not any(notification.predicts_outage or notification.reports_outage for notification in notifications):
            yield f"missed expiry: {site.domain} had no notification a week before {expires_at:%F %T}"


def find_missed_failure(inbox: Inbox, site: Site, failure: Visit, since: datetime) -> Iterator[str]:
    """A sudden failure needs a new notification. For a bad certificate, the notification must report an outage."""
    for notification in _list_notifications(inbox, site, since + MAX_DETECTION_TIME):
        is_about_connection = failure.expires_at is None and notification.mentions(f"{site.domain}:443")
        if notification.received_at >= since and (notification.reports_outage or is_about_connection):
            return
    yield f"missed failure: {site.domain} had no notification {MAX_DETECTION_TIME} after '{failure.error}'"


def find_false_alarms(world: World, rename_seconds: float = RENAME_SECONDS) -> Iterator[str]:
    """An alert that reports or predicts an outage may name only broken sites, and hosts that were just renamed."""
    broken_labels = [site.label for site in world.sites if not site.is_healthy()]
    for alert in world.server.get("/alerts"):
        description = f"{alert['title']}: {alert['detail']} ({alert['page']})"
        excused_names = list(broken_labels)
        for site in world.sites:
            for name, renamed_at in site.renamed_at.items():
                if name in description and time.monotonic() < renamed_at + rename_seconds:
                    excused_names.append(site.label)
        names = re.findall(r"site\d[\w-]*", description)
        is_excused = names and all(name.startswith(tuple(excused_names)) for name in names)
        if alert["outage_at"] and not is_excused:
            yield f"false alarm: {description}"


def find_unaffected_names(world: World, notifications: Iterable[Notification]) -> Iterator[str]:
    """A notification may name only sites that fail by the end of the round, unless it is about a former host name."""
    failed_names = {site.domain for site in world.sites if site.has_failed}
    former_host_names = [name for site in world.sites for name in site.renamed_at]
    for notification in notifications:
        is_about_former_name = any(name in notification.title for name in former_host_names)
        if not (is_about_former_name or is_caused_by_test_setup(notification.title)):
            text = "\n".join((notification.title, *list_sentences(notification)))  # a command has a certificate's ID
            for name in set(re.findall(NAME, text)) - failed_names:
                yield f"the visitor has got no error from {name}, which a notification names: {notification.title}"


def _list_notifications(inbox: Inbox, site: Site, at: datetime) -> list[Notification]:
    """Return the unresolved notifications that name a site, or the host that serves the site.

    A former host name counts too, because the site's alerts belong to that name for up to `RENAME_SECONDS`.
    """
    names = [site.domain, site.host.name, *site.renamed_at]
    return [notification for notification in inbox.list_unresolved(at) if any(map(notification.mentions, names))]
