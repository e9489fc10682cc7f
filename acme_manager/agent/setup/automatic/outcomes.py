"""Turns the result of a run into the state of each name, its retry, and the list of changes. Does no I/O."""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.agent.automatic_sync.state import MAX_RETRY_DELAY_SECONDS, AutomaticSyncState, PendingNameRecord
from acme_manager.agent.setup.automatic.holds import OtherClientHold, select_recent_repairs
from acme_manager.agent.setup.sync.model import CopyResult, SyncAction, SyncNotice, TaskResult, TaskState
from acme_manager.agent.setup.sync.runner import SyncResult
from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.hosts.automatic_sync import (
    MAX_REPORTED_CHANGES,
    AutomaticChange,
    AutomaticChangeKind,
    PendingNameState,
)
from acme_manager.domain.hosts.sites import MAX_SITE_NAMES
from acme_manager.domain.hosts.sync import NameResult, NameStatus
from acme_manager.domain.times import format_unix_seconds

# An attempt costs an order or two reloads. These delays allow three attempts in the first hour, and six in a day.
_ATTEMPT_BACKOFF = Backoff(300.0, MAX_RETRY_DELAY_SECONDS, growth_factor=3)
_ERROR_BACKOFF = Backoff(30.0, 1800.0)
_MIN_RECHECK_DELAY_SECONDS = 60.0  # of a plan that has changed nothing for a name
_MAX_RECHECK_DELAY_SECONDS = 1800.0
_RECHECK_SHARE_OF_WAIT = 0.5
_REDIRECT_RECHECK_DELAY_SECONDS = 6 * 3600.0
_ABSENT_STATUSES = frozenset({NameStatus.MISSING, NameStatus.ELSEWHERE, NameStatus.UNREACHABLE})
_HOST_NAME = re.compile(r"[\w*-]+(?:\.[\w-]+)+")
_REVERTED_DETAIL = "Something keeps reverting the edits in the site's file."


@attrs.frozen(kw_only=True)
class RunFindings:
    """What a run has observed, besides its `result`.

    - `missing_names`: the names that the run had to add or repair, or else to hold.
    - `rerouted_names`: the names whose sites have got a lost route back.
    - `verified`: the server's verification of the names that are still missing.
    - `names_without_visitors`: the unverifiable names whose DNS records lead to another machine.
    - `copy_notices`: the notices of the `result` that are about Apache's outdated HTTPS blocks.
    """

    result: SyncResult
    unix_now: float
    missing_names: Collection[str] = ()
    other_client_holds: Mapping[str, OtherClientHold] = attrs.field(factory=dict)
    reverted_names: Collection[str] = ()
    names_in_backoff: Collection[str] = ()
    rerouted_names: Collection[str] = ()
    site_digests: Mapping[str, str] = attrs.field(factory=dict)
    verified: Mapping[str, NameResult] = attrs.field(factory=dict)
    names_without_visitors: Collection[str] = ()
    has_waiting_redirect: bool = False
    copy_notices: Sequence[SyncNotice] = ()

    @property
    def held_names(self) -> set[str]:
        """The names that the run has left alone for a reason of its own."""
        return {*self.other_client_holds, *self.reverted_names, *self.names_in_backoff}


def record_run(state: AutomaticSyncState, findings: RunFindings) -> AutomaticSyncState:
    """Return the state after a run that has reached its end."""
    unix_now = findings.unix_now
    names = dict(_NameRecorder(state, findings).list_records())
    retry_times = [record.retry_at for record in names.values() if record.retry_at]
    if findings.has_waiting_redirect:
        retry_times.append(unix_now + _REDIRECT_RECHECK_DELAY_SECONDS)
    changes = [*state.changes, *_list_changes(findings)]
    state = replace(
        state,
        names=names,
        next_run_at=min(retry_times, default=0),
        repair_times=_count_repairs(state, findings),
        changes=changes[-MAX_REPORTED_CHANGES:],
    )
    general_failures = [
        notice.message for notice in findings.result.notices if notice.is_failure and not notice.subjects
    ]
    if general_failures:
        failed = record_error(state, general_failures[0], unix_now)
        return replace(failed, next_run_at=min([failed.next_run_at, *retry_times]))
    return replace(state, error="", error_since=0, error_count=0)


