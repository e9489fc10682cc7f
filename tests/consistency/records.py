"""Clients that each create, change and use one token, team or approval request.

Only one task at a time may change a record. Any number of tasks may use a token or a team meanwhile.
"""

from __future__ import annotations

import abc
import random
from collections.abc import Callable
from typing import Any

import attrs
import trio

from tests.consistency.api import RecordingApi, Request
from tests.consistency.history import LOST_SECRET, TIMED_OUT, Action, Fields, Operation, Outcome

OWNER_PREFIX = "consistency-"  # of every owner that the workload creates
CERTIFICATE_OWNER = f"{OWNER_PREFIX}web"
_SCOPES = ("create", "delete", "read", "update")
_PATTERNS_PER_TEAM = 4


@attrs.frozen(kw_only=True)
class Site:
    """What all clients share: the API, an issuer, and a DNS zone for which that issuer can issue a certificate."""

    api: RecordingApi
    issuer: str
    zone: str

    @property
    def certificate(self) -> dict[str, str]:
        """The request for the certificate whose private key the tokens download."""
        return {"issuer": self.issuer, "domain": f"consistency.{self.zone}", "key_type": "ec256"}

    @property
    def certificate_path(self) -> str:
        """The API path of that certificate."""
        return f"/certificate/{self.issuer}/{self.certificate['domain']}"

    @property
    def protected_zone(self) -> str:
        """The zone whose names need an approval."""
        return f"protected.{self.zone}"

    def build_approval_request(self, domain: str, bearer: str) -> Request:
        """Return a request for approval. For a name without protection, the leader only authorizes the request."""
        return Request("POST", "/approvals", {"issuer": self.issuer, "domain": domain}, bearer)


class RecordClient(abc.ABC):
    """The client of one record. `name` identifies the record in the history."""

    def __init__(self, site: Site, name: str, rng: random.Random) -> None:
        self.name = name
        self.path = ""  # the record's API path, once it is known
        self.is_finished = False  # the record gets no more changes
        self._site = site
        self._rng = rng

    @abc.abstractmethod
    async def create(self, node: str) -> bool:
        """Create the record, and return True if that was acknowledged. Otherwise the client must not be used."""

    @abc.abstractmethod
    async def restrict(self, node: str) -> None:
        """Take a permission away."""

    @abc.abstractmethod
    async def update(self, node: str) -> None:
        """Send a write that must leave all restrictions in place."""

    @abc.abstractmethod
    async def change_randomly(self, node: str) -> None:
        """Make any of the changes that the record supports."""

    @abc.abstractmethod
    async def use(self, node: str) -> None:
        """Send requests whose responses depend on the record's latest change."""

    @abc.abstractmethod
    def parse(self, body: Any) -> Fields:
        """Return the record's fields from the body of a response."""

    async def use_on_every_node(self) -> None:
        """Use the record on all nodes at the same time."""
        async with trio.open_nursery() as nursery:
            for node in self._site.api.clients:
                nursery.start_soon(self.use, node)

    async def _change(
        self,
        node: str,
        action: Action,
        request: Request,
        arguments: Fields | None = None,
        on_success: Callable[[Operation, Any], None] | None = None,
    ) -> bool:
        """Send a change unless the record is finished, and return True if the change was acknowledged."""
        if self.is_finished:
            return False
        operation = await self._site.api.perform(
            node, request, record=self.name, action=action, arguments=arguments, on_success=on_success
        )
        if operation.problem == TIMED_OUT:
            # The request may not have arrived yet, so no server could order it before a later change.
            self.is_finished = True
        return operation.outcome is Outcome.ACKNOWLEDGED

    def _record_shown_fields(self, operation: Operation, body: Any) -> None:
        operation.shown = self.parse(body)


