"""An alert as one reader gets it: problems with one fix, and the problems that follow from them.

This is the only module that constructs an `Alert`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property

from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.runbook import find_runbook_entry, select_steps
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.silence import compute_subject_digest
from acme_manager.domain.alerts.text import AlertText, build_runbook_text
from acme_manager.domain.alerts.visibility import Reader, can_fix, can_see
from acme_manager.domain.health.health import rate_outage
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sentences import format_as_sentence

MAX_LISTED_CONSEQUENCES = 10
_MAX_LISTED_REASONS = 10
_HIDDEN_CAUSE_NOTE = "An administrator can see the cause, and fix it."
_PLACEHOLDER_BY_KIND = {
    ObjectKind.BULK_OPERATION: "ID",
    ObjectKind.CERTIFICATE: "CERTIFICATE",
    ObjectKind.DNS_CREDENTIALS: "CREDENTIALS",
    ObjectKind.HOST: "HOST",
    ObjectKind.ISSUER: "ISSUER",
    ObjectKind.TEAM: "TEAM",
    ObjectKind.TOKEN: "TOKEN",
}


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class ActiveAlert:
    """The `roots` of an alert, the most urgent first, with a nested alert for each group of `consequences`.

    A `foreign_cause` is a cause that the reader may not see, or that is not sent to this receiver. `roots` are then its
    worst visible consequences. The text is written on demand, because a page shows few of thousands of alerts.
    """

    roots: Sequence[Problem]
    reader: Reader
    at: datetime
    consequences: Sequence[ActiveAlert] = ()
    foreign_cause: Problem | None = None

    @cached_property
    def problems(self) -> Sequence[Problem]:
        """The roots and all consequences."""
        return [*self.roots, *(problem for alert in self.consequences for problem in alert.roots)]

    @cached_property
    def outage_at(self) -> datetime | None:
        """The earliest outage of all problems."""
        return min([problem.outage_at for problem in self.problems if problem.outage_at], default=None)

    @cached_property
    def severity(self) -> Severity:
        """The worst severity of all problems. An imminent outage is critical."""
        severities = {problem.severity for problem in self.problems}
        if self.outage_at is not None:
            severities.add(rate_outage(self.outage_at, self.at))
        return min(severities, key=lambda severity: severity.rank)

    @property
    def foreign_cause_digest(self) -> str:
        """A value that identifies the foreign cause without revealing its key; empty without such a cause."""
        return compute_subject_digest(self.foreign_cause.group_key) if self.foreign_cause else ""

    @property
    def who_can_fix(self) -> str:
        """A sentence for a reader who may not see the cause; empty for other readers."""
        if self.foreign_cause is None or can_see(self.reader, self.foreign_cause.subject):
            return ""
        return describe_who_can_fix(self.roots[0].code)

    @cached_property
    def summary(self) -> Alert:
        """The text of the roots, with the severity and the times of the whole alert."""
        describe = self.roots[0].describe or describe_from_runbook
        try:
            text = describe(self.roots, self.reader)
        except Exception as error:  # noqa: BLE001 one rule's text must not hide all alerts
            text = _describe_after_error(self.roots, self.reader, error)
        text = text.with_arguments(_collect_arguments(self.roots))
        key = text.alert_key or self.roots[0].group_key
        escalations = [text.repeated_at, *(problem.escalated_at for problem in self.problems)]
        owners = {problem.subject.owner for problem in self.roots}
        return Alert(
            key=f"caused by {self.foreign_cause_digest}" if self.foreign_cause else key,
            severity=self.severity,
            by=self.outage_at,
            worse=max(filter(None, escalations), default=None),
            urgent=any(problem.is_urgent for problem in self.problems),
            owner=owners.pop() if len(owners) == 1 else "",
            title=text.title,
            detail=text.detail,
            reason=text.reason,
            steps=text.steps,
            fixes=text.fixes,
            runbook_key=text.runbook_key,
            page=text.page,
            action=text.action,
            deleted=text.deleted,
            since=text.since,
            until=text.until,
            supersedes=text.supersedes,
        )


def summarize_problem(problem: Problem, reader: Reader) -> Alert:
    """Return the alert about one problem outside a problem list. A near outage doesn't raise the severity."""
    return ActiveAlert(roots=[problem], reader=reader, at=datetime.fromtimestamp(0, UTC)).summary


