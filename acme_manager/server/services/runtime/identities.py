"""The permanent identities of teams, issuers and DNS credentials.

An identity is a record of its own, because `config.yml` can't hold a UID, and because the record has to outlive its
object. The record is written before an object is deleted, and before a successor is created, so an interruption never
leaves a successor with its predecessor's rights. A grant records the UIDs of the objects for which it was given.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.common.config.model import Config, DnsCredentials, IssuerConfig
from acme_manager.common.storage import keys
from acme_manager.domain.access.restrictions import lists_issuer_literally
from acme_manager.domain.refs import ObjectKind, Ref, generate_uid, resolve_uid
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.issuers.ca_identity import identify_ca
from acme_manager.server.services.runtime.dependencies import NodeDeps


class Backend(msgspec.Struct, frozen=True):
    """The CA or DNS provider behind a name. An edit can change `id`, but not `type`."""

    type: str
    id: str


class Identity(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest object with a name. The first object has no `uid` and no `created_at`.

    `inherits` says whether the grants and the history of earlier objects with the name apply. `backend`, `is_in_file`
    and `is_absent` describe an issuer or DNS credentials as the leader last saw them. `had_other_backend` says whether
    a predecessor had another backend. `groups` are those of the team that was deleted last. `has_leftovers` says
    whether a team has received a deleted team's records without a confirmation.
    """

    kind: ObjectKind
    name: str
    uid: str = ""
    created_at: datetime | None = None
    inherits: bool = True
    backend: Backend | None = None
    is_in_file: bool = False
    is_absent: bool = False
    had_other_backend: bool = False
    groups: tuple[str, ...] = ()
    has_leftovers: bool = False

    def accepts(self, uids: Collection[str]) -> bool:
        """Return True if a grant that has recorded these UIDs applies to this object."""
        return self.inherits or self.uid in uids

    def includes_time(self, at: datetime) -> bool:
        """Return True if what happened under the name at this time is part of this object's history."""
        return self.inherits or (self.created_at is not None and at >= self.created_at)

    def was_created_by(self, at: datetime) -> bool:
        """Return True unless this object is a successor that was created after a time, even if the object inherits."""
        return self.inherits if self.created_at is None else at >= self.created_at


IDENTITIES = Declaration[Identity](
    kind=keys.OBJECT_IDENTITY,
    title="Identities of teams, issuers and DNS credentials",
    entry_type=Identity,
    layout=RecordPerKey(),
    sharing=ShareValues("object-identity/"),
    retention=Retention("Permanently"),
    references=HISTORY,
    label=lambda _key, identity: f"{identity.kind} {identity.name}",
    list_parts=lambda identity: (
        [("Reused names", f"{identity.kind} {identity.name}", (identity.uid, identity.inherits))]
        if identity.uid
        else []
    ),
)


