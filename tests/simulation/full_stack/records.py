"""Directed scenarios for the records that the random workload leaves out.

Each kind of record gets an acknowledged change. A disruption then hides that change from some nodes, and requests that
depend on the change must either see it or get status 503.
"""

from __future__ import annotations

import json
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import httpx
import trio

from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.server.issuance.jws import AccountKey, build_external_account_binding
from tests.consistency.checker import MAX_READ_STALENESS_SECONDS
from tests.simulation.full_stack.cluster import ACME_SERVER_URL, API_KEY, ISSUER, Cluster, Node, run_concurrently
from tests.simulation.full_stack.network import ALL_PORTS, API_PORT, GOSSIP_PORT
from tests.simulation.full_stack.vault import WriteFault

_AS_ADMINISTRATOR = {"X-API-Key": API_KEY}
_REPLICATION_SECONDS = 2.0
_WRITE_START_TIMEOUT_SECONDS = 2.0
_DOMAIN = "host.example.com"
CERTIFICATE_PATH = f"/api/v1/certificate/{ISSUER}/{_DOMAIN}"
_WEBHOOK = {"type": "webhook", "url": "https://receiver.test/", "signing_secret": "whsec_" + "A" * 32}
_RECREATED_RECORDS = {"/api/v1/team/recreated": {"names": ["*.example.com"]}, "/api/v1/receivers/recreated": _WEBHOOK}