def record_copies(state: AutomaticSyncState, copies: CopyResult, unix_now: float) -> AutomaticSyncState:
    """Return the state after the first step, whose change counts even if the run does not reach its end."""
    if not copies.names:
        return state
    changes = [*state.changes, _build_change(AutomaticChangeKind.COPY, copies.names, unix_now)]
    return replace(state, changes=changes[-MAX_REPORTED_CHANGES:])


def record_error(state: AutomaticSyncState, error: str, unix_now: float) -> AutomaticSyncState:
    """Return the state after an error that concerns all sites. The retry also finds a proposal's decision."""
    return replace(
        state,
        error=error,
        error_since=state.error_since or unix_now,
        error_count=state.error_count + 1,
        next_run_at=unix_now + _ERROR_BACKOFF.get_delay(state.error_count),
        proposal=None,
    )


class _NameRecorder:
    """Derives the record of each name that a run has left without its certificate."""

    def __init__(self, state: AutomaticSyncState, findings: RunFindings) -> None:
        self._earlier = state.names
        self._findings = findings
        self._unix_now = findings.unix_now
        result = findings.result
        self._results = {name: item for item in result.results for name in item.task.gained_names}
        self._notices = {
            name: notice
            for notice in result.notices
            if (notice.is_failure or notice.waits_for_dns) and notice not in findings.copy_notices
            for name in notice.subjects
        }
        self._copy_notices = {name: notice for notice in findings.copy_notices for name in notice.subjects[:1]}
        self._redirect_notices = {notice.subjects[0]: notice for notice in result.notices if notice.needs_person}

    def list_records(self) -> Iterator[tuple[str, PendingNameRecord]]:
        findings = self._findings
        names = {*findings.missing_names, *self._results, *findings.held_names}
        for name in sorted(names.union(self._copy_notices, self._redirect_notices)):
            record = self._describe(name) or self._describe_outdated_copy(name) or self._describe_redirect(name)
            if record:
                yield name, record

    def _describe(self, name: str) -> PendingNameRecord | None:
        findings = self._findings
        hold = findings.other_client_holds.get(name)
        if hold:
            record = self._enter(name, PendingNameState.OTHER_CLIENT, f"The site has the certificate {hold.file}.")
            return replace(record, retry_at=min(hold.until, self._unix_now + MAX_RETRY_DELAY_SECONDS))
        if name in findings.reverted_names:
            return self._enter(name, PendingNameState.REVERTED, _REVERTED_DETAIL)
        if name in findings.names_in_backoff:
            return self._earlier[name]
        result = self._results.get(name)
        if result and result.state is TaskState.FAILED:
            return self._describe_failed_attempt(name, result)
        if result and result.state is TaskState.WAITING:
            reason = result.task.confirmation_reason
            detail = f"A person has to confirm, because {reason.rstrip('.')}." if reason else result.detail
            return self._plan_recheck(name, self._enter(name, PendingNameState.WAITS_FOR_CONFIRMATION, detail))
        notice = self._notices.get(name)
        return self._describe_notice(name, notice) if notice else None

    def _describe_failed_attempt(self, name: str, result: TaskResult) -> PendingNameRecord:
        """Hold the name back, unless the error blames only other names, without which the next order can succeed."""
        record = self._enter(name, PendingNameState.FAILED, result.detail)
        blamed_names = set(_HOST_NAME.findall(result.detail)).intersection(result.task.added_names)
        is_spared = bool(blamed_names) and name not in blamed_names
        delay_seconds = _MIN_RECHECK_DELAY_SECONDS if is_spared else _ATTEMPT_BACKOFF.get_delay(record.failure_count)
        return replace(
            record,
            failure_count=record.failure_count if is_spared else record.failure_count + 1,
            retry_at=self._unix_now + delay_seconds,
            held_site_digest=self._findings.site_digests.get(name, ""),
        )

    def _describe_notice(self, name: str, notice: SyncNotice) -> PendingNameRecord:
        """Count a name that the server can't verify as waiting, if the name's DNS records lead to another machine."""
        is_waiting = notice.waits_for_dns or name in self._findings.names_without_visitors
        state = PendingNameState.WAITS_FOR_DNS if is_waiting else PendingNameState.FAILED
        record = self._enter(name, state, f"{name} {notice.cause or notice.message}")
        verified = self._findings.verified.get(name)
        if is_waiting and verified and verified.status in _ABSENT_STATUSES and not verified.is_ready:
            return replace(record, last_status=verified.status)  # the agent's service notices a change without a run
        return self._plan_recheck(name, record)

    def _describe_outdated_copy(self, name: str) -> PendingNameRecord | None:
        """Return a record with a late retry, because the usual remedy is an edit, whose reload starts a run."""
        notice = self._copy_notices.get(name)
        if notice is None:
            return None
        record = self._enter(name, PendingNameState.OUTDATED_COPY, f"The site {notice.message}")
        delay_seconds = _ATTEMPT_BACKOFF.get_delay(record.failure_count)
        return replace(record, failure_count=record.failure_count + 1, retry_at=self._unix_now + delay_seconds)

    def _describe_redirect(self, name: str) -> PendingNameRecord | None:
        """Return a record without a retry, because only a person's command adds the redirect."""
        notice = self._redirect_notices.get(name)
        if notice is None:
            return None
        return self._enter(name, PendingNameState.REDIRECT_UNCONFIRMED, f"The site {notice.message}")

    def _plan_recheck(self, name: str, record: PendingNameRecord) -> PendingNameRecord:
        delay_seconds = max((self._unix_now - record.since) * _RECHECK_SHARE_OF_WAIT, _MIN_RECHECK_DELAY_SECONDS)
        retry_at = self._unix_now + min(delay_seconds, _MAX_RECHECK_DELAY_SECONDS)
        verified = self._findings.verified.get(name)
        return replace(record, retry_at=retry_at, last_status=verified.status if verified else None)

    def _enter(self, name: str, state: PendingNameState, detail: str) -> PendingNameRecord:
        earlier = self._earlier.get(name)
        return PendingNameRecord(
            state=state,
            detail=detail,
            since=earlier.since if earlier and earlier.state is state else self._unix_now,
            failure_count=earlier.failure_count if earlier else 0,
        )


