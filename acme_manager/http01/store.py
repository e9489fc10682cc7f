"""The Solver port for http-01, using a store from which web servers serve responses (RFC 8555 section 8.3)."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Protocol

import attrs
import structlog
import trio
from typing_extensions import override

from acme_manager.errors import ChallengeFailed
from acme_manager.ports.challenges import Challenge, Solver, Trace
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)

HTTP01 = "http-01"
WELL_KNOWN = ".well-known/acme-challenge"
_CLEAN_UP = 10.0
_AT_ONCE = 16
_TOKEN = re.compile(r"[A-Za-z0-9_-]{1,200}")  # base64url (RFC 8555 section 8.1): no slashes or dots


class Store(Protocol):
    """A store from which a web server serves http-01 responses."""

    def place(self) -> Mapping[str, str]:
        """Return the settings that find this store again even after a configuration change. They have no secrets."""

    async def put(self, token: str, answer: str) -> None:
        """Make `/.well-known/acme-challenge/<token>` return the key authorization. Raises ChallengeFailed."""

    async def remove(self, token: str) -> None:
        """Remove the response; it is not an error if there is none. Raises ChallengeFailed."""


def missing(failures: Sequence[str], places: int) -> None:
    """Raise ChallengeFailed if all servers failed. Otherwise only log each failure, as a server may be down."""
    if len(failures) == places:
        raise ChallengeFailed("; ".join(failures))
    for failure in failures:
        _log.warning(
            "can't update the http-01 response on one of the configured servers; continuing with the others. Check "
            "the server named in the reason field",
            reason=failure,
        )


Opener = Callable[[Mapping[str, str]], Store]
"""Recreates a store from the result of its `describe_location`. Raises ChallengeFailed if that is unusable."""


@attrs.frozen(eq=False, repr=False)
class StoreSolver(Solver):
    """Solves http-01 challenges with one store. Leftovers of other processes are removed from the store they used."""

    name: str  # as in `http_challenge`
    store: Store
    openers: Mapping[str, Opener]  # for every kind of store, by name

    @property
    def type(self) -> str:
        """Always `http-01`."""
        return HTTP01

    @override
    async def plan(self, challenges: Sequence[Challenge]) -> Sequence[Trace]:
        """Return a record for each challenge. Raises ChallengeFailed for an invalid token, as it is used in paths."""
        for challenge in challenges:
            _check(challenge.token)
        location = self.store.place()
        return [
            {
                **location,
                "type": HTTP01,
                "store": self.name,
                "token": challenge.token,
                "answer": challenge.key_authorization,
            }
            for challenge in challenges
        ]

    @asynccontextmanager
    async def presented(self, traces: Sequence[Trace]) -> AsyncIterator[Sequence[Trace]]:
        """Store all responses while the block runs; removing them has a time limit. Raises ChallengeFailed on entry."""

        async def store_response(record: Trace) -> None:
            await self.store.put(record["token"], record["answer"])

        try:
            await together(store_response, traces, at_once=_AT_ONCE)
            yield ()
        finally:
            with trio.move_on_after(_CLEAN_UP, shield=True) as scope:
                for error in await self._failures(traces):
                    _log.warning(
                        "can't remove an http-01 response after validation; the leftover is harmless",
                        store=self.name,
                        reason=str(error),
                    )
            if scope.cancelled_caught:
                _log.warning(
                    "can't remove the http-01 responses after validation; the leftovers are harmless",
                    store=self.name,
                    reason="timed out",
                )

    async def remove(self, traces: Sequence[Trace]) -> None:
        """Remove the responses that an earlier process left. Tries all of them before it raises ChallengeFailed."""
        failures = await self._failures(traces)
        if failures:
            raise ChallengeFailed("; ".join(dict.fromkeys(map(str, failures))))

    async def _failures(self, traces: Sequence[Trace]) -> list[ChallengeFailed]:
        failures: list[ChallengeFailed] = []

        async def try_remove_response(record: Trace) -> None:
            try:
                await self._store_of(record).remove(_check(record["token"]))
            except ChallengeFailed as error:
                failures.append(error)

        await together(try_remove_response, traces, at_once=_AT_ONCE)
        return failures

    def _store_of(self, trace: Trace) -> Store:
        name = trace.get("store", "")
        if trace.get("type") != HTTP01 or name not in self.openers or "token" not in trace:
            raise ChallengeFailed(
                f"can't clean up the response to an earlier challenge (type: {trace.get('type', 'no type')}), "
                "because the issuer now uses http-01. If an old _acme-challenge TXT record remains in DNS, delete "
                "it manually"
            )
        return self.openers[name](trace)


def _check(token: str) -> str:
    if not _TOKEN.fullmatch(token):
        raise ChallengeFailed(
            "the CA's token contains characters that RFC 8555 section 8.1 does not allow, so the http-01 "
            "challenge can't be answered; report this to the CA's operator"
        )
    return token