class RecordCheck(ABC):
    """A change to one kind of record, and the requests that reveal whether a node knows about the change."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.violations: list[str] = []
        self.is_disrupted = True

    @abstractmethod
    async def prepare(self, node: Node) -> None:
        """Create the records that will be changed."""

    @abstractmethod
    async def change(self, node: Node) -> None:
        """Make the change, and return as soon as the change is acknowledged."""

    @abstractmethod
    async def send_writes(self, node: Node) -> None:
        """Send writes, which must see the change immediately."""

    @abstractmethod
    async def send_reads(self, node: Node) -> None:
        """Send reads, which must see the change after the longest permitted staleness."""

    def expect_status(self, request: str, response: httpx.Response, statuses: Collection[int]) -> bool:
        """Record a violation if the status is wrong. Return True if the response has one of the expected statuses."""
        if response.status_code in statuses:
            return True
        if not (response.status_code == 503 and self.is_disrupted):
            self.report(response, f"{request} got status {response.status_code} instead of {sorted(statuses)}")
        return False

    def report(self, response: httpx.Response, problem: str) -> None:
        """Record a violation by the node that sent the response."""
        violation = f"{self.cluster.get_node(response.url.host).name}: {problem}"
        self.cluster.trace(f"VIOLATION: {violation}")
        self.violations.append(violation)


class Logout(RecordCheck):
    """A session is logged out. A copy of its cookie must be useless."""

    async def prepare(self, node: Node) -> None:
        async with self.cluster.create_client(node.host) as browser:
            login_page = await browser.get("/ui/login")
            form = {"secret": API_KEY, "form_token": _find_form_token(login_page)}
            login = await browser.post("/ui/login", data=form)
            self._cookie = {"Cookie": f"acme_manager_session={login.cookies['acme_manager_session']}"}
            self._form_token = _find_form_token(await browser.get("/ui/teams"))

    async def change(self, node: Node) -> None:
        response = await self._submit_form(node, "/ui/logout")
        assert "ended" in response.headers["Location"]

    async def send_writes(self, node: Node) -> None:
        response = await self._submit_form(node, "/ui/team", owner=f"team-of-{node.name}")
        self._expect_login_prompt("a form with a logged-out session", response)

    async def send_reads(self, node: Node) -> None:
        self._expect_login_prompt(
            "a page request with a logged-out session", await node.client.get("/ui/teams", headers=self._cookie)
        )

    async def _submit_form(self, node: Node, path: str, **fields: str) -> httpx.Response:
        return await node.client.post(path, data={"form_token": self._form_token, **fields}, headers=self._cookie)

    def _expect_login_prompt(self, request: str, response: httpx.Response) -> None:
        if self.expect_status(request, response, {303, 401}) and response.is_redirect:
            location = response.headers["Location"]
            if "login" not in location:
                self.report(response, f"{request} was accepted, and led to {location}")


class InstallCommands(RecordCheck):
    """One install command is used, and must never work again. Another command is created, and must work."""

    async def prepare(self, node: Node) -> None:
        await create_certificate(node, "hosts")
        self._used_code = await self._create_code(node)

    async def change(self, node: Node) -> None:
        self._new_code = await self._create_code(node)
        enrollment = await self._send_code(node, self._used_code, host="first")
        self._as_host = {"Authorization": f"Bearer {enrollment.raise_for_status().json()['token']}"}

    async def send_writes(self, node: Node) -> None:
        self.expect_status("a used install command", await self._send_code(node, self._used_code, host="second"), {409})
        self.expect_status("a new install command", await self._send_code(node, self._new_code), {200})

    async def send_reads(self, node: Node) -> None:
        response = await node.client.get(CERTIFICATE_PATH, headers=self._as_host)
        self.expect_status("a download by an enrolled host", response, {200})

    async def _create_code(self, node: Node) -> str:
        response = await node.client.post(
            "/api/v1/enrollments?owner=hosts",
            json={"issuer": ISSUER, "domain": _DOMAIN},
            headers={**_AS_ADMINISTRATOR, "X-Forwarded-Proto": "https"},  # install commands require HTTPS
        )
        return response.raise_for_status().json()["enrollment_token"]

    async def _send_code(self, node: Node, code: str, **fields: str) -> httpx.Response:
        """Redeem the code if `host` is given, and otherwise only look the code up."""
        return await node.client.post("/api/v1/invitation/host", json={"code": code, **fields})


class _AcmeClient:
    def __init__(self) -> None:
        self.key = AccountKey.from_private_key(generate_private_key(KeyType.EC256))
        self.account_url = ""

    async def register(self, node: Node, eab: dict[str, str]) -> None:
        url = f"{ACME_SERVER_URL}/acme/new-account"
        binding = build_external_account_binding(self.key, url, eab["kid"], eab["hmac_key"])
        response = await self.post(node, url, {"termsOfServiceAgreed": True, "externalAccountBinding": binding})
        self.account_url = response.raise_for_status().headers["Location"]

    async def place_order(self, node: Node) -> httpx.Response:
        identifiers = [{"type": "dns", "value": f"{node.name}.example.com"}]
        return await self.post(node, f"{ACME_SERVER_URL}/acme/new-order", {"identifiers": identifiers})

    async def post(self, node: Node, url: str, payload: Any = None) -> httpx.Response:
        nonce_response = await node.client.head("/acme/new-nonce")
        if not nonce_response.is_success:
            return nonce_response
        content = b"" if payload is None else json.dumps(payload).encode()
        body = self.key.sign_jws(url, content, nonce=nonce_response.headers["Replay-Nonce"], kid=self.account_url)
        path = url.removeprefix(ACME_SERVER_URL)
        return await node.client.post(path, content=body, headers={"Content-Type": "application/jose+json"})


class AcmeAccounts(RecordCheck):
    """One ACME account is deactivated, and must be refused. Another account is registered, and must work."""

    async def prepare(self, node: Node) -> None:
        token = await _create_token(node, "acme-clients")
        response = await node.client.post(f"/api/v1/token/{token['id']}/acme-key", headers=_AS_ADMINISTRATOR)
        self._eab = response.raise_for_status().json()
        self._deactivated = _AcmeClient()
        self._new = _AcmeClient()
        await self._deactivated.register(node, self._eab)

    async def change(self, node: Node) -> None:
        await self._new.register(node, self._eab)
        response = await self._deactivated.post(node, self._deactivated.account_url, {"status": "deactivated"})
        response.raise_for_status()

    async def send_writes(self, node: Node) -> None:
        self.expect_status("an order of a deactivated account", await self._deactivated.place_order(node), {401, 403})
        self.expect_status("an order of a new account", await self._new.place_order(node), {201})

    async def send_reads(self, node: Node) -> None:
        response = await self._deactivated.post(node, f"{self._deactivated.account_url}/orders")
        self.expect_status("a list of a deactivated account's orders", response, {401, 403})
        response = await self._new.post(node, f"{self._new.account_url}/orders")
        self.expect_status("a list of a new account's orders", response, {200})


class Receivers(RecordCheck):
    """One receiver is created, and a partial update must find its URL. Another receiver is deleted."""

    async def prepare(self, node: Node) -> None:
        (await self._send(node, "PUT", "deleted", _WEBHOOK)).raise_for_status()

    async def change(self, node: Node) -> None:
        (await self._send(node, "PUT", "new", _WEBHOOK)).raise_for_status()
        (await self._send(node, "DELETE", "deleted")).raise_for_status()

    async def send_writes(self, node: Node) -> None:
        update = {"min_severity": "critical"}
        self.expect_status("a partial update of a new receiver", await self._send(node, "PUT", "new", update), {200})
        response = await self._send(node, "PUT", "deleted", update)
        self.expect_status("a partial update of a deleted receiver", response, {400})

    async def send_reads(self, node: Node) -> None:
        if self.is_disrupted:
            return  # the limit on staleness applies to credentials, and a receiver is not a credential
        self.expect_status("a read of a new receiver", await self._send(node, "GET", "new"), {200})
        self.expect_status("a read of a deleted receiver", await self._send(node, "GET", "deleted"), {404})

    async def _send(self, node: Node, method: str, name: str, body: Any = None) -> httpx.Response:
        return await node.client.request(method, f"/api/v1/receivers/{name}", json=body, headers=_AS_ADMINISTRATOR)


class RecreatedRecords(RecordCheck):
    """A team and a receiver are written after attempts to delete them, and must exist from then on."""

    async def prepare(self, node: Node) -> None:
        await self.change(node)

    async def change(self, node: Node) -> None:
        for path, body in _RECREATED_RECORDS.items():
            (await node.client.put(path, json=body, headers=_AS_ADMINISTRATOR)).raise_for_status()

    async def send_writes(self, node: Node) -> None:
        for path in _RECREATED_RECORDS:
            response = await node.client.put(path, json={}, headers=_AS_ADMINISTRATOR)
            self.expect_status(f"a partial update of {path}", response, {200, 204})

    async def send_reads(self, node: Node) -> None:
        for path in _RECREATED_RECORDS:
            self.expect_status(f"a read of {path}", await node.client.get(path, headers=_AS_ADMINISTRATOR), {200})


async def find_record_violations(scenario_name: str, cluster: Cluster) -> list[str]:
    """Change records during a disruption, check again after the recovery, and return all violations."""
    disruption, kinds = RECORD_SCENARIOS[scenario_name]
    checks = [kind(cluster) for kind in kinds]
    await _run_on_nodes([check.prepare for check in checks], [await cluster.wait_for_leader()])
    await trio.sleep(_REPLICATION_SECONDS)
    await disruption(cluster, checks)
    await cluster.wait_until_healthy()
    await trio.sleep(MAX_READ_STALENESS_SECONDS)
    for check in checks:
        check.is_disrupted = False
    await _run_on_nodes([check.send_reads for check in checks], cluster.nodes)
    await _run_on_nodes([check.send_writes for check in checks], cluster.nodes)
    return [violation for check in checks for violation in check.violations]


async def crash_leader(cluster: Cluster, checks: Sequence[RecordCheck]) -> None:
    """Kill the leader right after the changes, whose gossip is lost."""
    leader = await cluster.wait_for_leader()
    with cluster.block(leader, [GOSSIP_PORT]):
        await _run_on_nodes([check.change for check in checks], [leader])
        cluster.crash(leader)
    await _check_during_disruption(checks, cluster.list_other_nodes(leader))
    cluster.start(leader)


async def cut_off_follower(ports: Sequence[int], cluster: Cluster, checks: Sequence[RecordCheck]) -> None:
    """Block a follower's ports while the leader makes the changes."""
    leader = await cluster.wait_for_leader()
    follower = cluster.rng.choice(cluster.list_other_nodes(leader))
    with cluster.block(follower, ports):
        await _run_on_nodes([check.change for check in checks], [leader])
        await _check_during_disruption(checks, [follower])


