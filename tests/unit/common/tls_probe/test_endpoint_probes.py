"""Probes of unusual servers: a probe reads the certificate, or its error names the setting to change."""

from __future__ import annotations

import ssl

import pytest
import trustme

from acme_manager.common.tls_probe.advice import ProbeError, describe_check_failure, describe_endpoint_failure
from acme_manager.common.tls_probe.endpoint import EndpointProber
from acme_manager.common.tls_probe.starttls import (
    PlainTextAnswer,
    ProbeInconclusive,
    ProbeTimedOut,
    TlsHandshakeRefused,
    TlsUnavailable,
)
from acme_manager.common.tls_probe.target import parse_probe_target
from acme_manager.domain.endpoints.address_policy import LOOPBACK_ONLY
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.probe_report import AddressProbeReport
from tests.unit.agent.verification.scripted_server import context, long_probe_timeout, server  # noqa: F401 a fixture

NAME = "device.example.test"
REFUSED = TlsUnavailable("no answer: Connection refused")
REFUSED.__cause__ = ConnectionRefusedError()


async def probe(port: int, server_name: str = "") -> AddressProbeReport:
    endpoint = MonitoredEndpoint(owner="alice", host="127.0.0.1", port=port, server_name=server_name)
    (report,) = (await EndpointProber().probe(endpoint, LOOPBACK_ONLY)).addresses
    return report


@pytest.mark.exhaustive
async def test_server_that_requires_a_name_is_read_after_following_the_advice() -> None:
    tls = context(trustme.CA().issue_cert(NAME))
    tls.sni_callback = lambda _connection, name, _context: (
        None if name == NAME else ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
    )
    async with server(tls) as target:
        for server_name in ("", "other.example.test"):
            assert "(--server-name)" in (await probe(target.port, server_name)).error
        assert (await probe(target.port, NAME)).chain


@pytest.mark.parametrize(
    ("address", "error", "ending"),
    [
        ("host:25", PlainTextAnswer("no TLS"), "(--starttls smtp)"),
        ("host:5432", TlsHandshakeRefused("closed"), "(--starttls postgres)"),
        ("host:143/smtp", TlsUnavailable("the server answered '* OK'"), "(--starttls imap)"),
        ("host:465/smtp", ProbeInconclusive("no greeting"), "(omit --starttls)"),
        ("host:2525", PlainTextAnswer("no TLS"), "(--starttls). Otherwise, check the port"),
        ("host:25/smtp", ProbeInconclusive("busy"), "busy"),
        ("host:447/smtp", ProbeTimedOut("no answer"), "(omit --starttls)"),
        ("host:25/smtp", ProbeTimedOut("no answer"), "no answer"),
        ("host:443", TlsHandshakeRefused("closed"), "ciphers, enable AES"),
        ("host:25", REFUSED, "Connection refused"),
    ],
)
def test_failure_names_the_protocol_setting_only_if_it_can_help(address: str, error: ProbeError, ending: str) -> None:
    assert describe_endpoint_failure(parse_probe_target(address), NAME, error).endswith(ending)


@pytest.mark.parametrize(("check", "corrected"), [("mx:25", "mx:25/smtp"), ("mx:465/smtp", "mx:465")])
def test_failure_of_a_check_gives_the_corrected_address(check: str, corrected: str) -> None:
    assert f"write {corrected} in 'check'" in describe_check_failure(
        parse_probe_target(check), TlsUnavailable("no answer")
    )


def test_refused_check_of_an_address_says_how_to_correct_the_check() -> None:
    target = parse_probe_target("127.0.0.1:443")
    assert "name and port that clients use in 'check'" in describe_check_failure(target, TlsHandshakeRefused("closed"))
    assert describe_check_failure(target, REFUSED) == str(REFUSED)
