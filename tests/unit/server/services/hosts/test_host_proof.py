"""A name reaches one host, something else or both, or the result is unknown."""

from __future__ import annotations

import errno
import itertools
from collections import Counter
from unittest import mock

import pytest

from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.hosts.sync import NameChallenge
from acme_manager.server.http01.name_challenge import probe_name_challenge
from acme_manager.server.services.hosts.access.host_proof import HostProof
from tests.fakes.web_network import open_web_network, respond

pytestmark = pytest.mark.exhaustive

NAME = "www.example.test"
CHALLENGE = NameChallenge(token="random-token", value="value")
PATH = ACME_CHALLENGE_PATH + CHALLENGE.token
IPV4, SECOND_IPV4, IPV6 = "192.0.2.1", "192.0.2.2", "2001:db8::1"
PROOF = respond(200, CHALLENGE.value)
TO_PORT_443 = respond(301, location=f"http://{NAME}:443{PATH}")
TO_OTHER_NAME = respond(301, location=f"http://other.test{PATH}")


@pytest.fixture
async def network():
    async with open_web_network() as network:
        network.sites[IPV4, 443] = lambda _request: PROOF
        yield network


def serve_in_turn(network, address, *responses):
    cycle = itertools.cycle(responses)
    network.sites[address, 80] = lambda _request: next(cycle)


async def check(*addresses):
    return await HostProof(probe_name_challenge, CHALLENGE).check_name(NAME, addresses)


@pytest.mark.parametrize(
    ("responses", "status", "reason"),
    [
        ([PROOF], "reaches_host", "reaches this host"),
        ([TO_PORT_443], "reaches_host", "reaches this host"),
        ([PROOF, *[respond(429)] * 7], "reaches_host", "reaches this host"),
        ([respond(404, CHALLENGE.value)], "elsewhere", "status 404"),
        ([respond(200, f"a {CHALLENGE.value}")], "elsewhere", "status 200"),
        ([respond(302, location="https://parked.test/")], "elsewhere", "without the challenge token"),
        ([PROOF, PROOF, PROOF, respond(404)], "shared", "reaches this host; 192.0.2.1 reaches another host"),
        ([respond(404), PROOF], "shared", "reaches this host"),
        ([PROOF, TO_OTHER_NAME], "shared", "another name"),
        ([TO_OTHER_NAME], "unreachable", "to http://other.test, which is another name"),
        ([respond(303, location=f"http://{NAME}:443{PATH}")], "unreachable", "status 303"),
        ([respond(403)], "unreachable", "error page (status 403)"),
        ([respond(502)], "unreachable", "error page (status 502)"),
        ([b""], "unreachable", "closed without an answer"),
    ],
)
async def test_answers_at_one_address_decide_the_status(network, responses, status, reason):
    serve_in_turn(network, IPV4, *responses)
    result = await check(IPV4)
    assert (result.status, reason in result.detail) == (status, True), result
    assert {request.headers["Host"].removesuffix(":443") for request in network.requests} == {NAME}


@pytest.mark.parametrize(
    ("ipv4_response", "other_address", "other_response", "status"),
    [
        (PROOF, IPV6, None, "reaches_host"),
        (TO_PORT_443, IPV6, None, "reaches_host"),
        (TO_PORT_443, IPV6, TO_PORT_443, "reaches_host"),
        (PROOF, IPV6, TO_PORT_443, "unreachable"),
        (PROOF, IPV6, b"", "unreachable"),
        (PROOF, IPV6, respond(404), "shared"),
        (respond(404), IPV6, None, "elsewhere"),
        (PROOF, SECOND_IPV4, None, "unreachable"),
        (respond(404), SECOND_IPV4, None, "unreachable"),
    ],
)
async def test_only_a_closed_ipv6_address_has_a_fallback(network, ipv4_response, other_address, other_response, status):
    serve_in_turn(network, IPV4, ipv4_response)
    if other_response is not None:
        serve_in_turn(network, other_address, other_response)
    assert (await check(other_address, IPV4)).status == status


async def test_server_without_an_ipv6_route_needs_an_ipv4_answer(network):
    serve_in_turn(network, IPV4, TO_PORT_443)
    errors = {IPV6: OSError(errno.ENETUNREACH, "Network is unreachable")}
    with mock.patch("acme_manager.server.http01.ca_request._find_route_error", errors.get):
        assert [(await check(IPV6, IPV4)).status, (await check(IPV6)).status] == ["reaches_host", "unreachable"]
    assert (IPV6, 80) not in network.connections


async def check_many_names():
    proof = HostProof(probe_name_challenge, CHALLENGE)
    names = [f"site{number:02}.test" for number in range(100)]
    results = await map_concurrently(lambda name: proof.check_name(name, [IPV4]), names, max_concurrency=32)
    return {result.status for result in results}


async def test_every_name_behind_a_load_balancer_is_shared(network):
    request_counts = Counter()

    def balance(request):
        """Alternate between two machines. The last names get the first machine many times in a row."""
        name = request.headers["Host"]
        request_counts[name] += 1
        return respond(404) if request_counts[name] % (20 if name.startswith("site9") else 2) == 0 else PROOF

    network.sites[IPV4, 80] = balance
    assert await check_many_names() == {"shared"}


async def test_host_with_many_names_gets_few_repeated_requests(network):
    serve_in_turn(network, IPV4, PROOF)
    assert await check_many_names() == {"reaches_host"}
    assert len(network.requests) < 200
