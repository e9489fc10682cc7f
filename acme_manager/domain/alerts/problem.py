"""A problem: one thing that is wrong with one object. Alerts, notifications and silences are made of problems."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from typing import TypeVar

import msgspec

from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.runbook import NO_FILES, DefiningFiles
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject
from acme_manager.domain.health.condition import CertificateCondition
from acme_manager.domain.health.health import HealthProblem

ALREADY_BROKEN = -math.inf

_FactsT = TypeVar("_FactsT", bound=ProblemFacts)


class FixStep(enum.Enum):
    """An action on a certificate or a failed request. Each interface offers the steps that its viewer may take."""

    REPLACE_KEY = enum.auto()
    IMPORT = enum.auto()
    VIEW_HOSTS = enum.auto()
    CHANGE_ISSUER = enum.auto()
    FIX_CAUSE = enum.auto()  # on the page of the fix, before another order
    EDIT_REQUEST = enum.auto()
    REQUEST_AGAIN = enum.auto()
    DISMISS = enum.auto()
    REPEAT = enum.auto()  # the action that has failed
    EDIT = enum.auto()
    RENEW = enum.auto()
    RETRY_ALL = enum.auto()  # together with the other failures of the alert


class Fix(msgspec.Struct, frozen=True):
    """The page on which a problem is fixed, relative to `/ui/`, and the label of the button that leads there.

    With `read_only_page`, a viewer who may not fix the problem gets a link to that page instead of the button.
    `steps` precede the page, the most promising step first. `blocker` is the object that is known to stop an order.
    """

    page: str = ""
    action: str = ""
    read_only_page: str = ""
    steps: tuple[FixStep, ...] = ()
    blocker: Subject | None = None


class Symptoms(msgspec.Struct, frozen=True, kw_only=True):
    """The failures that a problem produces: by their cause (orders/causes.py), or more narrowly by runbook entry."""

    causes: Collection[str] = ()
    runbook_keys: Collection[str] = ()

    def matches(self, condition: CertificateCondition) -> bool:
        """Return True if a certificate's condition is one of the failures."""
        return condition.cause in self.causes or condition.runbook_key in self.runbook_keys


class Blockage(msgspec.Struct, frozen=True, kw_only=True):
    """The renewals that a problem stops: all renewals, or only the renewals that need one issuer or DNS setting."""

    explains: Symptoms  # a stopped renewal that fails in this way is a consequence of the problem
    issuer: str = ""  # a healthy fallback CA takes over, unless `profile` is set
    profile: str | None = None  # of `issuer`
    dns_provider: str = ""
    dns_credentials: str = ""
    zones: tuple[str, ...] = ()  # of `dns_credentials`; with no zones or an empty name, all zones
    starts_at: datetime | None = None  # if renewals still work
    is_forecast: bool = True  # if not, the blockage only explains failures that have happened
    stops_crls: bool = False
    limits_validity: bool = False  # no new certificate is valid after `starts_at`

    @property
    def stops_all_renewals(self) -> bool:
        """Whether no certificate can be renewed now, with any issuer and DNS setting."""
        return self.is_forecast and not (self.issuer or self.dns_provider or self.dns_credentials or self.starts_at)

    @property
    def works_until(self) -> float:
        """The start of the blockage, in Unix seconds."""
        return self.starts_at.timestamp() if self.starts_at else ALREADY_BROKEN


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """A problem, as a rule finds it. Most rules set only `key`, `code`, `subject`, `names`, `reason` and `fix`."""

    key: str  # never change a key: silences and the notification history store it
    code: str  # selects the runbook entry
    subject: Subject = Subject()
    severity: Severity = Severity.WARN
    caused_by: str = ""  # the key of another problem
    fix: Fix = Fix()

    since: datetime | None = None
    until: datetime | None = None  # when the problem ends automatically
    outage_at: datetime | None = None  # by default, the first outage that the forecast attributes to `key`
    escalated_at: datetime | None = None  # a later time causes another notification

    blocks: tuple[Blockage, ...] = ()  # certificates get the status "Renewal blocked"; `subject` has no owners
    obstacle_key: str = ""  # the key in health reasons, if that is not `key`
    affects: Sequence[HealthProblem] = ()  # the unmanaged objects that count as at risk, or as an outage

    names: tuple[str, ...] = ()  # for the placeholders in the runbook entry's title
    reason: str = ""  # precedes the runbook entry's advice
    case: str = ""  # selects the advice of one of the runbook entry's cases
    arguments: Mapping[str, str] = {}  # by placeholder in the commands; the subject's name is filled in anyway
    defining_files: DefiningFiles = NO_FILES  # for the steps that edit an issuer or DNS credentials
    title: str = ""  # replaces the runbook entry's title
    detail: str = ""  # replaces the reason and the advice
    steps: Steps = ()  # replace the runbook entry's advice, and follow `detail` or `reason`

    group: str = ""  # problems with the same group have the same code and fix, and share an alert and its silence
    facts: ProblemFacts | None = None  # the rule's evidence, for `describe` and for linking causes
    describe: Callable[[Sequence[Problem], Reader], AlertText] | None = None  # replaces `describe_from_runbook`

    is_summary: bool = False  # stands for the alerts that a list leaves out
    needs_person: bool = True  # if not, receivers are not notified
    awaits_retry: bool = False  # the cause is fixed: no new notification is sent, and no resolution either
    is_urgent: bool = False  # notify without delay
    silence_parts: tuple[str, ...] = ()  # a new part ends a silence, but repeats no notification
    notified_as: str = ""  # the key in the notification history, if that is not the group's key
    supersedes: tuple[str, ...] = ()  # the keys of the subject's lesser problems, whose silences end

    @property
    def group_key(self) -> str:
        """The key that the roots of one alert share."""
        return self.group or self.key

    @property
    def notification_key(self) -> str:
        """The key under which the notification history tracks the problem."""
        return self.notified_as or self.group_key


def select_facts(problems: Iterable[Problem], facts_type: type[_FactsT]) -> list[_FactsT]:
    """Return the facts of one type, in the order of the problems."""
    return [problem.facts for problem in problems if isinstance(problem.facts, facts_type)]
