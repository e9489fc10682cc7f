from datetime import timedelta

from acme_manager.server.services.activity.notification_attempts import NOTIFICATION_ATTEMPTS, NotificationAttempt
from acme_manager.server.services.runtime.follow_ups import FOLLOW_UPS, FollowUp, FollowUpKind
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW

SAMPLES = [
    Sample(
        FOLLOW_UPS, lambda key, number: FollowUp(kind=FollowUpKind.LEAKED_KEY, name=key, reason=str(number), at=NOW)
    ),
    Sample(NOTIFICATION_ATTEMPTS, lambda key, number: NotificationAttempt(NOW + timedelta(seconds=number), key)),
]
