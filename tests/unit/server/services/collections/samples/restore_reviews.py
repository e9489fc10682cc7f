from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS, REVIEW_KEY, RestoreReview
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW

SAMPLES = [
    Sample(RESTORE_REVIEWS, lambda _key, number: RestoreReview(restored_at=NOW, token_ids=(str(number),)), [REVIEW_KEY])
]