def describe_who_can_fix(runbook_key: str) -> str:
    """Say who can fix a hidden cause. If the consequence's advice says so, return that advice, to be shown once."""
    entry = find_runbook_entry(runbook_key)
    if entry is None or entry.omits_who_can_fix:
        return _HIDDEN_CAUSE_NOTE
    return entry.user_advice or _HIDDEN_CAUSE_NOTE


def describe_from_runbook(problems: Sequence[Problem], reader: Reader) -> AlertText:
    """Return the text of problems with one code. Each placeholder in the title lists the names of all problems."""
    first = problems[0]
    fix = first.fix
    if fix.read_only_page and not can_fix(reader, first.subject):
        fix = Fix(fix.read_only_page)
    reason = _merge_texts([problem.reason for problem in problems])
    text = AlertText(title=first.title).with_advice(reason, ())
    if not first.title or find_runbook_entry(first.code):
        columns = zip(*(problem.names for problem in problems), strict=False)
        names = [format_truncated_name_list(dict.fromkeys(column)) for column in columns]
        text = build_runbook_text(
            first.code,
            *names,
            reason=reason,
            case=first.case,
            for_owner=not reader.is_admin,
            defining_files=first.defining_files,
        )
    detail = _merge_texts([problem.detail for problem in problems])
    if detail or first.steps:
        text = text.with_advice(detail or text.reason, first.steps)
    return replace(
        text,
        title=first.title or text.title,
        since=min((problem.since for problem in problems if problem.since), default=None),
        until=first.until,
        page=fix.page,
        action=fix.action,
    )


def _collect_arguments(problems: Sequence[Problem]) -> dict[str, str]:
    """Return the values for the placeholders in an alert's commands: those on which all problems agree."""
    arguments = _list_arguments(problems[0])
    for problem in problems[1:]:
        if not arguments:
            break
        arguments &= _list_arguments(problem)
    return dict(arguments)


def _list_arguments(problem: Problem) -> set[tuple[str, str]]:
    arguments = dict(problem.arguments)
    ref = problem.subject.ref
    if ref is not None and ref.kind in _PLACEHOLDER_BY_KIND:
        arguments.setdefault(_PLACEHOLDER_BY_KIND[ref.kind], ref.name)
    return set(arguments.items())


def _merge_texts(texts: Sequence[str]) -> str:
    """Return the different reasons of a group as sentences, and count the reasons above the limit."""
    distinct = list(dict.fromkeys(filter(None, texts)))
    if len(distinct) == 1:
        return distinct[0]
    sentences = [format_as_sentence(text) for text in distinct[:_MAX_LISTED_REASONS]]
    if len(distinct) > len(sentences):
        sentences.append(f"Further reasons: {len(distinct) - len(sentences):,}.")
    return " ".join(sentences)


def _describe_after_error(problems: Sequence[Problem], reader: Reader, error: Exception) -> AlertText:
    """Return the runbook's general text. The error's message is left out, because the reader may not see all facts."""
    first = problems[0]
    entry = find_runbook_entry(first.code)
    title = (entry.heading or entry.title) if entry else "A problem needs attention"
    names = format_truncated_name_list({problem.subject.ref.name: None for problem in problems if problem.subject.ref})
    sentences = [
        f"Affected: {names}." if names else "",
        f"Details are missing because of an internal error ({type(error).__name__}). Please report this as a bug.",
    ]
    steps = select_steps(first.code, is_admin=reader.is_admin, case=first.case, defining_files=first.defining_files)
    return AlertText(title=title, runbook_key=first.code).with_advice(" ".join(filter(None, sentences)), steps)
