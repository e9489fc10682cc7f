"""Probing the certificate that a server presents, with direct TLS and with STARTTLS."""

from __future__ import annotations

import socket
import ssl
from contextlib import AsyncExitStack
from datetime import datetime, timedelta
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trustme

from acme_manager.agent.verification.probe import TlsProbeResult, verify_served_certificate
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.target import ProbeTarget, parse_probe_target
from acme_manager.common.util.clock import SystemClock
from tests.support.tls import authority
from tests.unit.agent.verification.scripted_server import LOCALHOST, Script, context, long_probe_timeout, server

__all__ = ["long_probe_timeout"]  # fixtures

LDAP_OK = bytes.fromhex("300c02010178070a010004000400")
LDAP_REFUSED = bytes.fromhex("308400000010020101788400000007 0a0102 0400 0400".replace(" ", ""))


def mysql(number: int, content: bytes) -> bytes:
    """Return a MySQL protocol packet."""
    return len(content).to_bytes(3, "little") + bytes([number]) + content


SCRIPTS: dict[str, Script] = {
    "": [],
    "smtp": [
        (b"", b"220-mail\r\n220 ready\r\n"),
        (b"EHLO [127.0.0.1]\r\n", b"250-mail\r\n250-SIZE\r\n250 STARTTLS\r\n"),
        (b"STARTTLS\r\n", b"220 go on\r\n"),
    ],
    "imap": [(b"", b"* OK [CAPABILITY IMAP4rev2] hello\r\n"), (b"a STARTTLS\r\n", b"* CAPABILITY x\r\na OK begin\r\n")],
    "pop3": [(b"", b"+OK\r\n"), (b"STLS\r\n", b"+OK begin\r\n")],
    "ldap": [(b"1.3.6.1.4.1.1466.20037", LDAP_OK)],
    "postgres": [(b"\x00\x00\x00\x08\x04\xd2\x16\x2f", b"S")],
    "mysql": [(b"", mysql(0, b"\n8.0.36\0" + b"1234" + b"8 octets\0" + b"\xff\xff")), (b"\x21" + bytes(23), b"")],
    "ftp": [(b"", b"220-files\r\n Authorized use only.\r\n220 ready\r\n"), (b"AUTH TLS\r\n", b"234 go on\r\n")],
    "rdp": [(b"\x0b\0\0\0", bytes.fromhex("03000013 0ed00000123400 021f080008000000"))],  # selects CredSSP
    "xmpp": [
        (b"version='1.0'>", b"<stream:stream><stream:features><starttls/></stream:features>"),
        (b"<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>", b"<proceed xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>"),
    ],
}


def leaf(name: str = "example.test", *, rsa: bool = False, ends: datetime | None = None) -> trustme.LeafCert:
    return authority().issue_cert(name, key_type=trustme.KeyType.RSA if rsa else trustme.KeyType.ECDSA, not_after=ends)


def pem(of: trustme.LeafCert) -> str:
    return of.cert_chain_pems[0].bytes().decode()


async def run_probe(at: ProbeTarget, protocol: str, expected: str, name: str = "example.test") -> TlsProbeResult:
    check = ProbeTarget(host=at.host, port=at.port, protocol=protocol)
    return await verify_served_certificate(check, expected, name=name, retry_timeout=0)