async def change_on_cut_off_follower(cluster: Cluster, checks: Sequence[RecordCheck]) -> None:
    """Make the changes on a follower that reaches only storage, and kill the follower. Only logouts work that way."""
    follower = cluster.rng.choice(cluster.list_other_nodes(await cluster.wait_for_leader()))
    with cluster.block(follower, [GOSSIP_PORT, API_PORT]):
        await _run_on_nodes([check.change for check in checks], [follower])
        cluster.crash(follower)
    await _check_during_disruption(checks, cluster.list_other_nodes(follower))
    cluster.start(follower)


async def delay_deletions(cluster: Cluster, checks: Sequence[RecordCheck]) -> None:
    """Let a crashed leader's deletions reach storage only after the next leader has written the same records."""
    leader = await cluster.wait_for_leader()
    follower = cluster.rng.choice(cluster.list_other_nodes(leader))
    with ExitStack() as late_requests:
        async with trio.open_nursery() as nursery:
            for path in _RECREATED_RECORDS:
                interception = late_requests.enter_context(
                    cluster.vault.intercept_write(WriteFault.REQUEST_LATE, "/recreated")
                )
                nursery.start_soon(partial(follower.client.delete, path, headers=_AS_ADMINISTRATOR))
                with trio.fail_after(_WRITE_START_TIMEOUT_SECONDS):
                    await interception.triggered.wait()
            cluster.crash(leader)
        cluster.start(leader)
        await _run_on_nodes([check.change for check in checks], [await cluster.wait_until_healthy()])
    await trio.sleep(_REPLICATION_SECONDS)
    await cluster.restart_from_storage()


