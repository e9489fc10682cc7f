"""Tests that the cost of a query for one owner or certificate does not depend on other owners' data."""

from __future__ import annotations

import sys
from collections import Counter

import pytest

from acme_manager.domain.certificates.certificate import Certificate
from tests.unit.server.api.harness import Api, open_api

pytestmark = pytest.mark.exhaustive

_OTHERS = 1000
_PATHS = (
    "/api/v1/certificate/metadata",
    "/api/v1/certificate/metadata?limit=2&offset=1",
    "/api/v1/certificate/metadata?q=host&sort=-domain",
    "/api/v1/certificate/metadata?issuer=test&domain=host1.example",
    "/api/v1/certificate/attempts?issuer=test&domain=host1.example",
    "/api/v1/events?wait=0",
    "/certificates",
    "/ui/",
    "/ui/certificate?owner=alice&issuer=test&domain=host1.example",
    "/ui/certificates",
    "/ui/find?q=host1",
    "/ui/hosts",
    "/ui/inventory",
)


def _add_certificates(api: Api, owner: str, number: int) -> None:
    for index in range(number):
        certificate = Certificate(owner=owner, issuer="test", domain=f"host{index}.example", fingerprint=f"{index}")
        api.harness.state.certificates.put(certificate.key, certificate)


async def _count_calls(api: Api, path: str, headers: dict[str, str]) -> int:
    """Return the number of function calls needed to serve a request with warm caches."""
    for _ in range(2):
        assert (await api.client.get(path, headers=headers)).status_code == 200
    seen = Counter[str]()
    sys.setprofile(lambda _frame, event, _argument: seen.update((event,)))
    try:
        await api.client.get(path, headers=headers)
    finally:
        sys.setprofile(None)
    return seen["call"] + seen["c_call"]


async def test_query_cost_is_independent_of_other_owners() -> None:
    async with open_api() as api:
        headers = api.token()
        _add_certificates(api, "alice", 5)
        _add_certificates(api, "bob", 5)
        before = {path: await _count_calls(api, path, headers) for path in _PATHS}
        _add_certificates(api, "bob", _OTHERS)
        for path in _PATHS:
            assert await _count_calls(api, path, headers) < before[path] + _OTHERS * 0.7, path


async def test_page_cost_depends_on_page_size() -> None:
    async with open_api() as api:
        headers, path = api.token(), "/api/v1/certificate/metadata?limit=5"
        _add_certificates(api, "alice", 10)
        before = await _count_calls(api, path, headers)
        _add_certificates(api, "alice", _OTHERS)
        assert await _count_calls(api, path, headers) < before + _OTHERS * 0.7