@pytest.mark.exhaustive
@pytest.mark.parametrize("protocol", SCRIPTS)
async def test_served_leaf_is_compared_with_the_expected_certificate(protocol: str) -> None:
    server_leaf, other = leaf(), leaf()
    async with server(context(server_leaf), SCRIPTS[protocol]) as at:
        served = await run_probe(at, protocol, pem(server_leaf))
        assert served.ok, served.message
        assert served.not_after is not None
        refused = await run_probe(at, protocol, pem(other))
        assert not refused.ok
        assert f"serial {served.serial}" in refused.message
        assert refused.serial == served.serial


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("protocol", "script", "reason"),
    [
        (
            "smtp",
            [(b"", b"220 x\r\n"), (b"EHLO [127.0.0.1]\r\n", b"250 x\r\n"), (b"STARTTLS\r\n", b"454 no\r\n")],
            "454 no",
        ),
        ("smtp", [(b"", b"220 x\r\n"), (b"EHLO [127.0.0.1]\r\n", b"250 x\r\n250 y\r\n")], ""),
        ("imap", [(b"", b"SSH-2.0\r\n")], "SSH-2.0"),
        ("imap", [(b"", b"* OK\r\n"), (b"a STARTTLS\r\n", b"a BAD what\r\n")], "a BAD what"),
        ("pop3", [(b"", b"x" * 9000)], "not a line"),
        ("smtp", [(b"", b"220-x\r\n" * 101)], "too many lines"),
        ("ldap", [(b"1466.20037", LDAP_REFUSED)], "result code 2"),
        ("ldap", [(b"1466.20037", b"HTTP/1.1 400\r\n")], "not LDAP"),
        ("ldap", [(b"1466.20037", b"\x30\x03\x02\x01\x01")], "not a StartTLS response"),
        ("postgres", [(b"\x16\x2f", b"N")], "does not support TLS"),
        ("mysql", [(b"", mysql(0, b"\n5\0" + bytes(30)))], "does not support TLS"),
        ("mysql", [(b"", b"220 ready\r\n")], "not MySQL"),
        ("ftp", [(b"", b"220 x\r\n"), (b"AUTH TLS\r\n", b"500 no\r\n")], "500 no"),
        ("rdp", [(b"\x0b\0\0\0", b"HTTP/1.1 400 Bad Request")], "not RDP"),
        ("rdp", [(b"\x0b\0\0\0", bytes.fromhex("0300000b 06d00000123400"))], "security layer"),
        ("rdp", [(b"\x0b\0\0\0", bytes.fromhex("03000013 0ed00000123400 0300080003000000"))], "failure code 3"),
        ("xmpp", [(b"'>", b"<stream:stream>" + b"x" * 9000)], "no '</stream:features>'"),
        ("", [(b"", b"220 this is no TLS\r\n")], "no TLS"),
    ],
)
async def test_probe_failure_gives_the_reason(protocol: str, script: Script, reason: str) -> None:
    server_leaf = leaf()
    async with server(context(server_leaf), script) as at:
        served = await run_probe(at, protocol, pem(server_leaf))
    assert served.is_failure
    assert reason in served.message
    assert served.not_after is None


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("protocol", "script", "reason"),
    [
        ("smtp", [(b"", b"421 4.7.0 too many connections\r\n")], "too many connections"),
        ("imap", [(b"", b"* BYE busy\r\n")], "BYE busy"),
        ("pop3", [(b"", b"-ERR busy\r\n")], "-ERR busy"),
        ("ftp", [(b"", b"530 not you\r\n")], "530 not you"),
        ("postgres", [(b"\x16\x2f", b"E")], "error"),
        ("mysql", [(b"", mysql(0, b"\xff\x6a\x04Host is not allowed"))], "'Host is not allowed'"),
        ("smtp", [(b"never", b"")], "sent no greeting within"),
    ],
)
async def test_probe_of_an_uncooperative_server_is_inconclusive(
    protocol: str, script: Script, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if b"never" in script[0]:
        monkeypatch.setattr("acme_manager.common.tls_probe.handshake._GREETING_TIMEOUT_SECONDS", 0.2)
    async with server(context(), script) as at:
        served = await run_probe(at, protocol, pem(leaf()))
    assert served.unverified
    assert not served.is_failure
    assert reason in served.message


@pytest.mark.exhaustive
async def test_database_probe_does_not_count_as_an_aborted_connection() -> None:
    user = b"acme-manager-check\0\0caching_sha2_password\0"
    login = [(user, mysql(3, b"\xfesha256_password\0")), (mysql(4, b""), mysql(5, b"\xff\x15\x04denied"))]
    tls, requests, done = context(leaf()), list[str](), trio.Event()
    tls.sni_callback = lambda _connection, name, _context: requests.append(name)
    async with server(tls, SCRIPTS["mysql"], login, done) as at:
        assert (await run_probe(at, "mysql", pem(leaf(rsa=True)))).is_failure
        with trio.fail_after(60):
            await done.wait()
    assert len(requests) == 1, "a handshake for a key that it doesn't have would fail"


async def test_mysql_without_tls_gets_a_login_before_the_connection_ends() -> None:
    login = (b"acme-manager-check\0\0caching_sha2_password\0", mysql(2, b"\xff\x15\x04denied"))
    received = bytearray()

    async def serve(stream: trio.SocketStream) -> None:
        await stream.send_all(mysql(0, b"\n5\0" + bytes(30)))
        while not received.endswith(login[0]):
            received.extend(await stream.receive_some())
        await stream.send_all(login[1])

    async with trio.open_nursery() as nursery:
        [listener] = await nursery.start(partial(trio.serve_tcp, serve, 0, host=LOCALHOST))
        check = ProbeTarget(host=LOCALHOST, port=listener.socket.getsockname()[1])
        assert "does not support TLS" in (await run_probe(check, "mysql", pem(leaf()))).message
        nursery.cancel_scope.cancel()
    assert received.endswith(login[0])
    assert (received[3], received[5] & 0x08) == (1, 0), "it is the first answer, and doesn't request TLS"


def sites(default: trustme.LeafCert, by_name: dict[str, trustme.LeafCert]) -> ssl.SSLContext:
    contexts = {name: context(certificate) for name, certificate in by_name.items()}
    front = context(default)
    front.sni_callback = lambda connection, name, _: setattr(connection, "context", contexts.get(name, front))
    return front


async def test_wildcard_is_verified_under_a_name_that_has_no_certificate_of_its_own() -> None:
    wildcard, www = leaf("*.example.test"), leaf("www.example.test")
    async with server(sites(wildcard, {"www.example.test": www})) as at:
        for neighbors in ([], [LeafCertificate.from_pem_chain(pem(www))]):
            assert (
                await verify_served_certificate(
                    at, pem(wildcard), name="*.example.test", retry_timeout=0, neighbors=neighbors
                )
            ).ok
        assert (await run_probe(at, "", pem(leaf("*.example.test")), "*.example.test")).status == "outdated"


async def test_host_in_check_must_get_the_certificate_if_it_is_covered() -> None:
    wildcard = leaf("*.example.test")
    trio.socket.set_custom_hostname_resolver(Names(LOCALHOST))
    async with server(sites(leaf("default.test"), {"shop.example.test": wildcard})) as at:
        for host, ok in (("shop.example.test", True), ("blog.example.test", False)):
            assert (await run_probe(ProbeTarget(host=host, port=at.port), "", pem(wildcard), "*.example.test")).ok == ok


async def test_other_names_may_be_served_elsewhere_but_not_with_an_outdated_certificate() -> None:
    predecessor = leaf("b.test")
    ours = authority().issue_cert("a.test", "b.test")
    async with server(sites(leaf("default.test"), {"a.test": ours})) as at:
        assert (await run_probe(at, "", pem(ours), "a.test")).ok
    async with server(sites(predecessor, {"a.test": ours})) as at:
        assert "different certificate for b.test" in (await run_probe(at, "", pem(ours), "a.test")).message


async def test_refused_connection_and_timeout_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.common.tls_probe.handshake.ATTEMPT_TIMEOUT_SECONDS", 0.2)
    expected = pem(leaf())
    async with server(context(), [(b"never", b"")]) as at:
        assert "no answer within" in (await run_probe(at, "", expected)).message
    assert "no answer: Connection refused" in (await run_probe(at, "", expected)).message


class Names(trio.abc.HostnameResolver):
    """A fake resolver with one name."""

    def __init__(self, *addresses: str) -> None:
        self.addresses = [*addresses]

    async def getaddrinfo(self, _: Any, port: Any, *__: Any) -> Any:
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in self.addresses]

    async def getnameinfo(self, *_: Any) -> Any:
        raise NotImplementedError


