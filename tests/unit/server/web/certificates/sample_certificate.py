"""A node with one certificate, and the forms of that certificate."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.server.http_server.forwarding.forward import ForwardingTimeouts
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.api.socket_server import Follower
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import Browser, Form

EXAMPLE = CertificateId("alice", "test", "example.com")
EXAMPLE_FIELDS = {"owner": "alice", "issuer": "test", "domain": "example.com"}
EXAMPLE_QUERY = "owner=alice&issuer=test&domain=example.com"


@asynccontextmanager
async def open_with_certificate(**facts: object) -> AsyncIterator[tuple[Api, StoredCertificate]]:
    """Open a node on which Alice has a certificate."""
    cluster = Follower()
    cluster.leading = True
    async with open_api(cluster=cluster, waits=ForwardingTimeouts(leader_election=0.05, retry_delay=0.01)) as api:
        yield api, await api.services.certificates.actions.request(ALICE, certificate_params(**facts))


async def form_on(browser: Browser, page: str, query: str = EXAMPLE_QUERY) -> Form:
    return (await browser.get(f"{page}?{query}")).form(page)
