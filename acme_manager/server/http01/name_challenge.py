"""Requests a challenge that only one host can answer, and tells who has answered."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Protocol

import attrs

from acme_manager.server.http01.ca_request import ChallengeRequest, RequestEnd, lacks_ipv6_route

_NOT_FOUND_STATUSES = frozenset({HTTPStatus.NOT_FOUND, HTTPStatus.GONE})


class Responder(enum.Enum):
    """Who has answered a request for a host's challenge."""

    HOST = enum.auto()
    OTHER = enum.auto()  # another machine, or a site without the challenge route
    REDIRECT = enum.auto()  # to another name, so the answer proves nothing about this name
    UNKNOWN = enum.auto()  # no response, an error page, or a redirect that a CA can't follow
    CLOSED = enum.auto()  # the address has accepted no connection
    CLOSED_AFTER_REDIRECT = enum.auto()  # the address redirects to a port at which it accepts no connection
    NOT_ROUTABLE = enum.auto()  # an IPv6 address, on a server without IPv6


@attrs.frozen
class ChallengeAnswer:
    """The result of one request. `detail` is a clause with the address and what has happened there."""

    responder: Responder
    detail: str
    is_redirected: bool = False


class ChallengeWithValue(Protocol):
    """A `token` that only one host answers with `value`."""

    @property
    def token(self) -> str:
        """The last part of the requested path."""

    @property
    def value(self) -> str:
        """The body of the host's response."""


NameChallengeProbe = Callable[[str, str, ChallengeWithValue], Awaitable[ChallengeAnswer]]


async def probe_name_challenge(name: str, address: str, challenge: ChallengeWithValue) -> ChallengeAnswer:
    """Request a host's challenge at one address of a name. No redirect leads away from that address."""
    if lacks_ipv6_route(address):
        detail = f"{address} was not checked, because the server has no IPv6 connectivity"
        return ChallengeAnswer(Responder.NOT_ROUTABLE, detail)
    outcome = await ChallengeRequest(name=name, token=challenge.token, address=address).send()
    if outcome.end is not RequestEnd.ANSWERED:
        responders = {
            RequestEnd.CLOSED: Responder.CLOSED,
            RequestEnd.CLOSED_AFTER_REDIRECT: Responder.CLOSED_AFTER_REDIRECT,
            RequestEnd.TOKEN_LOST: Responder.OTHER,
            RequestEnd.NOT_FOLLOWED: Responder.REDIRECT,
        }
        return ChallengeAnswer(responders.get(outcome.end, Responder.UNKNOWN), outcome.problem)
    if outcome.status == HTTPStatus.OK and outcome.body == challenge.value.encode():
        return ChallengeAnswer(Responder.HOST, f"{address} reaches this host", outcome.is_redirected)
    if outcome.status >= HTTPStatus.BAD_REQUEST and outcome.status not in _NOT_FOUND_STATUSES:
        return ChallengeAnswer(Responder.UNKNOWN, f"{address} answers with an error page (status {outcome.status})")
    detail = f"{address} reaches another host or a site without the challenge route (status {outcome.status})"
    return ChallengeAnswer(Responder.OTHER, detail)
