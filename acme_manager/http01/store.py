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
_CLEAN_UP = 10.0  # seconds
_AT_ONCE = 16
_TOKEN = re.compile(r"[A-Za-z0-9_-]{1,200}")  # base64url (RFC 8555 section 8.1): no slashes or dots


class Store(Protocol):
    """A place for responses."""

    def place(self) -> Mapping[str, str]:
        """Return what is needed to find this store again, even if the configuration has changed. Has no secrets."""

    async def put(self, token: str, answer: str) -> None:
        """Make `/.well-known/acme-challenge/<token>` return `answer`. Raises ChallengeFailed."""

    async def remove(self, token: str) -> None:
        """Remove the response; it is not an error if there is none. Raises ChallengeFailed."""


def missing(failures: Sequence[str], places: int) -> None:
    """Log where a response can't be changed, as that server may be off. Raises ChallengeFailed if it is everywhere."""
    if len(failures) == places:
        raise ChallengeFailed("; ".join(failures))
    for failure in failures:
        _log.warning(
            "can't update the http-01 response on one of the configured servers; continuing with the others. Check "
            "the server named in the reason field",
            reason=failure,
        )


Opener = Callable[[Mapping[str, str]], Store]
"""Recreates a store from its `place`. Raises ChallengeFailed if that can't be used."""


@attrs.frozen(eq=False, repr=False)
class StoreSolver(Solver):
    """Puts responses into one store. Those left by our other processes are removed from the store that they used."""

    name: str  # as in `http_challenge`
    store: Store
    openers: Mapping[str, Opener]  # of all kinds of stores, by that name

    @property
    def type(self) -> str:
        """Always `http-01`."""
        return HTTP01

    @override
    async def plan(self, challenges: Sequence[Challenge]) -> Sequence[Trace]:
        """Raises ChallengeFailed for a token that the RFC does not allow: it becomes part of paths."""
        for one in challenges:
            _check(one.token)
        place = self.store.place()
        return [
            {**place, "type": HTTP01, "store": self.name, "token": one.token, "answer": one.key_authorization}
            for one in challenges
        ]

    @asynccontextmanager
    async def presented(self, traces: Sequence[Trace]) -> AsyncIterator[Sequence[Trace]]:
        """Store all responses while the block runs; removing them has a time limit. Raises ChallengeFailed on entry."""

        async def put(trace: Trace) -> None:
            await self.store.put(trace["token"], trace["answer"])

        try:
            await together(put, traces, at_once=_AT_ONCE)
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
        """Remove what an earlier process left. Tries all before it raises ChallengeFailed."""
        failures = await self._failures(traces)
        if failures:
            raise ChallengeFailed("; ".join(dict.fromkeys(map(str, failures))))

    async def _failures(self, traces: Sequence[Trace]) -> list[ChallengeFailed]:
        failures: list[ChallengeFailed] = []

        async def one(trace: Trace) -> None:
            try:
                await self._store_of(trace).remove(_check(trace["token"]))
            except ChallengeFailed as error:
                failures.append(error)

        await together(one, traces, at_once=_AT_ONCE)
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
