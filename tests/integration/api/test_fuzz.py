"""Fuzzes every route over real HTTP: the server must always respond, and never with a 5xx status."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from functools import partial
from typing import Any

import attrs
import httpx
import pytest
import schemathesis
import trio
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from schemathesis import GenerationMode, checks
from schemathesis.core.result import Ok
from schemathesis.specs.openapi import checks as openapi_checks

from acme_manager.common.config.model import Flags
from acme_manager.server.http_server.listener.server import run_http_server
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.fakes.dns import MemoryLookup
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import reject_challenge_lookup

pytestmark = [pytest.mark.exhaustive, pytest.mark.starts_first]

_FUZZ = settings(
    deadline=None,
    phases=[Phase.generate],
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)

# Not the checks that expect every body outside the schema to fail: unknown and null members are accepted, as in Go.
_CHECKS = [
    checks.not_a_server_error,
    openapi_checks.status_code_conformance,
    openapi_checks.content_type_conformance,
    openapi_checks.response_headers_conformance,
    openapi_checks.response_schema_conformance,
]


@attrs.frozen
class Served:
    url: str
    bearer: dict[str, str]


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    """A node in memory behind a real port, in a thread of its own since the fuzzers block."""
    servers: list[Served] = []
    ready = threading.Event()
    stop: list[Any] = []

    async def run() -> None:
        stopping = trio.Event()
        stop.append(partial(trio.lowlevel.current_trio_token().run_sync_soon, stopping.set))
        async with open_api(lookup=MemoryLookup({})) as api, trio.open_nursery() as nursery:
            flags = Flags(listen_address="127.0.0.1:0")
            (url,) = await nursery.start(
                partial(
                    run_http_server,
                    api.app,
                    flags,
                    stopping,
                    tls=ServerTlsManager(flags),
                    find_challenge_certificate=reject_challenge_lookup,
                )
            )
            servers.append(Served(url, api.token()))
            ready.set()

    thread = threading.Thread(target=trio.run, args=(run,))
    thread.start()
    try:
        assert ready.wait(WAIT_TIMEOUT_SECONDS)
        yield servers[0]
    finally:
        stop[0]()
        thread.join(WAIT_TIMEOUT_SECONDS)
        assert not thread.is_alive()


@pytest.mark.parametrize("mode", list(GenerationMode))
def test_no_route_fails_on_valid_or_invalid_input(served: Served, mode: GenerationMode) -> None:
    """Each answer's status, type, headers and body are checked against the OpenAPI document too."""
    description = schemathesis.openapi.from_url(f"{served.url}/swagger/doc.json", timeout=WAIT_TIMEOUT_SECONDS)
    operations = [result.ok() for result in description.get_all_operations() if isinstance(result, Ok)]
    assert len(operations) > 15
    for operation in operations:
        if mode is GenerationMode.NEGATIVE and not operation.body and not operation.query:
            continue  # there is nothing to get wrong

        @given(case=operation.as_strategy(generation_mode=mode))
        @settings(_FUZZ, max_examples=max(1, _FUZZ.max_examples // 10))  # there are many routes
        def check(case: schemathesis.Case[Any]) -> None:
            case.call_and_validate(headers={**served.bearer, **ADMIN}, timeout=WAIT_TIMEOUT_SECONDS, checks=_CHECKS)

        check()


_PATHS = st.lists(
    st.sampled_from(["api", "v1", "certificate", "token", "metadata", "self", "..", "", "%00", "%2e", "%ff", "%F0%9F"])
    | st.text(alphabet=st.characters(min_codepoint=0x21, max_codepoint=0x7E, exclude_characters="?#%"), max_size=20),
    max_size=7,
).map("/".join)
_BODIES = st.binary(max_size=200) | st.sampled_from(
    [b"{}", b"null", b"[]", b'{"domain": "a", "issuer": "test"}', b'{"csr": "\\ud800"}', b"[" * 5000]
)


@given(
    method=st.sampled_from(["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "BREW"]),
    path=_PATHS,
    query=st.text(alphabet=st.characters(min_codepoint=0x21, max_codepoint=0x7E, exclude_characters="#"), max_size=30),
    body=_BODIES,
    authorization=st.none() | st.binary(max_size=30).map(lambda raw: raw.decode("latin1")),
)
@settings(_FUZZ, max_examples=3 * _FUZZ.max_examples)
def test_arbitrary_requests_cause_no_server_error(
    served: Served, method: str, path: str, query: str, body: bytes, authorization: str | None
) -> None:
    answer = _send_raw(served, method, f"/{path}?{query}", body, authorization)
    status = int(answer.split(b" ", 2)[1])
    assert 200 <= status < 500, answer


@given(
    sent=st.lists(
        st.binary(max_size=300) | st.sampled_from([b"GET / HTTP/1.1\r\n", b"\r\n", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"])
    )
)
@_FUZZ
def test_arbitrary_bytes_do_not_crash_the_server(served: Served, sent: list[bytes]) -> None:
    trio.run(_send_and_hang_up, served.url, b"".join(sent))
    assert (
        httpx.get(f"{served.url}/health", verify=False, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS).status_code
        == 200
    )


def _send_raw(served: Served, method: str, target: str, body: bytes, authorization: str | None) -> bytes:
    """Send a request over a raw socket, since HTTP clients normalize their input."""
    value = served.bearer["Authorization"] if authorization is None else "".join(c for c in authorization if c >= " ")
    head = (
        f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {value}\r\nConnection: close\r\n"
        f"X-API-Key: admin\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    return trio.run(_exchange, served.url, head.encode("latin1") + body)


async def _exchange(url: str, request: bytes) -> bytes:
    host, _, port = url.partition("//")[2].rpartition(":")
    received = b""
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(request)
            while data := await stream.receive_some(65536):
                received += data
    return received


async def _send_and_hang_up(url: str, data: bytes) -> None:
    host, _, port = url.partition("//")[2].rpartition(":")
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            try:
                await stream.send_all(data)
                await stream.send_eof()
                while await stream.receive_some(65536):
                    pass
            except trio.BrokenResourceError:
                pass
