"""Properties of parsing ACME problem documents: no CA response causes a crash."""

from __future__ import annotations

import contextlib
import json
from datetime import UTC, datetime

import httpx
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.errors import AcmeManagerError
from acme_manager.server.issuance.documents import (
    UnreadableResponse,
    format_problem,
    parse_authorization,
    parse_order,
    parse_order_identifiers,
    parse_problem,
)
from acme_manager.server.issuance.responses import build_response_error, find_acme_problem
from acme_manager.server.issuance.transport import CaResponse

scalars = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=20)
names = st.sampled_from(
    ["type", "title", "detail", "status", "identifier", "value", "subproblems", "challenges", "authorizations", "error"]
)
documents = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(names | st.text(max_size=5), inner, max_size=8)
)


def make_response(body: bytes, status: int) -> CaResponse:
    headers = httpx.Headers({"Replay-Nonce": "abc"})
    return CaResponse(status, headers, body, datetime(2026, 1, 1, tzinfo=UTC), httpx.URL("https://ca.test/"))


@given(documents, st.integers(100, 599))
def test_any_document_is_read_or_is_none(document: object, status: int) -> None:
    problem = parse_problem(document, status)
    response = make_response(json.dumps(document).encode(), status)
    assert isinstance(build_response_error("ca", "new order", response), AcmeManagerError)
    if problem is not None:
        assert format_problem(problem)
        assert str(problem)


@given(st.binary(max_size=200), st.integers(400, 599))
def test_any_body_is_read_or_is_none(body: bytes, status: int) -> None:
    assert str(build_response_error("ca", "new order", make_response(body, status)))


@given(st.dictionaries(names, documents))
def test_any_resource_is_read_or_unreadable(document: dict[str, object]) -> None:
    for read in (
        lambda: parse_order(document, "u"),
        lambda: parse_order_identifiers(document),
        lambda: parse_authorization(document, "u"),
    ):
        with contextlib.suppress(UnreadableResponse):
            read()


def test_subproblem_list_is_truncated() -> None:
    wide = {"type": "x", "detail": "d" * 10_000, "subproblems": [{"type": "y"}] * 1000}
    problem = find_acme_problem(make_response(json.dumps(wide).encode(), 400))
    assert problem is not None
    assert len(problem.subproblems) == 100
    assert len(problem.detail) == 2000
    deep: dict[str, object] = {"type": "x"}
    for _ in range(50):
        deep = {"type": "x", "subproblems": [deep]}
    parsed = parse_problem(deep)
    assert parsed is not None
    assert parsed.subproblems[0].subproblems[0].subproblems[0].subproblems == ()
    assert find_acme_problem(make_response(b'{"type":' * 100_000, 400)) is None
