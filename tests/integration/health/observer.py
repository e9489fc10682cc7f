"""A TLS client that uses no code of the product. OpenSSL validates with the root and the CRL of the CA itself."""

from __future__ import annotations

import enum
import ssl

import trio

from tests.integration.health.fleet import PORTS, Host
from tests.parts.openbao import OpenBao
from tests.parts.program import PATIENCE

_HANDSHAKES_AT_SHARED_PORT = 40


class Answer(enum.Enum):
    CURRENT = enum.auto()
    OUTDATED = enum.auto()  # still accepted, but the certificate will expire
    REJECTED = enum.auto()
    NONE = enum.auto()  # the service is reloading


async def observe(bao: OpenBao, host: Host, current_serial: str) -> set[Answer]:
    """Return the answers that clients get from the services of a host."""
    trust_file = host.agent.folder / "observer.pem"
    root_and_crl = [(await bao.api("GET", f"pki/cert/{name}"))["data"]["certificate"] for name in ("ca", "crl")]
    trust_file.write_text("\n".join(root_and_crl))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(trust_file)
    context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    ports = [PORTS["nginx"], *[PORTS["haproxy"]] * (_HANDSHAKES_AT_SHARED_PORT if host.leftover else 1)]
    return {await _shake_hands(context, host, port, current_serial) for port in ports}


async def _shake_hands(context: ssl.SSLContext, host: Host, port: int, current_serial: str) -> Answer:
    try:
        with trio.fail_after(PATIENCE):
            async with await trio.open_tcp_stream(host.address, port) as connection:
                tls = trio.SSLStream(connection, context, server_hostname=host.domain)
                await tls.do_handshake()
                serial = tls.getpeercert()["serialNumber"]
    except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
        return Answer.REJECTED if isinstance(error.__cause__, ssl.SSLCertVerificationError) else Answer.NONE
    return Answer.CURRENT if int(serial, 16) == int(current_serial, 16) else Answer.OUTDATED
