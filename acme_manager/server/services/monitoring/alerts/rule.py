"""What a rule declares about itself, and the checks of its results."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Iterable, Sequence

import attrs
import structlog

from acme_manager.common.errors import Unavailable
from acme_manager.domain.alerts.problem import Blockage, Problem
from acme_manager.domain.alerts.runbook import find_runbook_entry
from acme_manager.domain.alerts.visibility import Subject, Visibility
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.node_state import NodeState, ProblemSources
from acme_manager.server.services.monitoring.catalogue.health_index import ReasonSource

_log = structlog.get_logger(__name__)

FAILED_RULE_CODE = "failed rule"
Finder = Callable[[NodeState], Iterable[Problem] | Awaitable[Iterable[Problem]]]


class Effect(enum.Enum):
    """How a rule's problems change health. Health and metrics run only the rules with an effect."""

    BLOCKS_RENEWALS = enum.auto()  # `Problem.blocks`; runs inside each query of the catalogue, and must not query it
    UNMANAGED_HEALTH = enum.auto()  # `Problem.affects`


@attrs.frozen(eq=False, repr=False)
class Rule:
    """Finds one kind of problem, whoever will read about it. For notifications, rules run only on the leader.

    - `reasons`: returns the service that gives the health index the same findings for single managed certificates.
    - `is_large`: a certificate's page skips the rule, which can find thousands of problems that stop no renewal.
    """

    name: str
    find: Finder
    effect: Effect | None = None
    reasons: Callable[[ProblemSources], ReasonSource] | None = None
    is_large: bool = False

    async def run(self, state: NodeState) -> Sequence[Problem]:
        """Return the rule's problems, or one problem that reports the rule's failure. Raises Unavailable."""
        try:
            found = self.find(state)
            problems = list(await found if isinstance(found, Awaitable) else found)
            for problem in problems:
                self._validate(problem)
        except Unavailable:
            raise
        except Exception:  # noqa: BLE001 one rule must not hide the problems of the other rules
            if self.name not in state.sources.failed_rules:
                state.sources.failed_rules.add(self.name)
                _log.exception(
                    "internal error while checking for problems. Please report this as a bug",
                    rule=self.name,
                    alerted_as="failed rule",
                )
            subject = Subject(visibility=Visibility.EVERYONE)
            return [Problem(key=f"failed rule {self.name}", code=FAILED_RULE_CODE, subject=subject, names=(self.name,))]
        state.sources.failed_rules.discard(self.name)
        return problems

    def _validate(self, problem: Problem) -> None:
        """Raise ValueError for a problem that can't be displayed, or whose effect would not reach health."""
        if not (problem.describe or problem.title):
            _validate_title(problem)
        for time in (problem.since, problem.until, problem.outage_at, problem.escalated_at):
            if time is not None and time.tzinfo is None:
                raise ValueError(f"the time {time} has no time zone")
        for blockage in problem.blocks:
            _validate_blockage(blockage)
        if problem.blocks and problem.subject.owners:
            raise ValueError(
                "`blocks` stops the renewals of all owners, so a rule for an owner's problem needs `reasons`"
            )
        if problem.blocks and self.effect is not Effect.BLOCKS_RENEWALS:
            raise ValueError("a rule that sets `blocks` needs Effect.BLOCKS_RENEWALS")
        if problem.affects and self.effect is not Effect.UNMANAGED_HEALTH:
            raise ValueError("a rule that sets `affects` needs Effect.UNMANAGED_HEALTH")
        is_indexed = self.reasons is not None or isinstance(problem.facts, CertificateCase)
        if problem.outage_at and not is_indexed and problem.subject.is_certificate:
            raise ValueError("a rule that reports the outage of a managed certificate needs `reasons`")


def _validate_blockage(blockage: Blockage) -> None:
    """Raise ValueError for an unknown symptom, or for fields that don't work together."""
    for key in (*blockage.explains.causes, *blockage.explains.runbook_keys):
        if find_runbook_entry(key) is None:
            raise ValueError(f"the symptom '{key}' has no entry in runbook.toml")
    if sum(map(bool, (blockage.issuer, blockage.dns_provider, blockage.dns_credentials))) > 1:
        raise ValueError("a blockage can have only one of `issuer`, `dns_provider` and `dns_credentials`")
    if blockage.zones and not blockage.dns_credentials:
        raise ValueError("a blockage with `zones` needs `dns_credentials`")
    if blockage.profile is not None and not blockage.issuer:
        raise ValueError("a blockage with `profile` needs `issuer`")
    if blockage.stops_crls and (blockage.dns_provider or blockage.dns_credentials):
        raise ValueError("a blockage of a DNS setting can't have `stops_crls`")


def _validate_title(problem: Problem) -> None:
    """Raise ValueError unless the names fit the runbook entry's title. Any names fit a title without placeholders."""
    entry = find_runbook_entry(problem.code)
    if entry is None:
        raise ValueError(f"the code '{problem.code}' has no entry in runbook.toml")
    if entry.placeholder_count not in {0, len(problem.names)}:
        raise ValueError(f"the title '{entry.title}' needs {entry.placeholder_count} names, not {len(problem.names)}")
