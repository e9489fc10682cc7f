"""The problems of a chain that an endpoint serves."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from acme_manager.domain.certificates.client_validation import TrustStore, validate_as_client
from acme_manager.domain.endpoints.certificate_rules import ServedChain, find_certificate_problems
from tests.fakes.hierarchy import make_ca

NOW = datetime(2026, 6, 1, tzinfo=UTC)


@pytest.mark.parametrize(("is_retired", "code"), [(True, "endpoint_rejected"), (False, "endpoint_untrusted")])
def test_retired_root_is_an_outage_and_unknown_root_is_a_risk(is_retired: bool, code: str) -> None:
    root = make_ca("Root")
    issuing = make_ca("Issuing", root)
    trust = TrustStore([], retired_roots=[root.certificate] if is_retired else [])
    verdict = validate_as_client([issuing.issue("www.example.com"), issuing.certificate], NOW, trust=trust)
    (problem,) = find_certificate_problems(ServedChain(verdict=verdict), NOW, allow_untrusted=False)
    assert (problem.code, problem.is_outage) == (code, is_retired)
