"""A test site: one node as a real process, with a real CA, storage and DNS server."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import attrs
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.certificates.keys import KeyType, create_csr, generate_private_key
from acme_manager.domain.certificates.names import parse_identifier
from tests.support.faults import FaultProxy, fault_proxy
from tests.support.node import Node, node
from tests.support.program import WAIT_TIMEOUT_SECONDS, steady_port
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.openbao import OpenBao, openbao
from tests.support.servers.pebble import Pebble, pebble

ZONES = {"example.test": "zonesub TXT", "auth.test": "zonesub ANY"}
RECORDS = {
    "example.test": [
        "* A 127.0.0.1",
        "@ A 127.0.0.1",
        "xn--bcher-kva A 127.0.0.1",
        "_acme-challenge.delegated CNAME delegated.auth.test.",
    ]
}


@attrs.frozen(kw_only=True)
class Site:
    """The running servers. The node reaches the CA, and optionally storage, through a proxy that can inject faults."""

    bao: OpenBao
    ca: Pebble
    dns: DnsServer
    node: Node
    to_ca: FaultProxy
    to_bao: FaultProxy | None


@asynccontextmanager
async def open_site(
    folder: Path,
    *,
    issuer: dict[str, Any] | None = None,
    storage_proxy: bool = False,
    **options: Any,
) -> AsyncIterator[Site]:
    """Start a node with its servers. `issuer` has extra settings for the issuers; `options` are passed to `node`.

    There are two issuers on the same Pebble: `pebble` by dns-01, `web` by http-01. Only a site with `storage_proxy`
    has `to_bao`, because the proxy takes a fifth of a site's CPU time.
    """
    http_port = steady_port("site")
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        dns = await enter(bind(folder, ZONES, records=RECORDS))
        bao = await enter(openbao(folder))
        ca = await enter(pebble(folder, dns=dns.at, http_port=http_port))
        to_ca = await enter(fault_proxy(ca.directory.removesuffix("/dir")))
        to_bao = await enter(fault_proxy(bao.url)) if storage_proxy else None
        common = {
            "ca_dir_url": f"{to_ca.url}/dir",
            "ca_bundle": str(ca.ca_pem),
            "overall_request_limit": 1000,  # effectively unlimited
            "max_orders": 8,  # with more, Pebble can hang
            **(issuer or {}),
        }
        issuers = {
            "pebble": {**common, "dns_challenge": "rfc2136"},
            "web": {**common, "http_challenge": "kvring"},
        }
        through = attrs.evolve(bao, url=to_bao.url) if to_bao else bao
        # Pebble validates http-01 at the node's own listener.
        running = await enter(node(folder, bao=through, issuers=issuers, dns=dns, port=http_port, **options))
        yield Site(bao=bao, ca=ca, dns=dns, node=running, to_ca=to_ca, to_bao=to_bao)


@contextmanager
def case(*what: object) -> Iterator[None]:
    """Label one of several cases that share an expensive setup, so that an error names its case."""
    try:
        yield
    except Exception as error:
        error.add_note(f"in the case {what}")
        raise


def leaf(certificate: dict[str, Any]) -> x509.Certificate:
    """Parse the leaf certificate of an API response."""
    return x509.load_pem_x509_certificate(certificate["cert"].encode())


def names(certificate: dict[str, Any]) -> set[str]:
    """Return the subject alternative names of the certificate in an API response."""
    alternative_names = leaf(certificate).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return {str(name.value) for name in alternative_names}


def csr_for(*wanted: str, key_type: KeyType = KeyType.EC256) -> str:
    """Return a CSR with a new key, encoded as the API expects."""
    der = create_csr(generate_private_key(key_type), [parse_identifier(name) for name in wanted])
    return base64.b64encode(x509.load_der_x509_csr(der).public_bytes(Encoding.PEM)).decode()


async def nothing_left(site: Site, *hosts: str) -> None:
    """Assert that no challenge TXT record of these hosts and no order record remain."""
    for host in hosts:
        assert await site.dns.txt(f"_acme-challenge.{host}") == set()
    assert await site.bao.keys("certificates/.acme-manager/orders") == []


async def eventually(holds: Callable[[], Awaitable[object]], within: float = WAIT_TIMEOUT_SECONDS) -> None:
    """Wait until a condition in another process holds. Raises trio.TooSlowError otherwise."""
    pause = 0.05
    with trio.fail_after(within):
        while not await holds():
            await trio.sleep(pause)
            pause = min(1.3 * pause, 0.4)  # each poll takes CPU time that the other process needs
