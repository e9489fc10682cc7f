from __future__ import annotations

import json

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.request_bodies import (
    LabelParams,
    OperationParams,
    PreflightResult,
    RenewParams,
    RevocationReason,
    TokenParams,
    merge_results_by_name,
    parse_revocation_reason,
)
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.http_server.requests.bodies import decode_json_body


@pytest.mark.parametrize(
    ("text", "reason"),
    [("", None), ("KEYcompromise", RevocationReason.keyCompromise), ("4", RevocationReason.superseded)],
)
def test_a_reason_has_a_name_and_a_number(text: str, reason: RevocationReason | None) -> None:
    assert parse_revocation_reason(text) is reason


def test_unknown_revocation_reason_error_lists_valid_reasons() -> None:
    with pytest.raises(InvalidRequest, match=r"keyCompromise \(1\)"):
        parse_revocation_reason("7")


def test_a_certificate_has_a_name_or_an_issuer_and_a_domain() -> None:
    assert RenewParams(name="n").to_certificate_id("alice") == CertificateId("alice", name="n")
    assert RenewParams(issuer="i", domain="d").to_certificate_id("alice") == CertificateId("alice", "i", "d")
    for incomplete, where in ((RenewParams(issuer="i"), "domain"), (RenewParams(domain="d"), "issuer")):
        with pytest.raises(InvalidRequest) as caught:
            incomplete.to_certificate_id("alice")
        assert caught.value.validation_errors[0].where == where


@pytest.mark.parametrize(
    ("key", "suggestion"),
    [
        ("domain", "domains"),
        ("Domain", "domains"),
        ("domians", "domains"),
        ("allowedDomains", "domains"),
        ("domain_names", "domains"),
        ("sans", "domains"),
        ("issuer", "issuers"),
        ("scopes", "scope"),
        ("expire", "duration"),
        ("expires", "duration"),
        ("ttl", "duration"),
        ("rateLimitMaxRequests", "rate_limit_max_requests"),
    ],
)
def test_misnamed_token_field_is_rejected_with_suggestion(key: str, suggestion: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        decode_json_body(json.dumps({"username": "a", key: "x"}).encode(), TokenParams)
    assert caught.value.where == key
    assert str(caught.value).startswith(f"unknown field '{key}'")
    assert str(caught.value).endswith(f"did you mean '{suggestion}'?")


def test_label_params_copy_the_selection() -> None:
    change = LabelParams.from_selection(OperationParams(owners=("web",), names=("*.example",)), add=("team=web",))
    assert change == LabelParams(owners=("web",), names=("*.example",), add=("team=web",))


def test_long_name_list_is_truncated() -> None:
    assert format_truncated_name_list(range(10)) == "0, 1, 2, 3, 4, 5, 6, 7, 8, 9"
    assert format_truncated_name_list(range(12)) == "0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 2 more"


def test_identical_preflight_results_are_merged() -> None:
    good = PreflightResult(check="dns", ok=True, detail="fine")
    bad = PreflightResult(check="dns", ok=False, detail="away")
    merged = merge_results_by_name([("a", good), ("b", bad), ("c", good)])
    assert [(result.ok, result.detail) for result in merged] == [(True, "a, c: fine"), (False, "b: away")]
