"""Clients that continuously write and read through every node and record the responses."""

from __future__ import annotations

import base64
import random
from collections.abc import Sequence
from typing import Any

import attrs
import httpx
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.server.http_server.requests.request import HOP_HEADER
from tests.consistency.records import OWNER_PREFIX
from tests.integration.cluster.api_requests import certificate_request, path_of
from tests.integration.cluster.history import Outcome, Write
from tests.integration.cluster.observers import key_of, short
from tests.support.cluster import ZONE
from tests.support.node import AS_ADMINISTRATOR, Node

OWNER = "alice"
_WRITE_TIMEOUT_SECONDS = 20.0  # seconds for one answer
_PAUSE = (0.1, 1.0)  # seconds between two requests of a writer: more would only keep the processor busy
_KEYS = 4  # certificates per writer; beyond that, it changes and deletes more than it creates
_TRIES = 3  # of a request with an unknown outcome
_NOTHING_DONE = ("/not-leader", "/no-quorum", "/ring-not-ready", "/operation-in-progress")
_READ_INTERVAL_SECONDS = 0.25  # seconds
_READ_TIMEOUT_SECONDS = 10.0
# On a busy machine, a node can lose contact with the leader and storage for a while, and must then refuse to confirm a
# token. The simulation checks in virtual time that an election alone refuses no read.
_MAX_UNCONFIRMED_SECONDS = 15.0

_CERTIFICATES = "/api/v1/certificate"
_METADATA = f"{_CERTIFICATES}/metadata"
_TOKENS = "/api/v1/token"


def state_of(key: str, labels: str) -> str:
    """Return the state that distinguishes one certificate request from another."""
    return f"{key} {labels}"


@attrs.define
class _Certificate:
    """As its writer believes it to be."""

    domain: str
    csr: str = ""
    certain: bool = True  # which key it has


