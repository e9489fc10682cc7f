"""Repeats the edits of Apache's blocks for port 80 in their HTTPS blocks, as the first step of `sync`.

The step needs no server, so a new access rule also reaches visitors while the server is down. The journal does not
record the step, which only completes a person's own edit: to revert the step, revert that edit.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.sync.model import CopyResult, SyncNotice, SyncOptions
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.web_servers import apache
from acme_manager.agent.setup.web_servers.apache_copies import CopyPlanner, CopyUpdate
from acme_manager.agent.setup.web_servers.change import (
    PlannedConfigFiles,
    Replacement,
    WebServerConfigChange,
    build_file_edits,
)
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.processes import require_main_file_in_use
from acme_manager.agent.setup.web_servers.root_only import WritableByOtherUser
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import WebConfigUnreadable
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.text.name_lists import format_truncated_name_list


@attrs.frozen
class _CopyPlan:
    """The `updates` for the texts in `files`, and the notices about the copies that need a person."""

    files: ConfigFiles = attrs.field(factory=ConfigFiles)
    updates: Sequence[CopyUpdate] = ()
    notices: Sequence[SyncNotice] = ()

    @property
    def names(self) -> Sequence[str]:
        return list(dict.fromkeys(name for update in self.updates for name in update.names))

    def build_change(self) -> WebServerConfigChange:
        """Return the change, in which any HTTPS name may get other pages unless another site lists the name."""
        replacements = defaultdict[Path, list[Replacement]](list)
        for update in self.updates:
            replacements[update.copy.block.path] += update.replacements
        edits = build_file_edits(self.files, replacements)
        names = set(self.names)
        outcomes = [
            replace(outcome, changes_pages=outcome.has_tls and (outcome.name in names or not outcome.has_own_site))
            for outcome in apache.WEB_SERVER.predict_outcomes(edits, NewCertificate(names=(), paths=[os.devnull]))
        ]
        return WebServerConfigChange(edits=edits, outcomes=outcomes)


class CopyStep:
    """The constructor plans, and changes nothing. Raises OSError."""

    def __init__(self, places: AgentInstallation, options: SyncOptions) -> None:
        self._places = places
        self._plan = _CopyPlan() if options.keeps_site_files else _plan_copies(options.site_names)

    @property
    def planned_result(self) -> CopyResult:
        """The result if nothing fails. Without any names, the step has no work."""
        return CopyResult(names=self._plan.names, notices=self._plan.notices)

    def describe(self) -> Iterator[str]:
        """Yield the lines for the plan. They have no directives, which may have passwords."""
        for update in self._plan.updates:
            subject = f"The HTTPS block of {format_truncated_name_list(update.copy.names)} in {update.copy.block.path}"
            if update.source is None:
                yield f"\n{subject} is deleted, because the site's block for port 80 is gone."
                continue
            yield f"\n{subject} gets the edits of the block for port 80 in {update.source.block.path}."
            if update.new_names:
                yield f"The HTTPS block is renamed to {format_truncated_name_list(update.new_names)}."
            if update.keeps_deleted_settings:
                yield "The HTTPS block keeps the deleted directives, because the block for port 80 serves no pages."

    def run(self) -> CopyResult:
        """Update all copies with one reload, or else each copy alone, so that no site holds back another."""
        failure = self._apply(self._plan)
        if not failure:
            return self.planned_result
        names = list[str]()
        notices = list(self._plan.notices)
        for update in self._plan.updates:
            if len(self._plan.updates) > 1:
                failure = self._apply(_plan_copies(update.names))
            if failure:
                notices.append(SyncNotice(subjects=update.copy.names, message=failure, is_failure=True))
            else:
                names += update.names
        return CopyResult(names=names, notices=notices)

    def _apply(self, plan: _CopyPlan) -> str:
        """Make one change, and return why it has failed; empty after a success. Raises AcmeManagerError to stop."""
        from acme_manager.agent.setup.transaction.apply import WebServerTransaction  # noqa: PLC0415 rarely needed

        server = apache.WEB_SERVER
        with defer_interruption() as interruption:
            try:
                require_main_file_in_use(server)
                WebServerTransaction(
                    server=server,
                    change=plan.build_change(),
                    trust=HostFacts(self._places).trust_store,
                    interruption=interruption,
                    accepts_rejection=True,  # for the names of a deleted or renamed copy
                    compares_all_sites=False,
                    loads_earlier_edits=True,
                ).run()
            except (AcmeManagerError, OSError) as error:
                interruption.stop_if_requested(error)
                return f"has an HTTPS block that lacks the edits of its block for port 80: {error}"
        return ""


def _plan_copies(site_names: Collection[str]) -> _CopyPlan:
    """Return the plan for some sites, or for all. The later steps report a configuration that can't be read."""
    server = apache.WEB_SERVER
    if not (server.is_installed and server.is_running):
        return _CopyPlan()
    try:
        files = PlannedConfigFiles()
        with suppress(WritableByOtherUser):  # the transaction refuses such files, which are safe to read
            files = PlannedConfigFiles(readings=server.require_safe_to_run(()))  # which the later steps share
        directives, _ = apache.read_configuration(files)
        updates = list(CopyPlanner(files, directives, apache.read_editable_sites(files)).list_updates())
    except WebConfigUnreadable:
        return _CopyPlan()
    updates = [update for update in updates if not site_names or not set(site_names).isdisjoint(update.names)]
    notices = [
        SyncNotice(subjects=update.copy.names, message=update.problem, is_failure=True)
        for update in updates
        if update.problem
    ]
    return _CopyPlan(files, [update for update in updates if not update.problem], notices)
