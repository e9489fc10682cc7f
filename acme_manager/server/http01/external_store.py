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

from acme_manager.common.errors import ChallengeFailed
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord, ChallengeSolver
from acme_manager.common.util.concurrency import map_concurrently

_log = structlog.get_logger(__name__)

HTTP01 = "http-01"
WELL_KNOWN = ".well-known/acme-challenge"
_CLEANUP_TIMEOUT_SECONDS = 10.0
_MAX_CONCURRENCY = 16
_TOKEN = re.compile(r"[A-Za-z0-9_-]{1,200}")  # base64url (RFC 8555 section 8.1): no slashes or dots


class Http01ResponseStore(Protocol):
    """A store from which a web server serves http-01 responses."""

    def describe_location(self) -> Mapping[str, str]:
        """Return the settings that find this store again even after a configuration change. They have no secrets."""

    async def put_response(self, token: str, key_authorization: str) -> None:
        """Make `/.well-known/acme-challenge/<token>` return the key authorization. Raises ChallengeFailed."""

    async def remove_response(self, token: str) -> None:
        """Remove the response; it is not an error if there is none. Raises ChallengeFailed."""


def raise_if_all_servers_failed(failures: Sequence[str], server_count: int) -> None:
    """Raise ChallengeFailed if all servers failed. Otherwise only log each failure, as a server may be down."""
    if len(failures) == server_count:
        raise ChallengeFailed("; ".join(failures))
    for failure in failures:
        _log.warning(
            "can't update the http-01 response on one of the configured servers; continuing with the others. Check "
            "the server named in the reason field",
            reason=failure,
        )


StoreFactory = Callable[[Mapping[str, str]], Http01ResponseStore]
"""Recreates a store from the result of its `describe_location`. Raises ChallengeFailed if that is unusable."""


@attrs.frozen(eq=False, repr=False)
class Http01StoreSolver(ChallengeSolver):
    """Solves http-01 challenges with one store. Leftovers of other processes are removed from the store they used."""

    name: str  # as in `http_challenge`
    store: Http01ResponseStore
    store_factories: Mapping[str, StoreFactory]  # for every kind of store, by name

    @property
    def type(self) -> str:
        """Always `http-01`."""
        return HTTP01

    @override
    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        """Return a record for each challenge. Raises ChallengeFailed for an invalid token, as it is used in paths."""
        for challenge in challenges:
            _validate_challenge_token(challenge.token)
        location = self.store.describe_location()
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
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        """Store all responses while the block runs; removing them has a time limit. Raises ChallengeFailed on entry."""

        async def store_response(record: ChallengeRecord) -> None:
            await self.store.put_response(record["token"], record["answer"])

        try:
            await map_concurrently(store_response, records, max_concurrency=_MAX_CONCURRENCY)
            yield ()
        finally:
            with trio.move_on_after(_CLEANUP_TIMEOUT_SECONDS, shield=True) as scope:
                for error in await self._remove_responses_collecting_errors(records):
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

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        """Remove the responses that an earlier process left. Tries all of them before it raises ChallengeFailed."""
        failures = await self._remove_responses_collecting_errors(records)
        if failures:
            raise ChallengeFailed("; ".join(dict.fromkeys(map(str, failures))))

    async def _remove_responses_collecting_errors(self, records: Sequence[ChallengeRecord]) -> list[ChallengeFailed]:
        failures: list[ChallengeFailed] = []

        async def try_remove_response(record: ChallengeRecord) -> None:
            try:
                await self._open_store_for_record(record).remove_response(_validate_challenge_token(record["token"]))
            except ChallengeFailed as error:
                failures.append(error)

        await map_concurrently(try_remove_response, records, max_concurrency=_MAX_CONCURRENCY)
        return failures

    def _open_store_for_record(self, record: ChallengeRecord) -> Http01ResponseStore:
        name = record.get("store", "")
        if record.get("type") != HTTP01 or name not in self.store_factories or "token" not in record:
            raise ChallengeFailed(
                f"can't clean up the response to an earlier challenge (type: {record.get('type', 'no type')}), "
                "because the issuer now uses http-01. If an old _acme-challenge TXT record remains in DNS, delete "
                "it manually"
            )
        return self.store_factories[name](record)


def _validate_challenge_token(token: str) -> str:
    if not _TOKEN.fullmatch(token):
        raise ChallengeFailed(
            "the CA's token contains characters that RFC 8555 section 8.1 does not allow, so the http-01 "
            "challenge can't be answered; report this to the CA's operator"
        )
    return token
