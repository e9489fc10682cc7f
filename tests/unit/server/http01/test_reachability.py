"""The HTTP-01 reachability check predicts the result of a CA's request."""

from __future__ import annotations

import errno
import itertools
from ipaddress import ip_network
from unittest import mock

import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PROBE_TOKEN, RELAY_WITHOUT_SERVER
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.server.http01.ca_request import RedirectTargets
from acme_manager.server.http01.reachability import check_http01_reachability
from tests.fakes.dns import MemoryLookup
from tests.fakes.web_network import open_web_network, respond

NAME = "www.example.test"
PATH = ACME_CHALLENGE_PATH + PROBE_TOKEN
IPV4, SECOND_IPV4, IPV6 = "192.0.2.1", "192.0.2.2", "2001:db8::1"
ALLOWED, INTERNAL = "198.51.100.1", "10.0.0.1"
OWN_RESPONSE = respond(404, f'{{"detail": "{ChallengeNotFound(PROBE_TOKEN)}"}}')
TO_PORT_443 = respond(301, location=f"http://{NAME}:443{PATH}")


@pytest.fixture
async def network():
    async with open_web_network() as network:
        yield network


def serve(network, response, address=IPV4, port=80):
    network.sites[address, port] = lambda _request: response


async def check(*addresses):
    lookup = MemoryLookup({"other.test A": [ALLOWED], "internal.test A": [INTERNAL]})
    lookup.failing.add("broken.test")
    lookup.silent.add("slow.test")
    common = CommonConfig(endpoint_networks=(ip_network(ALLOWED),))
    redirect_targets = RedirectTargets.from_config(lookup.list_addresses, common)
    return await check_http01_reachability(NAME, addresses or [IPV4], redirect_targets)


async def test_request_has_the_headers_of_a_ca(network):
    serve(network, OWN_RESPONSE)
    result = await check()
    assert (result.ok, result.detail, result.remedy) == (True, f"{IPV4} reaches this server", "")
    (request,) = network.requests
    assert (request.target, request.headers["Host"], request.headers["Accept"]) == (PATH, NAME, "*/*")
    assert "acme-manager/" in request.headers["User-Agent"]


@pytest.mark.parametrize(
    ("response", "ok", "fault", "expected_text"),
    [
        (respond(404, "nginx"), False, Http01Fault.NO_ROUTE, "to this server, but answers with status 404"),
        (respond(200, "Welcome!"), False, Http01Fault.NO_ROUTE, "but answers with status 200"),
        (respond(502), False, Http01Fault.ROUTE_FAILS, "with status 502"),
        (respond(502, RELAY_WITHOUT_SERVER.decode()), False, Http01Fault.RELAY_CUT_OFF, "can't reach this server"),
        (b"nonsense\r\n\r\n", None, None, "is not HTTP/1.1"),
        (b"", None, None, "closed without an answer"),
    ],
)
async def test_result_describes_the_responding_server(network, response, ok, fault, expected_text):
    serve(network, response)
    result = await check()
    assert (result.ok, result.fault, result.failed_address, result.closed_addresses) == (ok, fault, IPV4, ())
    assert expected_text in result.detail
    assert result.final_url == f"http://{NAME}{PATH}"
    assert "CNAME" not in result.remedy


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("status", "location", "ok", "expected_text"),
    [
        *((status, f"http://other.test{PATH}", True, "reaches this server") for status in (301, 302, 307, 308)),
        (301, f"http://{ALLOWED}{PATH}", True, "reaches this server"),
        (303, f"http://other.test{PATH}", False, "with status 303"),
        (301, f"https://{NAME}:8443{PATH}", False, "only to ports 80 and 443"),
        (301, f"ftp://{NAME}{PATH}", False, "only HTTP and HTTPS"),
        (301, PATH, False, "in a loop"),
        (301, "/admin", False, "without the challenge token"),
        (301, "https://other.test/blog/", False, "https://other.test without the challenge token"),
        (301, f"http://gone.test{PATH}", False, "neither an A nor an AAAA record"),
        (301, f"http://`id`.test{PATH}", False, "%60id%60.test, which is not a valid name"),
        (301, f"http://[::{PATH}", False, "invalid URL"),
        (301, f"http://broken.test{PATH}", None, "broken.test can't be looked up"),
        (301, f"http://internal.test{PATH}", None, "add its network to common.endpoint_networks"),
        (301, f"http://{INTERNAL}{PATH}", None, "outside the allowed networks"),
    ],
)
async def test_redirects_follow_the_rules_of_a_ca_and_of_endpoints(network, status, location, ok, expected_text):
    serve(network, respond(status, location=location))
    serve(network, OWN_RESPONSE, ALLOWED)
    result = await check()
    assert (result.ok, result.has_external_redirect, expected_text in result.detail) == (ok, ok is None, True), result
    assert network.connections == ([(IPV4, 80), (ALLOWED, 80)] if ok else [(IPV4, 80)])


async def test_moved_site_fails_with_a_final_url_without_secrets(network):
    serve(network, respond(301, location=f"http://user:secret@other.test{PATH}?session=secret"))
    serve(network, respond(404), ALLOWED)
    result = await check()
    assert (result.ok, result.fault, result.failed_address) == (False, Http01Fault.REDIRECTED, IPV4)
    assert result.final_url == f"http://other.test{PATH}"
    assert network.requests[-1].headers["Host"] == "other.test"


async def test_slow_lookup_of_a_redirect_is_not_blamed_on_the_site(network, autojump_clock):
    autojump_clock.autojump_threshold = 0.2
    serve(network, respond(301, location=f"http://slow.test{PATH}"))
    result = await check()
    assert (result.ok, "DNS lookup has failed" in result.detail) == (None, True)


