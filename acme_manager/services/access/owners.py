"""The names of owners of certificates and tokens, so that nobody takes one owner for another."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import attrs

from acme_manager.domain.certificate import OWNER
from acme_manager.domain.confusables import likeness, lookalike, lookalikes
from acme_manager.errors import InvalidRequest
from acme_manager.services.settings import Settings
from acme_manager.services.state.state import State


@attrs.frozen(eq=False, repr=False)
class Owners:
    """The owners that this node knows, on any node."""

    state: State
    settings: Settings

    def all(self, *, besides: str = "") -> frozenset[str]:
        """Return every owner of a certificate or a token, a team, and those in `ui.oidc`; `besides`: not that token."""
        oidc = self.settings.config.ui.oidc
        configured = (one.owner for one in oidc.owners) if oidc else ()
        tokens = (token.username for id, token in self.state.tokens.items() if id != besides)
        return self.state.certificates.owners().union(configured, tokens, self.state.teams.keys())

    def meant_by(self, text: str) -> str:
        """Return the owner that somebody has typed or selected. Blanks around it count only if that owner exists."""
        return text if text in self.all() else text.strip()

    def lookalikes(self) -> Mapping[str, tuple[str, ...]]:
        """Return the owners that people could confuse, each with those that look like it."""
        return lookalikes(self.all())

    def twins(self, owner: str) -> Sequence[str]:
        """Return the other owners that people could take for this one."""
        return [one for one in self.all() if one != owner and likeness(one) == likeness(owner)]

    def check_new(self, owner: str, where: str, *, besides: str = "") -> None:
        """Raise InvalidRequest for a new owner whose name looks like that of an existing one, or of this server."""
        existing = lookalike(owner, sorted({*self.all(besides=besides), OWNER}))
        if existing is not None:
            told = f"'{owner}' is too similar to the existing owner '{existing}'"
            remedy = (
                "choose a different name"
                if existing == OWNER
                else "use exactly the existing name, or choose a clearly different name"
            )
            raise InvalidRequest(f"invalid '{where}' parameter: {told}: {remedy}", where)