class Identities:
    """Every node reads identities. Only the leader calls the methods that wait, which raise the errors of storage."""

    def __init__(self, deps: NodeDeps) -> None:
        self._settings = deps.settings
        self._clock = deps.clock
        self.collection = deps.collections.open(IDENTITIES)

    def get(self, kind: ObjectKind, name: str) -> Identity:
        """Return the identity of the object that has a name, or that had the name last."""
        key = _build_key(kind, name)
        if self.collection.is_unreadable(key):
            return Identity(kind=kind, name=name, uid=key, inherits=False)
        recorded = self.collection.table.get(key)
        return Identity(kind=kind, name=name) if recorded is None else self._follow_config(recorded)

    def get_ref(self, kind: ObjectKind, name: str) -> Ref:
        """Return the reference to the object that has a name, or that had the name last."""
        uid = resolve_uid(kind, name, self.get(kind, name).uid)
        return Ref(kind=kind, name=name, uid=uid, owner=name if kind is ObjectKind.TEAM else "")

    def bind_issuer_grants(
        self, patterns: Collection[str], previous_patterns: Collection[str], previous_uids: Collection[str]
    ) -> tuple[str, ...]:
        """Return the UIDs to record with an edited list of issuers. Only adding a name grants a successor."""
        uids = []
        for recorded in self.collection.table.records():
            if recorded.kind is ObjectKind.ISSUER and lists_issuer_literally(patterns, recorded.name):
                uid = self._follow_config(recorded).uid
                if uid and (uid in previous_uids or not lists_issuer_literally(previous_patterns, recorded.name)):
                    uids.append(uid)
        return tuple(sorted(uids))

    def is_recorded(self, kind: ObjectKind, name: str) -> bool:
        """Return True if a name is known to have been used."""
        key = _build_key(kind, name)
        return self.collection.table.get(key) is not None or self.collection.is_unreadable(key)

    def plan_successor(
        self, kind: ObjectKind, name: str, entry: IssuerConfig | DnsCredentials | None = None
    ) -> Identity | None:
        """Return the identity for a new stored object; None if its name is new, or if it moves from `config.yml`."""
        predecessor = self.get(kind, name)
        backend = None if entry is None else _identify_backend(entry)
        if not self.is_recorded(kind, name) or (predecessor.is_in_file and predecessor.backend == backend):
            return None
        return Identity(
            kind=kind,
            name=name,
            uid=generate_uid(),
            created_at=from_unix_milliseconds(to_unix_milliseconds(self._clock.now())),  # as exact as audit entries
            inherits=False,
            had_other_backend=predecessor.had_other_backend or predecessor.backend != backend,
            backend=backend,
            groups=predecessor.groups,
        )

    async def prepare_creation(
        self,
        kind: ObjectKind,
        name: str,
        entry: IssuerConfig | DnsCredentials | None = None,
        *,
        has_leftovers: bool = False,
    ) -> None:
        """Give a new UID to an object that is about to be stored under the name of a deleted object."""
        successor = self.plan_successor(kind, name, entry)
        if successor is not None:
            await self.collection.edit(
                _build_key(kind, name), lambda _: replace(successor, has_leftovers=has_leftovers)
            )

    async def prepare_team_deletion(self, owner: str, groups: tuple[str, ...]) -> None:
        """Record that a team has existed, so that the next team with the name is a successor."""
        await self._update(self.get(ObjectKind.TEAM, owner), groups=groups)

    async def inherit(self, kind: ObjectKind, name: str) -> None:
        """Give an object the grants and the history of all earlier objects with its name."""
        identity = self.get(kind, name)
        if not identity.inherits:
            await self._update(identity, inherits=True, had_other_backend=False, has_leftovers=False)

    async def _update(self, identity: Identity, **changes: object) -> None:
        await self.collection.edit(
            _build_key(identity.kind, identity.name),
            lambda stored: replace(self._follow_config(stored or identity), **changes),
        )

    async def record_config(self) -> None:
        """Record which issuers and DNS credentials exist. Accesses storage only after a change."""
        table = self.collection.table
        changed = [recorded for recorded in table.records() if self._follow_config(recorded) != recorded]
        for kind, entries in _group_entries(self._settings.config).items():
            changed += [Identity(kind=kind, name=name) for name in entries if table.get(_build_key(kind, name)) is None]
        by_key = {_build_key(identity.kind, identity.name): identity for identity in changed}
        readable_keys = [key for key in by_key if not self.collection.is_unreadable(key)]
        if readable_keys:
            await self.collection.edit_many(
                readable_keys, lambda key, stored: self._follow_config(stored or by_key[key])
            )

    def _follow_config(self, recorded: Identity) -> Identity:
        """Return an identity under this node's configuration, which applies before the leader has recorded it.

        An entry that returns with the same backend keeps its identity: the last leader may just have had an older file.
        """
        entries = _group_entries(self._settings.config).get(recorded.kind)
        if entries is None:
            return recorded
        name = _normalize_name(recorded.kind, recorded.name)
        respelled = (entry for entry in entries.values() if _normalize_name(recorded.kind, entry.name) == name)
        entry = entries.get(recorded.name) or next(respelled, None)
        if entry is None:
            return replace(recorded, is_absent=True)
        backend = _identify_backend(entry)
        previous = recorded.backend or backend
        current = replace(recorded, backend=backend, is_in_file=not entry.is_stored, is_absent=False)
        if previous.type != backend.type or (recorded.is_absent and previous != backend):
            uid = resolve_uid(recorded.kind, f"{name}/{recorded.uid}/{backend.id}", "")  # the same on every node
            return replace(current, uid=uid, created_at=None, inherits=False, had_other_backend=True)
        return current


def _group_entries(config: Config) -> Mapping[ObjectKind, Mapping[str, IssuerConfig | DnsCredentials]]:
    return {ObjectKind.ISSUER: config.issuers, ObjectKind.DNS_CREDENTIALS: config.dns_credentials}


def _identify_backend(entry: IssuerConfig | DnsCredentials) -> Backend:
    if isinstance(entry, IssuerConfig):
        return Backend(entry.type, identify_ca(entry).id)
    return Backend("dns", entry.provider)


def _normalize_name(kind: ObjectKind, name: str) -> str:
    """Return a name as grants compare it: the names of issuers are not case-sensitive there."""
    return name.lower() if kind is ObjectKind.ISSUER else name


def _build_key(kind: ObjectKind, name: str) -> str:
    return resolve_uid(kind, _normalize_name(kind, name), "")