class TokenClient(RecordClient):
    """Creates a token with all scopes, and narrows, updates, rotates, revokes and uses the token."""

    def __init__(self, site: Site, name: str, rng: random.Random, owner: str = CERTIFICATE_OWNER) -> None:
        super().__init__(site, name, rng)
        self.id = ""
        self.bearers: list[str] = []  # the secret with the number 1 comes first
        self._owner = owner
        self._secret_numbers: dict[str, int] = {}  # by the secret's hash
        self._scopes = _SCOPES
        self._updates = 0

    async def create(self, node: str) -> bool:
        """Create the token."""
        fields = {"scope": self._scopes, "purpose": self.name}
        request = Request("POST", "/token", {"username": self._owner, **fields})
        return await self._change(
            node, Action.CREATE_TOKEN, request, fields | {"secret": LOST_SECRET}, self._keep_secret
        )

    async def restrict(self, node: str) -> None:
        """Remove all scopes that `use` needs."""
        await self._narrow(node, ("delete",))

    async def update(self, node: str) -> None:
        """Change only the token's purpose."""
        self._updates += 1
        await self._update_fields(node, {"purpose": f"{self.name} update {self._updates}"})

    async def rotate(self, node: str) -> None:
        """Replace the token's secret."""
        request = Request("POST", f"{self.path}/rotate")
        await self._change(node, Action.ROTATE_TOKEN, request, {"secret": LOST_SECRET}, self._keep_secret)

    async def revoke(self, node: str) -> None:
        """Revoke the token."""
        if await self._change(node, Action.REVOKE_TOKEN, Request("DELETE", self.path)):
            self.is_finished = True

    async def change_randomly(self, node: str) -> None:
        """Narrow, update, rotate or revoke the token."""
        await self._rng.choice([self._remove_one_scope, self.update, self.rotate, self.revoke])(node)

    async def use(self, node: str) -> None:
        """Download the private key, read and write with each of the last two secrets."""
        async with trio.open_nursery() as nursery:
            for secret in range(1, len(self.bearers) + 1)[-2:]:
                for use in (self._download_key, self._read, self._write):
                    nursery.start_soon(use, node, secret)

    async def read_randomly(self, node: str) -> None:
        """Download the private key or read, with any secret that the token has had."""
        secret = self._rng.randint(1, len(self.bearers))
        await self._rng.choice([self._download_key, self._read])(node, secret)

    def parse(self, body: Any) -> Fields:
        """Return the token's scopes, its purpose and the number of its secret."""
        return {**_parse_token_settings(body), "secret": self._secret_numbers.get(body["tokenHash"], LOST_SECRET)}

    async def _remove_one_scope(self, node: str) -> None:
        kept_scopes = self._rng.sample(self._scopes, max(len(self._scopes) - 1, 1))
        await self._narrow(node, tuple(sorted(kept_scopes)))

    async def _narrow(self, node: str, scopes: tuple[str, ...]) -> None:
        self._scopes = scopes
        await self._update_fields(node, {"scope": scopes})

    async def _update_fields(self, node: str, fields: Fields) -> None:
        request = Request("PUT", "/token", {"id": self.id, "keep_secret": True, **fields})
        await self._change(node, Action.UPDATE_TOKEN, request, fields, self._record_shown_fields)

    def _keep_secret(self, operation: Operation, body: Any) -> None:
        self.id = body["id"]
        self.path = f"/token/{self.id}"
        self.bearers.append(body["token"])
        self._secret_numbers[body["tokenHash"]] = len(self.bearers)
        operation.arguments = {**operation.arguments, "secret": len(self.bearers)}
        operation.shown = self.parse(body)

    async def _read(self, node: str, secret: int) -> None:
        def record_settings(operation: Operation, body: Any) -> None:
            operation.shown = {"scope": _parse_token_settings(body)["scope"]}

        request = Request("GET", "/token/self", bearer=self.bearers[secret - 1])
        await self._site.api.perform(
            node,
            request,
            record=self.name,
            action=Action.READ,
            arguments={"secret": secret},
            on_success=record_settings,
        )

    async def _download_key(self, node: str, secret: int) -> None:
        def require_key(operation: Operation, body: Any) -> None:
            assert body["private_key"], f"{node} returned the certificate without its private key"

        await self._site.api.perform(
            node,
            Request("GET", self._site.certificate_path, bearer=self.bearers[secret - 1]),
            record=self.name,
            action=Action.DOWNLOAD_KEY,
            arguments={"secret": secret, "scope": "read"},
            on_success=require_key,
        )

    async def _write(self, node: str, secret: int) -> None:
        """Change the certificate's labels, or request approval. Neither write needs the CA."""
        bearer = self.bearers[secret - 1]
        requests_by_scope = {
            "update": Request("PUT", "/certificate", {**self._site.certificate, "labels": f"by={self.name}"}, bearer),
            "create": self._site.build_approval_request(f"unprotected.{self._site.zone}", bearer),
        }
        scope = self._rng.choice(list(requests_by_scope))
        arguments = {"secret": secret, "scope": scope}
        await self._site.api.perform(
            node, requests_by_scope[scope], record=self.name, action=Action.WRITE, arguments=arguments
        )


def _parse_token_settings(body: Any) -> Fields:
    return {"scope": tuple(sorted(body["scope"])), "purpose": body.get("purpose", "")}


