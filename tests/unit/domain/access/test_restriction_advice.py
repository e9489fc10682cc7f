"""Advice for restricted tokens says what those tokens can do."""

from __future__ import annotations

import pytest

from acme_manager.common.errors import NameNotAllowed
from acme_manager.domain.access.restrictions import check_token_restrictions
from acme_manager.domain.access.token import Token
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate


@pytest.mark.parametrize(("issuer", "allowed"), [("main", "(*.shop.example)"), ("private", "(main)")])
def test_refusal_lists_what_the_token_allows(issuer: str, allowed: str) -> None:
    token = Token(id="1", token_hash="hash", username="shop", scope=(), issuers=("main",), domains=("*.shop.example",))
    certificate = Certificate(owner="shop", issuer=issuer, domain="payroll.test")
    with pytest.raises(NameNotAllowed) as refusal:
        check_token_restrictions(token, issuer, certificate.identifiers)
    assert allowed in str(refusal.value)


def test_advice_about_removed_names_needs_no_permission_to_silence() -> None:
    assert "silence" not in get_runbook_entry("lost names").advice
