"""A TLS client that uses no code of the product. OpenSSL validates with the root and the CRL of the CA itself."""

from __future__ import annotations

import enum
import ssl
from pathlib import Path

import trio

from tests.integration.health.fleet import PORTS, Host
from tests.support.intermediate_ca import read_root
from tests.support.key_exchange import use_fast_key_exchange
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.openbao import OpenBao

_HANDSHAKES_AT_SHARED_PORT = 40


class Answer(enum.Enum):
    CURRENT = enum.auto()
    OUTDATED = enum.auto()  # still accepted, but the certificate will expire
    REJECTED = enum.auto()
    NONE = enum.auto()  # the service is reloading


async def observe(bao: OpenBao, host: Host, current_serial: str) -> set[Answer]:
    """Return the answers that clients get from the services of a host."""
    client = await create_client(bao, host.agent.folder)
    ports = [PORTS["nginx"], *[PORTS["haproxy"]] * (_HANDSHAKES_AT_SHARED_PORT if host.leftover else 1)]
    answers = set()
    for port in ports:
        result = await fetch_serial(client, host.address, port, host.domain)
        if isinstance(result, Answer):
            answers.add(result)
        else:
            answers.add(Answer.CURRENT if result == int(current_serial, 16) else Answer.OUTDATED)
    return answers


async def create_client(bao: OpenBao, folder: Path, *, rsa_only: bool = False) -> ssl.SSLContext:
    """Return an ordinary client, or an old client that supports no ECDSA certificates."""
    trust_file = folder / "observer.pem"
    crl = (await bao.api("GET", "pki/cert/crl"))["data"]["certificate"]
    trust_file.write_text(f"{await read_root(bao)}\n{crl}")
    client = use_fast_key_exchange(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    client.load_verify_locations(trust_file)
    client.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    if rsa_only:
        client.maximum_version = ssl.TLSVersion.TLSv1_2
        client.set_ciphers("ECDHE+aRSA+AESGCM")
    return client


async def fetch_serial(client: ssl.SSLContext, address: str, port: int, name: str) -> int | Answer:
    """Return the serial number of the certificate that a client accepts for a name, or else REJECTED or NONE."""
    try:
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            async with await trio.open_tcp_stream(address, port) as connection:
                tls = trio.SSLStream(connection, client, server_hostname=name)
                await tls.do_handshake()
                return int(tls.getpeercert()["serialNumber"], 16)
    except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
        return Answer.REJECTED if isinstance(error.__cause__, ssl.SSLCertVerificationError) else Answer.NONE
