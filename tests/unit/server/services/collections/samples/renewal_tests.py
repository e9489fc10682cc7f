"""The results of renewal tests."""

from datetime import timedelta

from acme_manager.domain.renewal.renewal_tests import RenewalTestOutcome, RenewalTestResult
from acme_manager.server.services.preflight.results import RENEWAL_TEST_RESULTS
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_result(key, number):
    return RenewalTestResult(
        certificate_uid="0123456789abcdef",
        version="1",
        tested_at=NOW + timedelta(seconds=number),
        outcome=RenewalTestOutcome.PASSED,
        passed_names={"caa": (key, str(number))},
    )


SAMPLES = [Sample(RENEWAL_TEST_RESULTS, make_result)]