class Writer:
    """Makes, changes and deletes certificates and tokens of its own, through nodes at random."""

    def __init__(self, name: str, nodes: Sequence[Node], rng: random.Random, pause_factor: float) -> None:
        self._pause_factor = pause_factor
        self.writes: list[Write] = []
        self.acknowledged: dict[str, str] = {}  # by request ID
        self._name, self._nodes, self._rng = name, nodes, rng
        self._made = 0
        self._certificates: dict[str, _Certificate] = {}
        self._tokens: dict[str, str] = {}  # ids by user

    async def run(self) -> None:
        """Go on until cancelled."""
        while True:
            action = self._rng.choices(
                [self._make, self._renew, self._relabel, self._delete, self._make_token, self._delete_token],
                [2 if len(self._certificates) < _KEYS else 0, 2, 4, 1, 2, 1],
            )[0]
            await action()
            await trio.sleep(self._pause_factor * self._rng.uniform(*_PAUSE))

    async def _make(self) -> None:
        self._made += 1
        certificate = _Certificate(f"{self._name}-{self._made}.{ZONE}")
        self._certificates[certificate.domain] = certificate
        await self._issue("POST", certificate)

    async def _renew(self) -> None:
        if self._certificates:
            await self._issue("PUT", self._rng.choice(list(self._certificates.values())))

    async def _issue(self, method: str, certificate: _Certificate) -> None:
        """Ask for a certificate with a key that no other has."""
        self._made += 1
        body = certificate_request(certificate.domain, labels=f"v={self._made}")
        key = key_of(_der(body["csr"]))
        await self._write(method, _CERTIFICATES, certificate.domain, state_of(key, body["labels"]), body)
        outcome = self.writes[-1].outcome
        if outcome is Outcome.UNKNOWN:
            certificate.certain = False  # and a rejection of the next request does not change that
        elif outcome is Outcome.DONE:
            certificate.csr, certificate.certain = body["csr"], True
        elif outcome is Outcome.REFUSED and method == "POST":
            self._certificates.pop(certificate.domain, None)

    async def _relabel(self) -> None:
        """Change what needs no CA; for that it has to be certain which key the certificate has."""
        certain = [candidate for candidate in self._certificates.values() if candidate.certain and candidate.csr]
        if not certain:
            return
        certificate = self._rng.choice(certain)
        self._made += 1
        labels = f"v={self._made}"
        body = {"issuer": "pebble", "domain": certificate.domain, "csr": certificate.csr, "labels": labels}
        state = state_of(key_of(_der(certificate.csr)), labels)
        await self._write("PUT", _CERTIFICATES, certificate.domain, state, body)

    async def _delete(self) -> None:
        if not self._certificates:
            return
        certificate = self._certificates.pop(self._rng.choice(list(self._certificates)))  # its name is not used again
        # A 404 after an interrupted attempt proves the deletion only if no order can still create the certificate.
        tries = _TRIES if certificate.certain and certificate.csr else 1
        query = self._rng.choice(["", "?revoke=true"])
        await self._write("DELETE", path_of(certificate.domain) + query, certificate.domain, None, tries=tries)

    async def _make_token(self) -> None:
        """For a user of its own, by whom it is known even if its id remains unknown. It is not asked for twice."""
        self._made += 1
        user = f"{self._name}-{self._made}"
        answer = await self._write("POST", _TOKENS, token_of(user), "there", {"username": user, "scope": ["read"]}, 1)
        if answer is not None and answer.is_success:
            self._tokens[user] = str(answer.json()["id"])

    async def _delete_token(self) -> None:
        if self._tokens:
            user = self._rng.choice(list(self._tokens))
            await self._write("DELETE", f"{_TOKENS}/{self._tokens.pop(user)}", token_of(user), None)

    async def _write(
        self,
        method: str,
        path: str,
        key: str,
        state: str | None,
        body: dict[str, Any] | None = None,
        tries: int = _TRIES,
    ) -> httpx.Response | None:
        """Ask, and if it remains unknown what became of it perhaps again; note it down as one write."""
        number = len(self.writes)
        self.writes.append(Write(key, state, Outcome.UNKNOWN))  # should the campaign end meanwhile
        answer, attempts = None, list[str]()
        for attempt in range(tries):
            answer = await self._ask(method, path, body, attempts)
            outcome = _outcome(answer, method, again=attempt > 0)
            certain = outcome is Outcome.DONE or (outcome is Outcome.REFUSED and attempt == 0)
            self.writes[number] = Write(key, state, outcome if certain else Outcome.UNKNOWN, "; ".join(attempts))
            if certain:
                break
            await trio.sleep(self._rng.uniform(0.5, 2))
        return answer

    async def _ask(
        self, method: str, path: str, body: dict[str, Any] | None, responses: list[str]
    ) -> httpx.Response | None:
        """Return the response, or None if the request may have arrived but got none.

        Appends a summary to `responses`.
        """
        node = self._rng.choice(self._nodes)
        headers = AS_ADMINISTRATOR if path.startswith(_TOKENS) else {"Authorization": f"Bearer {node.token}"}
        description = f"{method} at {node.name}"
        try:
            async with node.anonymous(**headers) as client:
                answer = await client.request(method, path, json=body, timeout=_WRITE_TIMEOUT_SECONDS)
        except httpx.ConnectError:
            responses.append(f"{description} not heard")
            return httpx.Response(503, json={"type": "/not-leader"})
        except httpx.TransportError as error:
            responses.append(f"{description} broken: {error!r}")
            return None
        if answer.is_success:
            self.acknowledged[answer.headers["X-Request-Id"]] = f"{method} {path}"
        problem = "" if answer.is_success else f" {answer.json().get('type')}: {answer.json().get('detail')}"
        responses.append(f"{description} {answer.status_code}{problem} ({answer.headers.get('X-Request-Id')})")
        return answer