@pytest.mark.exhaustive
async def test_wrong_certificate_on_any_address_is_a_mismatch() -> None:
    server_leaf, tomorrow = leaf(), SystemClock().now() + timedelta(days=1)
    theirs = {"2": leaf(), "3": leaf("*.test"), "5": leaf(ends=tomorrow), "6": leaf("shop.test")}
    async with AsyncExitStack() as stack:
        at = await stack.enter_async_context(server(context(server_leaf)))
        for host, other in theirs.items():
            await stack.enter_async_context(server(context(other), host=f"127.0.0.{host}", port=at.port))
        name, others = ProbeTarget(host="www.example.test", port=at.port), ("127.0.0.2", "127.0.0.3")
        trio.socket.set_custom_hostname_resolver(Names("127.0.0.4", LOCALHOST))  # nothing listens on .4
        partly_served = await run_probe(name, "", pem(server_leaf))
        assert partly_served.unverified
        assert "at 127.0.0.4: no answer" in partly_served.message
        for last, expected_error in ((LOCALHOST, ""), ("127.0.0.5", "instead of"), ("127.0.0.6", "for shop.test)")):
            trio.socket.set_custom_hostname_resolver(Names(LOCALHOST, *others, last))
            served = await run_probe(name, "", pem(server_leaf))
            assert (served.ok, expected_error in served.message) == (not expected_error, True), served.message
            assert not expected_error or served.message.startswith(f"{name} at {last} serves a different certificate")


