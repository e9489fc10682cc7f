"""Decides whether a name reaches one host, from the answers to that host's challenge at all addresses of the name."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import attrs
import trio

from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.hosts.sync import NameChallenge, NameResult, NameStatus
from acme_manager.server.http01.ca_request import is_ipv6
from acme_manager.server.http01.name_challenge import ChallengeAnswer, NameChallengeProbe, Responder
from acme_manager.server.services.hosts.access.https_check import HttpsCheck

_REQUESTS_PER_BURST = 7  # at once, so that a load balancer shows its other machines
_MAX_BURSTS = 4  # for a name whose answers are uniform, at an address where other names get mixed answers
_MAX_SAMPLED_NAMES = 8  # for each address and kind of answer, while no answers are mixed
_MAX_CONCURRENT_SAMPLES = 4  # for each address and kind of answer
_ANSWERING_RESPONDERS = frozenset({Responder.HOST, Responder.OTHER, Responder.REDIRECT})


@attrs.define
class _Samples:
    """The names whose requests were repeated after the same kind of first answer at one address."""

    count: int = 0
    slots: trio.Semaphore = attrs.field(factory=lambda: trio.Semaphore(_MAX_CONCURRENT_SAMPLES))


class HostProof:
    """Checks names with one challenge.

    One answer does not show a load balancer, so requests are repeated. To keep a host with many sites fast, the repeats
    at an address end after a few names, unless a name has got mixed answers there. With `only_presence`, the host's
    first answer is enough.
    """

    def __init__(
        self,
        probe: NameChallengeProbe,
        challenge: NameChallenge,
        *,
        checks_https: bool = False,
        only_presence: bool = False,
    ) -> None:
        self._probe = probe
        self._challenge = challenge
        self._https_check = HttpsCheck() if checks_https else None
        self._only_presence = only_presence
        self._samples = defaultdict[tuple[str, Responder], _Samples](_Samples)
        self._mixed_addresses = set[str]()
        self.closed_names = set[str]()  # at whose addresses nothing has accepted a connection

    async def check_name(self, name: str, addresses: Sequence[str]) -> NameResult:
        """Return where a name leads, from the answers at all of its addresses."""
        answer_lists = await map_concurrently(lambda address: self._collect_answers(name, address), addresses)
        answers = [
            (address, answer)
            for address, answer_list in zip(addresses, answer_lists, strict=True)
            for answer in answer_list
        ]
        if all(answer.responder in {Responder.CLOSED, Responder.NOT_ROUTABLE} for _, answer in answers):
            self.closed_names.add(name)
        details = dict.fromkeys(answer.detail for _, answer in answers)
        own_addresses = list(
            dict.fromkeys(address for address, answer in answers if answer.responder is Responder.HOST)
        )
        https = await self._https_check.check_name(name, own_addresses) if self._https_check else None
        return NameResult(status=_combine_answers(answers), detail="; ".join(details), https=https)

    async def _collect_answers(self, name: str, address: str) -> Sequence[ChallengeAnswer]:
        async def send_request(_number: int) -> ChallengeAnswer:
            return await self._probe(name, address, self._challenge)

        first = await send_request(0)
        if first.responder not in _ANSWERING_RESPONDERS or (self._only_presence and first.responder is Responder.HOST):
            return [first]
        samples = self._samples[address, first.responder]
        async with samples.slots:
            if samples.count >= _MAX_SAMPLED_NAMES and address not in self._mixed_addresses:
                return [first]
            answers = [first]
            for _ in range(_MAX_BURSTS):
                burst = await map_concurrently(send_request, range(_REQUESTS_PER_BURST))
                # A site's rate limit may refuse the repeated requests.
                answers += [answer for answer in burst if answer.responder in _ANSWERING_RESPONDERS]
                is_mixed = any(answer.responder is not first.responder for answer in answers)
                if is_mixed:
                    self._mixed_addresses.add(address)
                if is_mixed or address not in self._mixed_addresses:
                    break
            samples.count += 1
        return answers


def _combine_answers(answers: Sequence[tuple[str, ChallengeAnswer]]) -> NameStatus:
    """Return the status of a name from the answers at its addresses.

    IPv4 alone decides on a server without IPv6, and wherever a CA would fall back to IPv4. A host that answers at all
    IPv4 addresses could validate the name at any CA that uses IPv4.
    """
    ipv4_answers = [answer for address, answer in answers if not is_ipv6(address)]
    ipv6_responders = {answer.responder for address, answer in answers if is_ipv6(address)} - {Responder.NOT_ROUTABLE}
    if ipv4_answers:
        ipv6_responders.discard(Responder.CLOSED)
        if all(answer.is_redirected for answer in ipv4_answers):  # so the port of the fallback has been checked
            ipv6_responders.discard(Responder.CLOSED_AFTER_REDIRECT)
    responders = ipv6_responders | {answer.responder for answer in ipv4_answers}
    if responders == {Responder.HOST}:
        return NameStatus.REACHES_HOST
    if Responder.HOST in responders and responders & {Responder.OTHER, Responder.REDIRECT}:
        return NameStatus.SHARED
    return NameStatus.ELSEWHERE if responders == {Responder.OTHER} else NameStatus.UNREACHABLE
