"""What the server's alerts and the CA may show, given what the customers have done."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from tests.integration.automatic.company import Company
from tests.integration.changing_world.steps import NAME, is_caused_by_test_setup


def find_wrong_alerts(company: Company) -> Iterator[str]:
    """Only a departed name and the reverted site may have an alert, and one each.

    A departed name must have its alert once the host serves no valid certificate for the name.
    """
    alerts = [alert for alert in company.lab.server.get("/alerts") if not _is_caused_by_lab(company, alert["title"])]
    explained_ids = set()
    for name in company.names.values():
        if not (name.has_left or name.site.is_given_up):
            continue
        own_alerts = [alert for alert in alerts if name.text in re.findall(NAME, _format_alert(alert))]
        explained_ids.update(alert["id"] for alert in own_alerts)
        if len(own_alerts) > 1 or (not own_alerts and company.visit(name).error):
            yield f"{name.text} has {len(own_alerts)} alerts: {list(map(_format_alert, own_alerts))}"
        elif name.site.is_given_up and not any("--files-only" in alert["remedy"] for alert in own_alerts):
            yield f"no alert of {name.text} advises --files-only: {list(map(_format_alert, own_alerts))}"
    for alert in alerts:
        if alert["id"] not in explained_ids:
            yield f"an alert has no cause: {_format_alert(alert)}"


def find_notifications_about_late_names(company: Company) -> Iterator[str]:
    for notification in company.lab.inbox.notifications:
        for text in set(re.findall(NAME, f"{notification.title} {notification.text}")) & company.names.keys():
            if company.names[text].was_late_at(notification.received_at):
                yield f"DNS of {text} was late, and a notification says: {notification.title}: {notification.text}"


def find_wrong_requests_to_ca(company: Company) -> Iterator[str]:
    """The CA must see no order for a name that is late or excluded, no failure of a present name, and no rate limit."""
    observer = company.lab.ca_observer
    for order in observer.orders:
        for name in (company.names[text] for text in order.names):
            if name.was_late_at(order.time) or name.site.is_ignored:
                yield f"{name.text} was ordered at {order.time}, although the name was late or excluded"
    for failure in observer.list_failed_validations():
        for name in (company.names[text] for text in failure.names):
            if name.needs_certificate and name.points_here_since <= failure.time:
                yield f"the validation of {name.text} failed at {failure.time}, although the name pointed here"
    yield from observer.find_reached_rate_limits()


def _is_caused_by_lab(company: Company, title: str) -> bool:
    """The other provider has no HTTPS, which the hourly check of a site's endpoint may find while the site is away."""
    if title.startswith("No TLS connection to"):
        return all(company.names[text].left_at for text in re.findall(NAME, title))
    return is_caused_by_test_setup(title)


def _format_alert(alert: Mapping[str, Any]) -> str:
    return f"{alert['title']}: {alert['detail']} {alert['remedy']}"
