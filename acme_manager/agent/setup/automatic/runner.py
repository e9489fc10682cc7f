"""One run of automatic sync: holds back what needs a person, has `sync` do the rest, and stores the result."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import attrs
import trio
from msgspec.structs import replace

from acme_manager import __version__
from acme_manager.agent.automatic_sync.settings import AutomaticSyncSettings
from acme_manager.agent.automatic_sync.state import load_state, save_state
from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.setup.automatic.holds import (
    ClientLeaf,
    find_other_client_holds,
    index_site_digests,
    list_changed_sites,
    list_names_in_backoff,
    list_reverted_names,
)
from acme_manager.agent.setup.automatic.older_sites import find_plain_site_names
from acme_manager.agent.setup.automatic.outcomes import (
    RunFindings,
    record_copies,
    record_error,
    record_run,
)
from acme_manager.agent.setup.automatic.recovery import revert_unloaded_changes
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.left_out import forget_undone_names, list_left_out_names
from acme_manager.agent.setup.name_verification import verify_names
from acme_manager.agent.setup.site_observation import compare_host_sites
from acme_manager.agent.setup.sync.model import CopyResult, SyncNotice, SyncOptions, TaskState
from acme_manager.agent.setup.sync.runner import HostSync, SyncResult
from acme_manager.agent.setup.transaction.drafts import DraftProtection, protecting_drafts
from acme_manager.agent.setup.transaction.interruption import InterruptedByEdit
from acme_manager.agent.site_changes.model import SiteComparison
from acme_manager.agent.verification.name_lookup import find_names_without_visitors
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.hosts.automatic_sync import AUTOMATIC_SYNC_COMMAND, PendingNameState
from acme_manager.domain.hosts.migration import MigrationCredentials
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus
from acme_manager.domain.hosts.sync import NameResult, NameStatus

_MAX_PLAN_ATTEMPTS = 3  # files that keep changing must not hold back every plan
_MAX_REFERENCE_NAMES = 8  # whose DNS records show how visitors reach this host

CarryOut = Callable[[SyncOptions, Callable[[], HostSync]], SyncResult]
"""Finishes the changes of earlier commands, calls the function that plans, and applies the plan."""


class AutomaticRun:
    """One run, which needs the journal's lock unless it is a dry run. Raises AcmeManagerError and OSError."""

    def __init__(self, host: HostEnroller, settings: AutomaticSyncSettings) -> None:
        self._host = host
        self._folder = host.places.get_certificate_dir()
        self._state = load_state(self._folder)
        self._drafts = DraftProtection(self._folder)
        self._options = SyncOptions(
            redirects_to_https=not settings.no_redirect,
            keeps_site_files=settings.files_only,
            waits_for_confirmation=False,
            is_automatic=True,
            after_copy_step=self._record_copies,
        )
        self._findings = RunFindings(result=SyncResult(), unix_now=_read_clock())
        self._comparison = SiteComparison(sites=(), changes=())
        self._routed_names = set[str]()  # whose sites may get a lost route back
        self.waits_for_reload = False

    def run(self, carry_out: CarryOut, *, is_dry_run: bool) -> SyncResult:
        """Make the changes, and store what the next run and the agent's reports need, also after an error."""
        try:
            with protecting_drafts(self._drafts):
                return self._run(carry_out, is_dry_run=is_dry_run)
        except InterruptedByEdit as error:  # the next run plans again, without a backoff
            self.waits_for_reload = True
            self._state = replace(self._state, examined_digest="")
            if self._drafts.unloaded_rollback:
                self._state = record_error(self._state, self._drafts.unloaded_rollback, _read_clock())
            return SyncResult(notices=[SyncNotice(subjects=(), message=str(error), is_failure=True)])
        except (AcmeManagerError, OSError) as error:
            self._state = record_error(self._state, str(error), _read_clock())
            raise
        except Exception as error:  # its message could contain the text of a file
            message = f"the run has failed with an unexpected {type(error).__name__}: see the log of automatic sync"
            self._state = record_error(self._state, message, _read_clock())
            raise
        finally:
            if not is_dry_run:
                save_state(self._folder, replace(self._state, last_run_at=_read_clock(), agent_version=__version__))

    def _run(self, carry_out: CarryOut, *, is_dry_run: bool) -> SyncResult:
        if not is_dry_run:
            revert_unloaded_changes(self._drafts)
        digest = self._drafts.observe_loaded_files().digest
        # From before the run, so that a reload during the run starts another run.
        self._state = replace(self._state, examined_digest=digest)
        self._spare_older_sites()
        result = carry_out(self._options, self._plan)
        if self._drafts.has_found_drafts:
            raise InterruptedByEdit("Automatic sync has left out a step, because a web server had unloaded edits.")
        if not is_dry_run:
            self._record(result)
        return result

    def _spare_older_sites(self) -> None:
        """Keep the run from redirecting the older sites. Without a stored list, all present plain sites are older."""
        names = self._state.older_site_names
        if names is None:
            names = find_plain_site_names(HostFacts(self._host.places))
            self._state = replace(self._state, older_site_names=names)
        if names is None:
            self._options = attrs.evolve(self._options, redirects_to_https=False)
        else:
            self._options = attrs.evolve(self._options, older_site_names=names)

    def _record_copies(self, copies: CopyResult) -> None:
        self._state = record_copies(self._state, copies, _read_clock())
        self._findings = attrs.evolve(self._findings, copy_notices=copies.notices)

    def _compare_sites(self) -> SiteComparison:
        facts = HostFacts(self._host.places)
        return compare_host_sites(facts, left_out_names=list_left_out_names(facts, is_automatic=True))

    def _plan(self) -> HostSync:
        """Plan again if a person has changed the files meanwhile, because a plan from two versions can fail all sites.

        Raises InterruptedByEdit, so that no name of a draft is ordered or proposed.
        """
        digest = self._drafts.observe_loaded_files().digest
        for _ in range(_MAX_PLAN_ATTEMPTS):
            sync = self._plan_once()
            planned_digest = digest
            digest = self._drafts.observe_loaded_files().digest
            if digest == planned_digest:
                return sync
        raise InterruptedByEdit("Automatic sync starts again, because the sites have changed during each plan.")

    def _plan_once(self) -> HostSync:
        """Return the plan without the held names. Only a plan shows which sites have lost their route."""
        comparison = self._compare_sites()
        self._comparison = comparison
        unix_now = _read_clock()
        changed_sites = list_changed_sites(comparison)
        leaves = dict(self._read_client_leaves({file for site in changed_sites for file in site.acme_files}))
        other_client_holds = find_other_client_holds(changed_sites, leaves, unix_now)
        names_in_backoff = list_names_in_backoff(self._state, index_site_digests(comparison), unix_now)
        held_names = {
            *comparison.list_skipped_names(),
            *comparison.excluded_names,
            *other_client_holds,
            *names_in_backoff,
        }
        sync = HostSync(self._host, attrs.evolve(self._options, held_names=held_names))
        reverted_names = list_reverted_names(self._state, comparison, self._list_edited_names(sync), unix_now)
        if reverted_names:
            sync = HostSync(self._host, attrs.evolve(self._options, held_names=held_names | reverted_names))
        self._routed_names = self._list_names_with_lost_route(sync)
        self._routed_names.update(self._list_waiting_names_with_task(sync))
        self._findings = attrs.evolve(
            self._findings,
            missing_names=self._list_missing_names(),
            other_client_holds=other_client_holds,
            reverted_names=reverted_names,
            names_in_backoff=names_in_backoff,
            has_waiting_redirect=any(not notice.needs_person for notice in sync.redirects.notices),
        )
        sync.add_notices(self._describe_holds())
        return sync

    def _list_missing_names(self) -> Collection[str]:
        names = {name for change in self._comparison.changes for name in change.added_names}
        names.update(name for site in self._comparison.sites for name in site.names_without_tls)
        if not self._options.keeps_site_files:
            names.update(name for change in self._comparison.changes for name in change.unbound_names)
        return names

    def _list_edited_names(self, sync: HostSync) -> Collection[str]:
        if self._options.keeps_site_files:
            return ()
        task_names = (name for task in sync.plan.direct_tasks for name in task.gained_names)
        return {*task_names, *self._list_names_with_lost_route(sync)}

    def _list_names_with_lost_route(self, sync: HostSync) -> set[str]:
        route = sync.lost_route
        if route is None:
            return set()
        files = {edit.path.resolve() for edit in route.change.edits}
        names = {name for site in self._comparison.sites if site.file.resolve() in files for name in site.names}
        return names.intersection(route.names)

    def _list_waiting_names_with_task(self, sync: HostSync) -> Iterator[str]:
        """Yield the waiting names that either point here now, or whose sites have lost the route."""
        for task in sync.plan.direct_tasks:
            for name in task.added_names:
                record = self._state.names.get(name)
                if record and record.state is PendingNameState.WAITS_FOR_DNS:
                    yield name

    def _describe_holds(self) -> Iterator[SyncNotice]:
        findings = self._findings
        if findings.other_client_holds:
            message = f"keeps the certificate of another ACME client. To replace it, run `{SYNC_COMMAND} NAME`."
            yield SyncNotice(subjects=sorted(findings.other_client_holds), message=message)
        if findings.reverted_names:
            message = (
                "is no longer edited, because something keeps reverting the edits. If a template owns the site, run "
                f"`{AUTOMATIC_SYNC_COMMAND} --files-only`."
            )
            yield SyncNotice(subjects=sorted(findings.reverted_names), message=message, is_failure=True)
        if findings.names_in_backoff:
            message = f"has failed recently, and waits for the next attempt. To try now, run `{SYNC_COMMAND}`."
            yield SyncNotice(subjects=sorted(findings.names_in_backoff), message=message, is_failure=True)

    def _record(self, result: SyncResult) -> None:
        findings = self._findings
        attempted_names = {name for item in result.results for name in item.task.gained_names}
        has_failed_attempt = any(item.state is TaskState.FAILED for item in result.results)
        verified = self._verify(set(findings.missing_names) - result.finished_names - findings.held_names)
        findings = attrs.evolve(
            findings,
            result=result,
            unix_now=_read_clock(),
            rerouted_names=self._routed_names - attempted_names if result.has_changed else (),
            site_digests=index_site_digests(self._compare_sites()) if has_failed_attempt else {},
            verified=verified,
            names_without_visitors=self._find_names_without_visitors(verified),
        )
        proposal = None
        if result.proposal:
            request = Journal(self._host.places).index_host_requests()[result.proposal.id]
            proposal = MigrationCredentials(id=request.id, secret=request.secret)
        self._state = record_run(replace(self._state, proposal=proposal), findings)
        forget_undone_names(self._host.places, self._list_served_names())

    def _list_served_names(self) -> Collection[str]:
        """Return the names with a managed certificate, such as those that remain after the undo of an added name."""
        statuses = {SiteStatus.CURRENT, SiteStatus.NAMES_CHANGED}
        sites = (site for site in self._comparison.sites if site.status in statuses)
        return {name for site in sites for name in site.names if name not in site.left_out_names}

    def _verify(self, names: Collection[str]) -> Mapping[str, NameResult]:
        """Return the results with which the agent's service compares its own; empty after a failure."""
        with suppress(AcmeManagerError, OSError):
            return verify_names(self._host, sorted(names), only_presence=True)
        return {}

    def _find_names_without_visitors(self, verified: Mapping[str, NameResult]) -> Collection[str]:
        unverified = {NameStatus.UNREACHABLE, NameStatus.NOT_ALLOWED}
        candidates = [name for name, result in verified.items() if result.status in unverified and "*" not in name]
        if not candidates:
            return ()
        served_names = [name for item in self._comparison.certificates for name in item.names if "*" not in name]
        return trio.run(find_names_without_visitors, {"": (candidates, served_names[:_MAX_REFERENCE_NAMES])})[""]

    def _read_client_leaves(self, files: Collection[Path]) -> Iterator[tuple[Path, ClientLeaf]]:
        """Yield the certificates in these files, apart from those that the agent has stopped renewing."""
        for file in files:
            if file.resolve().is_relative_to(self._folder.resolve()):
                continue
            with suppress(*UNREADABLE_X509):
                for certificate in read_chain(file)[:1]:
                    leaf = ClientLeaf(
                        names=LeafCertificate.from_certificate(certificate).names,
                        not_before=certificate.not_valid_before_utc.timestamp(),
                        not_after=certificate.not_valid_after_utc.timestamp(),
                    )
                    yield file, leaf


def _read_clock() -> float:
    return SystemClock().now().timestamp()