def _outcome(answer: httpx.Response | None, method: str, *, again: bool) -> Outcome:
    """`again`: an earlier attempt of the same may have been done."""
    if answer is None:
        return Outcome.UNKNOWN
    if answer.is_success:
        return Outcome.DONE
    kind = str(answer.json().get("type", ""))
    if answer.status_code == httpx.codes.CONFLICT:  # it is there already
        return Outcome.DONE if again else Outcome.REFUSED
    if answer.status_code == httpx.codes.NOT_FOUND and method == "DELETE":
        return Outcome.DONE if again else Outcome.REFUSED
    if kind.endswith(_NOTHING_DONE) or answer.is_client_error:
        return Outcome.REFUSED
    return Outcome.UNKNOWN


@attrs.define
class Reader:
    """Reads from one node, and remembers each refusal while the node ran and had once answered by itself."""

    node: Node
    refused: list[str] = attrs.field(factory=list)
    answered: int = 0
    excused: bool = False  # the node is being stopped, is frozen, or may be cut off from the leader
    pause: float = _READ_INTERVAL_SECONDS  # between two reads
    _proven: int = 0  # the process that has answered

    async def run(self) -> None:
        """Go on until cancelled."""
        began = trio.current_time()
        last_acceptable_at = began
        while True:
            pid, excused = self.node.program.pid, self.excused
            error = await self._read_once()
            if error is None:
                self._proven = pid
                self.answered += 1
            if error is None or pid != self._proven or not self._runs(pid) or excused or self.excused:
                last_acceptable_at = trio.current_time()
            elif (
                "state-not-current" not in error or trio.current_time() > last_acceptable_at + _MAX_UNCONFIRMED_SECONDS
            ):
                self.refused.append(f"{self.node.name} at {trio.current_time() - began:.1f} s: {error}")
            await trio.sleep(self.pause)

    def _runs(self, pid: int) -> bool:
        return self.node.program.alive and self.node.program.pid == pid

    async def _read_once(self) -> str | None:
        try:
            async with self.node.client() as client:
                # As if forwarded: a node that has not read everything yet would ask the leader, which may end.
                answer = await client.get(_METADATA, timeout=_READ_TIMEOUT_SECONDS, headers={HOP_HEADER: "reader"})
        except httpx.TransportError as error:
            return repr(error)
        return None if answer.is_success else answer.text


def token_of(user: str) -> str:
    """Return the key under which the checker tracks a token."""
    return f"token of {user}"


def is_writers_user(user: str) -> bool:
    """Return True if a `Writer` has created the tokens of this user."""
    return user != OWNER and not user.startswith(OWNER_PREFIX)


async def tokens_shown_by(node: Node) -> dict[str, str]:
    """The state of every writer's token that a node has."""
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        answer = (await client.get(_TOKENS, timeout=_WRITE_TIMEOUT_SECONDS)).raise_for_status()
    return {token_of(entry["username"]): "there" for entry in answer.json() if is_writers_user(entry["username"])}


async def certificates_shown_by(node: Node) -> dict[str, str]:
    """The state of every certificate that a node has, by domain; its text is read too."""
    states = {}
    async with node.client() as client:
        for entry in (await client.get(_METADATA, timeout=_WRITE_TIMEOUT_SECONDS)).raise_for_status().json():
            answer = await client.get(path_of(entry["domain"]), timeout=_WRITE_TIMEOUT_SECONDS)
            if answer.is_success:
                states[str(entry["domain"])] = state_in(answer.json())
    return states


def state_in(stored: dict[str, Any]) -> str:
    """The state that a certificate from the API or from storage is in."""
    leaf = x509.load_pem_x509_certificate(stored["cert"].encode())
    return state_of(short(leaf.public_key()), stored.get("labels", ""))


def _der(csr: str) -> bytes:
    return x509.load_pem_x509_csr(base64.b64decode(csr)).public_bytes(Encoding.DER)