def _count_repairs(state: AutomaticSyncState, findings: RunFindings) -> Mapping[str, Sequence[float]]:
    repaired_names = set(findings.rerouted_names)
    for item in findings.result.results:
        if item.state is TaskState.DONE:
            repaired_names.update(item.task.unbound_names, item.task.unrouted_names)
    times = {name: select_recent_repairs(earlier, findings.unix_now) for name, earlier in state.repair_times.items()}
    for name in repaired_names:
        times.setdefault(name, []).append(findings.unix_now)
    return {name: recent for name, recent in times.items() if recent}


def _build_change(kind: AutomaticChangeKind, names: Collection[str], unix_now: float) -> AutomaticChange:
    at = format_unix_seconds(unix_now)
    return AutomaticChange(id=secrets.token_hex(8), at=at, kind=kind.value, names=tuple(names)[:MAX_SITE_NAMES])


def _list_changes(findings: RunFindings) -> Iterator[AutomaticChange]:
    describe = partial(_build_change, unix_now=findings.unix_now)
    result = findings.result
    for item in result.results:
        if item.state is TaskState.DONE and item.task.action is not SyncAction.KEEP:
            yield describe(AutomaticChangeKind(item.task.action.value), item.task.gained_names)
    if findings.rerouted_names:
        yield describe(AutomaticChangeKind.REPAIR, sorted(findings.rerouted_names))
    if result.redirected_names:
        yield describe(AutomaticChangeKind.REDIRECT, result.redirected_names)
    if result.looping_names:
        yield describe(AutomaticChangeKind.LOOP, result.looping_names)
