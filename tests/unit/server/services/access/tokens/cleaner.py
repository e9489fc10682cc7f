from __future__ import annotations

from functools import partial

from prometheus_client import CollectorRegistry

from acme_manager.server.services.access.tokens.cleanup import ExpiredTokenCleaner
from acme_manager.server.services.impact.model import ImpactAction
from tests.unit.server.services.harness import Harness


def make_token_cleaner(harness: Harness, registry: CollectorRegistry) -> ExpiredTokenCleaner:
    analyze_revocations = partial(harness.services.impact.analyze_tokens, action=ImpactAction.REVOKE)
    return ExpiredTokenCleaner(harness.tokens, harness.cluster, registry, harness.audit, analyze_revocations)