@pytest.mark.exhaustive
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_server_with_two_key_types_is_probed_for_the_expected_type(version: ssl.TLSVersion) -> None:
    ecdsa, rsa = leaf(), leaf(rsa=True)
    both, one_only = context(ecdsa, rsa), context(ecdsa)
    both.minimum_version = one_only.minimum_version = version
    async with server(both) as at:
        for certificate in (ecdsa, rsa):
            served = await run_probe(at, "", pem(certificate))
            assert served.ok, served.message
        assert (await run_probe(at, "", pem(leaf(rsa=True)))).is_failure
    async with server(one_only) as at:
        served = await run_probe(at, "", pem(rsa))
        assert served.is_failure
        assert "serves a different certificate" in served.message


@pytest.mark.exhaustive
async def test_result_is_unknown_if_openssl_cannot_select_the_key_type(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("acme_manager.common.tls_probe.handshake._OPENSSL_CONFIG_TEMPLATE", "{}")
    ecdsa, rsa = leaf(), leaf(rsa=True)
    both = context(ecdsa, rsa)
    both.minimum_version = ssl.TLSVersion.TLSv1_3
    async with server(both) as at:
        assert (await run_probe(at, "", pem(rsa))).unverified


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_server_requiring_a_client_certificate_can_be_probed(version: ssl.TLSVersion) -> None:
    server_leaf = leaf()
    tls = context(server_leaf)
    tls.verify_mode, tls.minimum_version, tls.maximum_version = ssl.CERT_REQUIRED, version, version
    authority().configure_trust(tls)
    async with server(tls) as at:
        assert (await run_probe(at, "", pem(server_leaf))).ok
        served = await run_probe(at, "", pem(leaf()))
        assert "serves a different certificate" in served.message


@pytest.mark.parametrize(
    ("name", "expected_sni"),
    [
        ("*.example.test", ["*.example.test"]),
        ("bücher.test", ["xn--bcher-kva.test"]),
        ("192.0.2.1", [None]),
    ],
)
async def test_certificate_name_is_sent_as_sni(name: str, expected_sni: list[str | None]) -> None:
    served, seen = leaf(name), list[str | None]()
    tls = context(served)
    tls.sni_callback = lambda _, name, __: seen.append(name)
    async with server(tls) as at:
        assert (await run_probe(at, "", pem(served), name)).ok
    assert seen == expected_sni


async def test_a_server_gets_a_moment_to_reload() -> None:
    old, new = leaf(), leaf()
    tls = context(old)
    async with server(tls) as at, trio.open_nursery() as nursery:

        async def reload() -> None:
            await trio.sleep(0.2)
            new.configure_cert(tls)

        nursery.start_soon(reload)
        assert (await verify_served_certificate(at, pem(new), name="example.test", retry_timeout=60)).ok


async def test_slow_service_is_still_probed_near_the_timeout(autojump_clock, monkeypatch) -> None:
    probe_times = []

    async def refuse_connection(*_, **_options):
        probe_times.append(trio.current_time())
        return Mock(is_failure=True, is_rejected=False)

    monkeypatch.setattr("acme_manager.agent.verification.probe._verify_all_addresses", refuse_connection)
    check = parse_probe_target("localhost:8443")
    await verify_served_certificate(check, pem(leaf()), name="example.test", retry_timeout=60)
    assert 50 <= probe_times[-1] - probe_times[0] <= 60
    assert len(probe_times) < 10


@pytest.mark.parametrize(
    ("text", "check"),
    [
        ("localhost:443", ProbeTarget(host="localhost", port=443)),
        ("[::1]:25/smtp", ProbeTarget(host="::1", port=25, protocol="smtp")),
        ("db.example:5432/postgres", ProbeTarget(host="db.example", port=5432, protocol="postgres")),
    ],
)
def test_probe_target_is_parsed_and_formatted(text: str, check: ProbeTarget) -> None:
    assert parse_probe_target(text) == check
    assert str(check) == text


@pytest.mark.parametrize("text", ["", "localhost", ":443", "localhost:0", "localhost:x", "a@b:1", "localhost:99999"])
def test_a_check_without_host_and_port_is_refused(text: str) -> None:
    with pytest.raises(InvalidRequest, match=r"host:port\[/protocol\]"):
        parse_probe_target(text)


def test_an_unknown_protocol_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="'gopher' is not a supported STARTTLS protocol: use one of smtp"):
        parse_probe_target("localhost:70/gopher")