@pytest.mark.parametrize(
    ("addresses", "count", "ok"),
    [([IPV4], 9, True), ([IPV4], 10, False), ([IPV6, IPV4], 4, True), ([IPV6, IPV4], 5, False)],
)
async def test_redirects_and_fallbacks_share_ten_requests(network, addresses, count, ok):
    responses = iter([*(respond(302, location=f"{PATH}?{number}") for number in range(count)), OWN_RESPONSE])
    network.sites[IPV4, 80] = lambda _request: next(responses)
    assert (await check(*addresses)).ok is ok


async def test_redirect_chooses_no_path_at_another_address(network):
    serve(network, respond(301, location=f"http://{NAME}:443/admin?{PROBE_TOKEN}"))
    serve(network, respond(200), IPV6, 443)
    await check(IPV6, IPV4)
    assert (IPV6, 443) not in network.connections


@pytest.mark.parametrize(("name", "ok"), [("other.test", True), ("internal.test", None)])
async def test_redirect_to_another_name_falls_back_only_to_an_allowed_address(network, name, ok):
    lookup = MemoryLookup({"other.test A": [ALLOWED], "internal.test A": [INTERNAL], f"{name} AAAA": [IPV6]})
    common = CommonConfig(endpoint_networks=(ip_network(ALLOWED), ip_network(IPV6)))
    serve(network, respond(301, location=f"http://{name}{PATH}"))
    serve(network, OWN_RESPONSE, ALLOWED)
    result = await check_http01_reachability(NAME, [IPV4], RedirectTargets.from_config(lookup.list_addresses, common))
    assert result.ok is ok
    assert network.connections == [(IPV4, 80), (IPV6, 80), *([(ALLOWED, 80)] if ok else [])]


def validate_as_lets_encrypt(responses):
    """Return the result by the rules of Boulder's va/http.go. None stands for a closed port."""
    response = responses[IPV6, 80]
    if response is None:
        response = responses[IPV4, 80]
    if response == TO_PORT_443:
        response = responses[IPV6, 443]
        if response is None:
            response = responses[IPV4, 443]
    return response == OWN_RESPONSE


@pytest.mark.exhaustive
async def test_check_never_passes_where_lets_encrypt_fails_and_passes_where_all_open_ports_work(network):
    sockets = [(IPV6, 80), (IPV6, 443), (IPV4, 80), (IPV4, 443)]
    for combination in itertools.product([None, b"", respond(404), TO_PORT_443, OWN_RESPONSE], repeat=len(sockets)):
        responses = dict(zip(sockets, combination, strict=True))
        network.sites.clear()
        for (address, port), response in responses.items():
            if response is not None:
                serve(network, response, address, port)
        result = await check(IPV6, IPV4)
        is_valid = validate_as_lets_encrypt(responses)
        assert is_valid or not result.ok, responses
        if is_valid and responses[IPV4, 80] in {None, responses[IPV6, 80], OWN_RESPONSE}:
            assert result.ok, responses


@pytest.mark.parametrize(("ipv6_port", "ipv4_response"), [(443, TO_PORT_443), (80, OWN_RESPONSE)])
async def test_ipv6_fault_without_a_fallback_fails_with_its_own_advice(network, ipv6_port, ipv4_response):
    serve(network, ipv4_response)
    serve(network, OWN_RESPONSE, IPV4, 443)
    serve(network, b"", IPV6, ipv6_port)
    result = await check(IPV6, IPV4)
    assert (result.ok, "does not fall back to IPv4" in result.detail) == (False, True)
    assert result.remedy == f"make the web server answer at {IPV6} as it does over IPv4, or delete that AAAA record"


async def test_many_closed_ipv6_addresses_leave_room_for_the_fallback(network):
    serve(network, OWN_RESPONSE)
    assert (await check(*(f"2001:db8::{number}" for number in range(1, 9)), IPV4)).ok


@pytest.mark.parametrize(("response", "ok"), [(respond(404), False), (b"", None)])
async def test_working_address_does_not_outweigh_another_open_address(network, response, ok):
    serve(network, OWN_RESPONSE)
    serve(network, response, SECOND_IPV4)
    result = await check(IPV4, SECOND_IPV4)
    assert (result.ok, result.reached_addresses, result.failed_address) == (ok, (IPV4,), SECOND_IPV4)


async def test_link_local_address_is_not_probed(network):
    result = await check("fe80::1")
    assert (result.ok, result.detail, network.connections) == (None, "a CA can't connect to the address fe80::1", [])


async def test_port_is_closed_only_if_no_address_accepts_a_connection(network):
    result = await check(IPV4, SECOND_IPV4)
    assert (result.ok, result.closed_addresses) == (None, (IPV4, SECOND_IPV4))
    assert "port 80 is open" in result.remedy
    serve(network, TO_PORT_443)
    result = await check(IPV4, SECOND_IPV4)
    assert (result.ok, result.fault, result.closed_addresses) == (None, Http01Fault.REDIRECTED, ())


async def test_port_that_drops_packets_is_closed(network, autojump_clock):
    network.silent.add(IPV4)
    result = await check()
    assert (result.ok, result.closed_addresses) == (None, (IPV4,))
    assert "does not answer" in result.detail


async def test_server_without_a_route_neither_reports_a_closed_port_nor_prefers_ipv6(network):
    error = OSError(errno.ENETUNREACH, "Network is unreachable")
    serve(network, TO_PORT_443)
    serve(network, OWN_RESPONSE, IPV4, 443)
    with mock.patch("acme_manager.server.http01.ca_request._find_route_error", {IPV6: error}.get):
        result = await check(IPV6)
        assert (result.ok, result.closed_addresses) == (None, ())
        assert (await check(IPV6, IPV4)).ok