_ALL_KINDS = (Logout, InstallCommands, AcmeAccounts, Receivers)
RECORD_SCENARIOS = {
    "crash-with-gossip-lost": (crash_leader, _ALL_KINDS),
    "follower-without-gossip": (partial(cut_off_follower, (GOSSIP_PORT,)), _ALL_KINDS),
    "follower-partitioned": (partial(cut_off_follower, ALL_PORTS), _ALL_KINDS),
    "logout-on-cut-off-follower": (change_on_cut_off_follower, (Logout,)),
    "late-deletions": (delay_deletions, (RecreatedRecords,)),
}


async def _check_during_disruption(checks: Sequence[RecordCheck], nodes: Sequence[Node]) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_run_on_nodes, [check.send_writes for check in checks], nodes)
        await trio.sleep(MAX_READ_STALENESS_SECONDS)
        await _run_on_nodes([check.send_reads for check in checks], nodes)


async def _run_on_nodes(steps: Iterable[Callable[[Node], Awaitable[None]]], nodes: Sequence[Node]) -> None:
    await run_concurrently(partial(step, node) for step in steps for node in nodes)


async def create_certificate(node: Node, owner: str) -> dict[str, str]:
    """Create a token and the certificate at `CERTIFICATE_PATH`, and return the headers that present the token."""
    token = await _create_token(node, owner)
    headers = {"Authorization": f"Bearer {token['token']}"}
    response = await node.client.post(
        "/api/v1/certificate", json={"issuer": ISSUER, "domain": _DOMAIN}, headers=headers
    )
    response.raise_for_status()
    return headers


async def _create_token(node: Node, owner: str) -> dict[str, Any]:
    body = {"username": owner, "scope": ["create", "read", "update"], "domains": ["*.example.com"]}
    response = await node.client.post("/api/v1/token", json=body, headers=_AS_ADMINISTRATOR)
    return response.raise_for_status().json()


def _find_form_token(page: httpx.Response) -> str:
    match = re.search(r'name="form_token" value="([^"]+)"', page.raise_for_status().text)
    assert match, f"{page.url} has no form"
    return match[1]