async def test_check_fails_for_a_client_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.common.tls_probe.leaf._is_client_only", lambda _certificate: True)
    served = leaf()
    async with server(context(served)) as at:
        result = await run_probe(at, "", pem(served))
    assert not result.ok
    assert "serves a client certificate" in result.message


async def test_wildcard_is_checked_by_the_sites_of_its_server() -> None:
    wildcard = authority().issue_cert("example.test", "*.example.test")
    apex = leaf()
    tls = context(apex)

    def select_site(connection, name, _context) -> None:
        if name == "shop.example.test":
            connection.context = context(wildcard)

    tls.sni_callback = select_site
    neighbors = [LeafCertificate.from_pem_chain(pem(apex))]
    async with server(tls) as at:
        verify = partial(
            verify_served_certificate, at, pem(wildcard), name="example.test", neighbors=neighbors, retry_timeout=0
        )
        assert (await verify(site_names={"example.test", "shop.example.test"})).ok
        assert (await verify(site_names={"blog.example.test", "shop.example.test"})).is_rejected
        assert (await verify(site_names=())).unverified


async def test_check_of_a_mail_server_says_which_name_was_verified() -> None:
    certificate = authority().issue_cert("example.test", "mx.example.test")
    async with server(context(certificate), SCRIPTS["smtp"]) as at:
        result = await run_probe(at, "smtp", pem(certificate))
    (note,) = result.notes
    assert "was not asked for mx.example.test" in note
    assert "Only example.test was verified" in note
