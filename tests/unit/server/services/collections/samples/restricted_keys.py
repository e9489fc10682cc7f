from datetime import timedelta

from acme_manager.server.services.access.restricted_keys import (
    KEPT_KEY_RIGHTS,
    KEY_RULE_START,
    KeptKeyRight,
    KeyRuleStart,
)
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW

SAMPLES = [
    Sample(KEPT_KEY_RIGHTS, lambda key, number: KeptKeyRight(token_id=key, certificate_uid=str(number))),
    Sample(
        KEY_RULE_START, lambda _key, number: KeyRuleStart(at=NOW + timedelta(seconds=number), is_settled=True), [""]
    ),
]
