"""The options of `sync`, its tasks, and their results."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Sequence

import attrs

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.site_changes.model import ComparedSite


@attrs.frozen(kw_only=True)
class SyncOptions:
    """What the user has asked for. Without `site_names`, all sites count."""

    site_names: Sequence[str] = ()
    may_drop: bool = False  # the names and certificates of removed sites
    redirects_to_https: bool = True
    keeps_site_files: bool = False
    always_proposes: bool = False  # also if the host's permission would do, or if a name points elsewhere
    waits_for_confirmation: bool = True
    is_automatic: bool = False  # no person has started the command
    held_names: Collection[str] = frozenset()  # whose sites and certificates stay as they are, without a notice
    older_site_names: Collection[str] = frozenset()  # of the sites whose redirect needs a person's `sync`
    after_copy_step: Callable[[CopyResult], object] = lambda _result: None  # before any step that needs the server


class SyncAction(enum.StrEnum):
    """What happens to one certificate. `repair` gives sites their certificate or their challenge route back."""

    ORDER = "order"
    UPDATE = "update"
    REPAIR = "repair"
    REMOVE = "remove"
    KEEP = "keep"


@attrs.frozen(kw_only=True)
class SyncTask:
    """One certificate, and how it differs from its sites.

    `installed` is the certificate as the server has it now; None for a new certificate. `unbound_names` are covered,
    but their sites have other files. `unrouted_names` are covered, but their challenges don't reach the server.
    `unlisted_names` are on the certificate, but in no site. No other name is ever dropped. `retired_names` have lost
    their sites, and stay only because the command may not drop them.
    """

    sites: Sequence[ComparedSite] = ()
    identity: str = ""
    installed: HostEnrollment | None = None
    added_names: Sequence[str] = ()
    dropped_names: Sequence[str] = ()
    unlisted_names: Collection[str] = ()
    retired_names: Sequence[str] = ()
    unbound_names: Sequence[str] = ()
    unrouted_names: Sequence[str] = ()
    missing_names: Collection[str] = ()  # that the server has left out of the current version
    departed_names: Collection[str] = ()  # that have pointed elsewhere for so long that they hold back no added name
    is_unused: bool = False
    expects_deletion: bool = False  # of an unused certificate, on the server
    needs_route: bool = False  # the built-in HTTP-01 responder validates the names
    confirmation_reason: str = ""  # why a person has to confirm the order or the update
    dns_confirmation_reason: str = ""  # of an update that switches to HTTP-01: why DNS-01 would need a person
    reuses_certificate: bool = False  # the confirmation gives the host an existing certificate with its key
    taken_over_id: str = ""  # of the certificate that the confirmation reissues for a key of this host
    has_sibling: bool = False  # another host has a certificate with the same names
    has_host_key: bool = False  # this host generates the key of the new certificate
    key_type: str = ""  # of the new certificate, if an existing certificate or the issuer decides that
    replaced_uid: str = ""  # of the installed certificate whose key another host holds
    notes: Sequence[str] = ()  # for the plan

    @property
    def kept_names(self) -> Sequence[str]:
        """The names that the certificate has, and keeps."""
        present = self.installed.names if self.installed else ()
        return [name for name in present if name not in self.dropped_names]

    @property
    def names(self) -> Sequence[str]:
        """The certificate's names after the task, the primary name first."""
        return [*self.kept_names, *self.added_names]

    @property
    def gained_names(self) -> Sequence[str]:
        """The names that the task adds, or whose sites the task repairs."""
        return list(dict.fromkeys([*self.added_names, *self.unbound_names, *self.unrouted_names]))

    @property
    def required_names(self) -> Sequence[str]:
        """The names that the CA has to validate. The server leaves out the other names if the CA rejects them."""
        dispensable = {*self.missing_names, *(self.departed_names if self.added_names else ())}
        return [name for name in self.names if name not in dispensable] or self.names

    @property
    def title(self) -> str:
        """The certificate's identity on this host, or else its primary name."""
        return self.identity or self.names[0]

    @property
    def action(self) -> SyncAction:
        """What the task does."""
        if self.is_unused:
            return SyncAction.REMOVE
        if self.added_names or self.dropped_names:
            return SyncAction.UPDATE if self.installed else SyncAction.ORDER
        return SyncAction.REPAIR if self.unbound_names or self.unrouted_names else SyncAction.KEEP

    @property
    def only_drops_names(self) -> bool:
        """Whether the certificate shrinks, and no site needs an edit."""
        return bool(self.dropped_names) and not (self.added_names or self.unbound_names)

    @property
    def needs_order(self) -> bool:
        """Whether the CA has to issue a certificate, unless the host gets an existing one."""
        return self.action in {SyncAction.ORDER, SyncAction.UPDATE}

    def without_work_for(self, names: Collection[str]) -> SyncTask:
        """Return the task that neither adds these names nor repairs their sites."""
        return attrs.evolve(
            self,
            added_names=[name for name in self.added_names if name not in names],
            unbound_names=[name for name in self.unbound_names if name not in names],
            unrouted_names=[name for name in self.unrouted_names if name not in names],
        )


@attrs.frozen(kw_only=True)
class SyncNotice:
    """Names or certificates that `sync` leaves as they are, with the reason and what to do."""

    subjects: Sequence[str]
    message: str
    cause: str = ""  # the start of the message, if the rest is advice for the person who runs the command
    is_failure: bool = False  # a site that may reach this host stays without its certificate
    waits_for_dns: bool = False  # the subjects get their certificate once they point to this host
    needs_person: bool = False  # the subjects get their redirect only from a person's `sync`


@attrs.frozen(kw_only=True)
class CopyResult:
    """The names whose HTTPS blocks of Apache have followed an edit, and a notice about each outdated block."""

    names: Sequence[str] = ()
    notices: Sequence[SyncNotice] = ()


@attrs.frozen(kw_only=True)
class SyncPlan:
    """The tasks that change something. `owner` and `issuer` are those of new certificates."""

    tasks: Sequence[SyncTask] = ()
    notices: Sequence[SyncNotice] = ()
    owner: str = ""
    issuer: str = ""
    requested_names: Sequence[str] = ()  # that are proposed because of --propose, in this command or an earlier one
    retired_names: Collection[str] = ()  # of removed sites, for which a default site may still send the old certificate
    wanted_names: Collection[str] | None = None  # of all sites, that lack a certificate; None: not all could be read
    skipped_names: Collection[str] = ()  # whose sites stay as they are, even if a certificate covers them
    uses_port_80: bool = False  # the tasks need the relay there, because no web server listens on that port

    @property
    def direct_tasks(self) -> Sequence[SyncTask]:
        """The orders, updates and repairs that need no person on the server."""
        return [task for task in self.tasks if not (task.is_unused or task.confirmation_reason)]

    @property
    def proposed_tasks(self) -> Sequence[SyncTask]:
        """The orders and updates that a person has to confirm."""
        return [task for task in self.tasks if task.confirmation_reason]

    @property
    def removals(self) -> Sequence[SyncTask]:
        """The certificates that the host stops installing."""
        return [task for task in self.tasks if task.is_unused]


class TaskState(enum.StrEnum):
    """How far a task has got. A `skipped` task has no name that points to this host, or a person has left it out."""

    PLANNED = "planned"
    DONE = "done"
    SKIPPED = "skipped"
    WAITING = "waiting"
    FAILED = "failed"


@attrs.frozen(kw_only=True)
class TaskResult:
    """A task as it was carried out, and what the user should know."""

    task: SyncTask
    state: TaskState
    detail: str = ""
