"""Tests that the ACME listener's certificate is ordered once and renewed while the listener runs."""

from __future__ import annotations

import ssl

import trio
from cryptography import x509

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.net.memory_handshake import perform_in_memory_handshake
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.server.acme_server.server import AcmeTlsEndpoint
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.server.acme_server.harness import open_acme_test_server


async def served_serial(endpoint: AcmeTlsEndpoint) -> str:
    """Return the serial number of the certificate that the endpoint presents."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    context = await endpoint.wait_for_tls_context()
    assert context is not None
    return f"{x509.load_der_x509_certificate(perform_in_memory_handshake(context, client)).serial_number:x}"


async def suites(endpoint: AcmeTlsEndpoint) -> list[str]:
    context = await endpoint.wait_for_tls_context()
    assert context is not None
    return [cipher["name"] for cipher in context.get_ciphers()]


async def test_a_renewed_certificate_is_used_without_a_restart() -> None:
    async with (
        open_acme_test_server(common=CommonConfig(server_managed_keys=False)) as server,
        trio.open_nursery() as nursery,
    ):
        state = server.harness.state
        certificates = server.harness.certificates
        endpoint = AcmeTlsEndpoint(server.acme, state, certificates, server.harness.services.preflight)
        nursery.start_soon(endpoint.certificate.run_load_loop)
        nursery.start_soon(endpoint.certificate.run_order_loop)
        first = await served_serial(endpoint)
        assert [suite for suite in await suites(endpoint) if "GCM" not in suite and "POLY1305" not in suite] == []
        (own,) = [certificate for _, certificate in state.certificates.items()]
        assert (own.id.key, own.domain, own.serial) == (f"{SERVER_OWNER}/acme.house.test", "acme.house.test", first)
        renewed = await certificates.renew(own.id, "due")
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            while await served_serial(endpoint) == first:  # noqa: ASYNC110 it sets no event
                await trio.sleep(0.01)
        assert await served_serial(endpoint) == renewed.certificate.serial
        nursery.cancel_scope.cancel()
