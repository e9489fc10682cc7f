"""Lists the owners of certificates and tokens, and detects owner names that could be confused."""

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
    """The owner names that this node knows. Works on every node."""

    state: State
    settings: Settings

    def all(self, *, besides: str = "") -> frozenset[str]:
        """Return the owners of all certificates, teams, `ui.oidc` entries, and tokens other than the excluded token."""
        oidc = self.settings.config.ui.oidc
        configured = (entry.owner for entry in oidc.owners) if oidc else ()
        tokens = (token.username for token_id, token in self.state.tokens.items() if token_id != besides)
        return self.state.certificates.owners().union(configured, tokens, self.state.teams.keys())

    def meant_by(self, text: str) -> str:
        """Return the owner that a user typed or selected. Surrounding spaces are kept only if that owner exists."""
        return text if text in self.all() else text.strip()

    def lookalikes(self) -> Mapping[str, tuple[str, ...]]:
        """Return each owner that could be confused with other owners, mapped to these owners."""
        return lookalikes(self.all())

    def twins(self, owner: str) -> Sequence[str]:
        """Return the other owners whose names could be mistaken for `owner`."""
        return [other for other in self.all() if other != owner and likeness(other) == likeness(owner)]

    def check_new(self, owner: str, where: str, *, besides: str = "") -> None:
        """Raise InvalidRequest if a new owner's name resembles that of an existing owner, or of this server."""
        existing = lookalike(owner, sorted({*self.all(besides=besides), OWNER}))
        if existing is not None:
            reason = f"'{owner}' is too similar to the existing owner '{existing}'"
            remedy = (
                "choose a different name"
                if existing == OWNER
                else "use exactly the existing name, or choose a clearly different name"
            )
            raise InvalidRequest(f"invalid '{where}' parameter: {reason}: {remedy}", where)
