from acme_manager.domain.notifications.state import NotificationState
from acme_manager.server.services.monitoring.notifications.history import SENT_NOTIFICATIONS
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [Sample(SENT_NOTIFICATIONS, lambda _key, number: {"hook": NotificationState(address=str(number))}, [""])]
