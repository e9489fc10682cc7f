"""A plan, and the changes that it consists of."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.declarative.model import TOKEN, Kind, Settings
from acme_manager.admin_cli.declarative.parser import Sections
from acme_manager.admin_cli.declarative.server_state import ExistingResource

Action = Literal["create", "rename", "update", "replace", "delete"]


class Change(NamedTuple):
    """One step of a plan. `replace` is an update that issues a new certificate, or a new secret for a token.

    A renamed resource whose settings change too has two steps. In both, `name` is the new name.
    """

    action: Action
    kind: Kind
    name: str
    settings: Settings  # as declared; for a deletion, as on the server
    changed_keys: Sequence[str] = ()
    existing: ExistingResource | None = None
    note: str = ""
    impact: JsonObject | None = None  # the server's analysis, for a change that takes something away
    required_secrets: Sequence[str] = ()  # the fields that `--secret-dir` must have
    required_deletions: Sequence[str] = ()  # the resources of this kind that have to free their quota first
    cancels_order: bool = False  # of a pending edit that the declaration lacks
    confirmation_reason: str = ""  # why the server adds an issuer only with `allow_in_use`

    @property
    def creates_secret(self) -> bool:
        """Whether the server responds with a secret that can't be fetched again."""
        return self.kind is TOKEN and self.action in {"create", "replace"}

    @property
    def old_name(self) -> str:
        """The name before a rename; empty for other actions."""
        return self.existing.name if self.existing and self.action == "rename" else ""


class PlanRequest(NamedTuple):
    """What a plan is computed from. Without `owners`, the plan concerns all owners."""

    sections: Sections
    prune: bool
    owners: Sequence[str]

    def includes_owner(self, owner: str) -> bool:
        """Return True if the plan may change this owner's resources."""
        return not self.owners or owner in self.owners


class Plan(NamedTuple):
    """The changes, and the names of the resources that stay on the server although no file has them."""

    changes: Sequence[Change]
    undeclared: Sequence[tuple[Kind, str]]
    cluster_id: str