class TeamClient(RecordClient):
    """Creates a team, changes one field at a time, and requests names as a member of the team."""

    def __init__(self, site: Site, name: str, rng: random.Random) -> None:
        super().__init__(site, name, rng)
        self.path = f"/team/{OWNER_PREFIX}{name}"
        self._member = TokenClient(site, f"{name}-token", rng, owner=OWNER_PREFIX + name)
        self._patterns = [f"*.zone{number}.{site.zone}" for number in range(_PATTERNS_PER_TEAM)]
        self._allowed_count = _PATTERNS_PER_TEAM
        self._quota = 100

    async def create(self, node: str) -> bool:
        """Create the team, and a token for it."""
        fields = {"names": tuple(self._patterns), "max_certificates": self._quota}
        return await self._put(node, fields) and await self._member.create(node)

    async def restrict(self, node: str) -> None:
        """Remove the last allowed pattern, unless it is the only pattern: an empty list would allow all names."""
        self._allowed_count = max(self._allowed_count - 1, 1)
        await self._put(node, {"names": tuple(self._patterns[: self._allowed_count])})

    async def update(self, node: str) -> None:
        """Change only the team's certificate quota."""
        self._quota += 1
        await self._put(node, {"max_certificates": self._quota})

    async def change_randomly(self, node: str) -> None:
        """Change the team's names or its quota."""
        await self._rng.choice([self.restrict, self.update])(node)

    async def use(self, node: str) -> None:
        """Request a name of the pattern that was removed last, or an allowed name if no pattern was removed."""
        pattern = self._patterns[min(self._allowed_count, _PATTERNS_PER_TEAM - 1)]
        request = self._site.build_approval_request(pattern.replace("*", "www"), self._member.bearers[0])
        await self._site.api.perform(
            node, request, record=self.name, action=Action.REQUEST_NAME, arguments={"pattern": pattern}
        )

    def parse(self, body: Any) -> Fields:
        """Return the team's names and its quota."""
        return {"names": tuple(sorted(body["names"])), "max_certificates": body["max_certificates"]}

    async def _put(self, node: str, fields: Fields) -> bool:
        return await self._change(node, Action.PUT_TEAM, Request("PUT", self.path, fields), fields)


class ApprovalClient(RecordClient):
    """Requests approval for a protected name as a new owner, and decides the request as an administrator."""

    def __init__(self, site: Site, name: str, rng: random.Random) -> None:
        super().__init__(site, name, rng)
        self._requester = TokenClient(site, f"{name}-token", rng, owner=OWNER_PREFIX + name)

    async def create(self, node: str) -> bool:
        """Create a token for the requester, and request approval."""
        return await self._requester.create(node) and await self._request(node) and bool(self.path)

    async def approve(self, node: str) -> None:
        """Approve the request."""
        await self._decide(node, Action.APPROVE)

    async def restrict(self, node: str) -> None:
        """Deny the request."""
        await self._decide(node, Action.DENY)

    async def update(self, node: str) -> None:
        """Repeat the request, which must not replace a denial or an approval."""
        await self._request(node)

    async def change_randomly(self, node: str) -> None:
        """Approve, deny or withdraw the request, whether or not its status allows that."""
        await self._decide(node, self._rng.choice([Action.APPROVE, Action.APPROVE, Action.DENY, Action.WITHDRAW]))

    async def use(self, node: str) -> None:
        """Repeat the request: the response shows whether the name is approved or denied."""
        await self._request(node)

    async def use_on_every_node(self) -> None:
        """Repeat the request on one node after the other, because a request can change the record."""
        nodes = list(self._site.api.clients)
        for node in self._rng.sample(nodes, len(nodes)):
            await self.use(node)

    def parse(self, body: Any) -> Fields:
        """Return the request's status."""
        return {"status": body["status"]}

    async def _request(self, node: str) -> bool:
        def record_status(operation: Operation, pending_requests: Any) -> None:
            if pending_requests:
                self.path = f"/approvals/{pending_requests[0]['id']}"
                operation.shown = self.parse(pending_requests[0])
            else:
                operation.shown = {"status": "approved"}

        domain = f"{self.name}.{self._site.protected_zone}"
        request = self._site.build_approval_request(domain, self._requester.bearers[0])
        return await self._change(node, Action.REQUEST_APPROVAL, request, on_success=record_status)

    async def _decide(self, node: str, action: Action) -> None:
        # The response to the withdrawal of a pending request shows a status, although the request is removed.
        on_success = None if action is Action.WITHDRAW else self._record_shown_fields
        await self._change(node, action, Request("POST", f"{self.path}/{action}"), on_success=on_success)
