"""The journal's records of what commands have asked the server for, which `setup --retry` continues."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.inventory.model import Candidate
from acme_manager.agent.setup.journal.changes import ChangeRecord
from acme_manager.domain.hosts.migration import MigrationStatus, SelectedCertificate, SwitchOutcome, SwitchResult
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID

_ABANDONED_OUTCOMES = frozenset({SwitchOutcome.NOT_MIGRATED, SwitchOutcome.UNDONE})


class InstallRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What an unfinished install command needs in place of its used enrollment token."""

    url: str
    pinned_key: str
    enrollment: HostEnrollment  # is stored without its API token
    web_server: str = ""
    replace: bool = False
    keeps_other_key_type: bool = False  # even with `replace`, as for `service update`
    target: str = DEFAULT_TARGET_ID
    answers: dict[str, str] = {}  # to the target's questions, by flag
    service_key: str = ""  # of the service or destination that the command has saved, which a retry changes


class HostRequest(msgspec.Struct, kw_only=True):
    """The request of a migration or `sync`, which the server and its API call a migration.

    Has what this host has proposed, what a person has selected, and what the host has reported, each by its key.

    A `sync` with more orders than the server takes at once submits them in parts, which share the `secret`. The first
    part has the request's `id`.
    """

    id: str
    secret: str
    url: str
    node_urls: tuple[str, ...] | None = None  # as last announced, because the host may have no agent that knows them
    pinned_key: str = ""
    client_cert_file: str = ""
    client_key_file: str = ""
    owner: str = ""
    issuer: str = ""
    may_use_port_80: bool = False  # the proposal has said so
    candidates: dict[str, Candidate] = {}
    selections: dict[str, SelectedCertificate] = {}  # also for an undo that can't reach the server
    results: dict[str, SwitchResult] = {}
    undecided_names: tuple[str, ...] = ()  # of the plain HTTP sites that only a migration's default has left out
    is_sync: bool = False  # `sync` has made the request, and only `sync` continues it
    is_automatic: bool = False  # automatic sync has made the request
    turns_on_automatic_sync: bool = False  # after a migration, also in `setup --retry`
    needs_confirmation: bool = False  # of a sync that the host's permission does not cover
    has_only_enrolled: bool = False  # the host had no site to propose, and has got its token
    is_declined: bool = False
    is_replaced: bool = False  # by a newer proposal, for which the server declines this one unless it is confirmed
    requested_names: tuple[str, ...] = ()  # for which a person has chosen a proposal over the host's permission
    removed_uids: dict[str, str] = {}  # of the entries that a sync has removed, by identity
    part_ids: dict[str, str] = {}  # by the key of each certificate that is not in the first part

    def __repr__(self) -> str:
        return f"HostRequest({self.id})"  # without the secret

    @property
    def is_finished(self) -> bool:
        """Whether the server knows that all selected certificates are migrated."""
        return self.has_only_enrolled or (bool(self.selections) and all(map(self.is_migrated, self.selections)))

    def is_migrated(self, key: str) -> bool:
        """Return True if the host has reported that a certificate needs no further work."""
        return key in self.results and self.results[key].outcome == SwitchOutcome.MIGRATED

    def is_abandoned(self, key: str) -> bool:
        """Return True if the host has reported that it does not use a certificate."""
        return key in self.results and self.results[key].outcome in _ABANDONED_OUTCOMES

    def get_part_id(self, key: str) -> str:
        """Return the ID under which the server has a certificate's order."""
        return self.part_ids.get(key, self.id)

    def list_part_ids(self, keys: Iterable[str]) -> Sequence[str]:
        """Return the IDs of the first part, and of the parts that have these certificates."""
        return list(dict.fromkeys([self.id, *map(self.get_part_id, keys)]))

    def update(self, status: MigrationStatus) -> None:
        """Take over the selection and the state of the orders. A name that has needed a route keeps that need."""
        self.owner = status.owner
        self.issuer = status.issuer
        if self.undecided_names:
            selected = (self.candidates[selection.key] for selection in status.certificates)
            decided_names = set(status.dropped_names).union(*(candidate.names for candidate in selected))
            self.undecided_names = tuple(name for name in self.undecided_names if name not in decided_names)
        for selection in status.certificates:
            earlier = self.selections.get(selection.key, selection)
            route_names = tuple(dict.fromkeys([*earlier.route_names, *selection.route_names]))
            self.selections[selection.key] = msgspec.structs.replace(selection, route_names=route_names)


Request = InstallRequest | HostRequest


def select_host_requests(requests: Mapping[str, HostRequest], records: Sequence[ChangeRecord]) -> Sequence[HostRequest]:
    """Return the changes' requests, the first started last, because later requests share its token."""
    ids_by_start = dict.fromkeys(record.metadata.request_id for record in reversed(records))
    return [requests[request_id] for request_id in reversed(ids_by_start) if request_id in requests]
