"""Approval requests for names that a team protects."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta

import attrs
import msgspec

from acme_manager.domain.certificate import OWNER, Certificate
from acme_manager.domain.condition import Tone
from acme_manager.domain.names import names_at_once
from acme_manager.domain.notices import Trouble
from acme_manager.domain.request import listed
from acme_manager.domain.team import Asked, Team
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.domain.token import maker_of
from acme_manager.errors import Conflict, NameNotAllowed, NotFound
from acme_manager.services.base import Base
from acme_manager.services.shared import Entries

ASKED = "asked/"
_KEPT = 30  # days that an answer is remembered, and a question waits
_TOLD = timedelta(days=7)  # for which whoever has asked is told the answer


@attrs.frozen(kw_only=True)
class Question:
    """A name that waits for the word of one of the teams `of`."""

    owner: str
    name: str
    asked: Asked
    of: Sequence[str]


@attrs.frozen(eq=False, repr=False)
class Approvals:
    """All approval requests. Every node reads them; only the leader writes."""

    base: Base
    change: Callable[[str, Callable[[Team], Team]], Awaitable[None]]
    _asked: Entries[Asked] = attrs.field(
        default=attrs.Factory(lambda self: Entries(self.base.ring, ASKED, Asked), takes_self=True), init=False
    )

    def missing(self, owner: str, issuer: str, names: Iterable[str]) -> Mapping[str, Sequence[str]]:
        """Return the names that still need approval for an owner and issuer, each with the teams that must approve."""
        protected = {name: teams for name in names if (teams := self.with_a_say(owner, name))}
        if not protected:
            return {}
        held = set[str]()
        for certificate in self.base.state.certificates.of(owner):
            if certificate.issuer == issuer:
                held.update(names_at_once(certificate.domain, certificate.san))
        return {name: teams for name, teams in protected.items() if name not in held}

    def require(self, wanted: Certificate, *, requested_by: str = "") -> None:
        """Raise NameNotAllowed if a name of the certificate still needs approval.

        With `requested_by` (a token ID), also send the approval request. Only the leader can do that.
        """
        owner, names = wanted.owner, [identifier.value for identifier in wanted.identifiers]
        at = milliseconds(self.base.clock.now())
        lacking = self.missing(owner, wanted.issuer, names)
        for name in lacking:
            known = self._asked.get(f"{owner}/{name}")
            if known is not None and known.refused_by:
                raise NameNotAllowed(f"{known.refused_by} has refused '{name}' to '{owner}'", name)
            if known is None and requested_by:
                self._asked.put(f"{owner}/{name}", Asked(by=requested_by, at=at, person=self._person(requested_by)))
        if lacking:
            name, teams = next(iter(lacking.items()))
            reached = listed(
                f"'{one}' ({contact})" if (contact := self.base.state.team(one).contact) else f"'{one}'"
                for one in teams
            )
            since = "" if requested_by or self._asked.get(f"{owner}/{name}") else " once it is requested"
            told = f"{listed(lacking)} needs the word of {reached}, who see that on the page Teams{since}"
            raise NameNotAllowed(f"{told}. Once they agree, send the request again", name)
        for key in (f"{owner}/{name}" for name in names if requested_by):
            if self._asked.get(key):  # whoever has asked knows the answer
                self._asked.remove(key)

    def with_a_say(self, owner: str, name: str) -> Sequence[str]:
        """Return the teams whose approval an owner still needs for a name."""
        found = [other for other, team in self.base.state.teams.items() if team.guards and team.has_a_say(name)]
        return () if owner in {*found, OWNER} or name in self.base.state.team(owner).agreed else sorted(found)

    def questions(self, *, refused: bool = False) -> Iterator[Question]:
        """Yield the names that wait for an answer, the oldest first; maybe also what was refused, which can change."""
        found = [(key, one) for key, one in self._asked.items() if refused or not one.refused_by]
        for key, one in sorted(found, key=lambda it: it[1].at):
            owner, _, name = key.partition("/")
            if of := self.with_a_say(owner, name):
                yield Question(owner=owner, name=name, asked=one, of=of)

    def troubles(self, mine: Callable[[str], bool] | None) -> Iterator[Trouble]:
        """Yield what waits for the word of teams that are `mine`, or of an administrator."""
        for one in self.questions():
            if mine is None or any(map(mine, one.of)):
                yield Trouble(
                    key=f"question {one.owner}/{one.name}",
                    tone=Tone.WARN,
                    title=f"{one.owner} waits for your word on {one.name}",
                    detail=f"It gets no certificate for that until {listed(one.of)} or an administrator agrees.",
                    since=from_milliseconds(one.asked.at),
                    page="teams",
                )

    def answers(self, mine: Callable[[str], bool]) -> Iterator[Trouble]:
        """Yield for a week what owners that are `mine` were answered, unless they know that already."""
        for key, one in self._asked.items():
            owner, _, name = key.partition("/")
            # It may also be free by now, as nobody guards it any more.
            until, agreed = from_milliseconds(one.at) + _TOLD, not self.with_a_say(owner, name)
            if mine(owner) and (agreed or one.refused_by) and self.base.clock.now() < until:
                told = f"may have {name}: request it again" if agreed else f"may not have {name}, says {one.refused_by}"
                yield Trouble(key=f"answer {key}", tone=Tone.WARN, title=f"{owner} {told}", until=until)

    def _person(self, actor: str) -> str:
        """Return who acts, as the audit log has people: whoever has made a token acts with it."""
        token = self.base.state.tokens.get(actor.removeprefix("token "))
        return f"oidc {maker}" if token and (maker := maker_of(token)) else actor.removeprefix("token ")

    async def answer(self, owner: str, name: str, *, agree: bool, by: str, team: str = "") -> None:
        """Give a team's word for a name, or an administrator's, or refuse it.

        Raises NotFound, Conflict for those who have asked themselves, with whatever token, and what `put` does.
        """
        asked = self._asked.get(f"{owner}/{name}")
        if asked is None or not (of := self.with_a_say(owner, name)) or team not in {"", *of}:
            raise NotFound(f"'{owner}' has not asked for '{name}'")
        if self._person(by) in {asked.by, asked.person}:
            raise Conflict("somebody else has to answer: you have asked for it yourself")
        if agree:
            await self.change(owner, lambda it: attrs.evolve(it, agreed=tuple(dict.fromkeys((*it.agreed, name)))))
        at, refused_by = milliseconds(self.base.clock.now()), "" if agree else by.removeprefix("oidc ")
        self._asked.put(f"{owner}/{name}", msgspec.structs.replace(asked, at=at, refused_by=refused_by))

    async def tidy(self) -> None:
        """As the leader, forget what was asked long ago."""
        now = self.base.clock.passed()
        await self._asked.tidy(lambda _, one: (now - from_milliseconds(one.at)).days >= _KEPT)
