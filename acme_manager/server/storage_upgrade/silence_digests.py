"""Converts the silences of releases before format 32, which identify a host's manual steps by their messages.

A silence has only digests, so the conversion needs the live problem.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.silence import Silence, compute_subject_digest
from acme_manager.server.services.hosts.status.faults import HostFault, HostFaultKind
from acme_manager.server.services.monitoring.alerts.alerts import AlertCollector
from acme_manager.server.services.monitoring.alerts.compatibility import build_host_problem_key
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.notifications.silences import Silences


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SilenceConverter:
    """Replaces former digests with the current ones. Methods raise the errors of `Collection`."""

    silences: Silences
    alerts: AlertCollector

    async def convert_all(self) -> None:
        """Evaluate the problems, and convert their silences."""
        if self.silences.list_active():
            await self.convert(await self.alerts.list_all_problems())

    async def convert(self, problems: ProblemList) -> None:
        """Convert the silences of some problems."""
        current_digests = await _map_former_digests(problems)

        def replace_digests(silences: dict[str, Silence]) -> None:
            for silence in list(silences.values()):
                levels = {current_digests.get(digest, digest): level for digest, level in silence.levels.items()}
                silences[silence.id] = replace(silence, levels=levels)

        if any(digest in current_digests for silence in self.silences.list_active() for digest in silence.levels):
            await self.silences.collection.edit_record("", replace_digests)


async def _map_former_digests(problems: ProblemList) -> Mapping[str, str]:
    """Return the digests of the problems, by their former digest if that differs."""
    current_digests = {}
    async for problem in CooperativeIterator(problems.problems):
        facts = problem.facts
        if isinstance(facts, HostFault) and facts.kind is HostFaultKind.MANUAL_STEPS:
            messages = tuple(facts.host.manual_step_messages[: len(facts.details)])
            former_key = build_host_problem_key(replace(facts, details=messages))
            if former_key != problem.key:
                current_digests[compute_subject_digest(former_key)] = compute_subject_digest(problem.key)
    return current_digests
