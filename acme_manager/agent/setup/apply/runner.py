"""The one sequence of all setup commands.

The stages are fixed: files, sites and services, restorations, the agent's files, whatever follows from the new state,
and the server's confirmation. A stage without work does nothing, and each stage can be repeated after a kill.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.apply.agent_files import write_agent_files
from acme_manager.agent.setup.apply.confirmation import (
    complete_pending_change,
    confirm_pending_changes,
    record_pending_change,
)
from acme_manager.agent.setup.apply.deployment import Deployment
from acme_manager.agent.setup.apply.model import HostResult, Output, ServerSession
from acme_manager.agent.setup.apply.request_undo import restore_removed_certificates
from acme_manager.agent.setup.apply.routes import add_missing_routes, remove_routes
from acme_manager.agent.setup.apply.services import verify_restored_services
from acme_manager.agent.setup.apply.sites import restore_sites
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, disable_relay
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import is_agent_service_enabled
from acme_manager.agent.setup.installation.service_permissions import read_service_permissions
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.inventory.renewals import (
    allow_renewals_without_names,
    list_renewal_files,
    resume_renewals,
)
from acme_manager.agent.setup.journal.changes import ChangeMetadata, CommandKind
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.left_out import list_left_out_names
from acme_manager.agent.setup.plan.description import summarize_routes
from acme_manager.agent.setup.plan.planner import HostPlan, plan_host
from acme_manager.agent.setup.plan.renewals import RenewalsPlan
from acme_manager.agent.setup.plan.routes import RoutesPlan
from acme_manager.agent.setup.site_observation import record_site_history
from acme_manager.agent.setup.transaction.interruption import Interruption, defer_interruption
from acme_manager.common.errors import AcmeManagerError, Conflict


def apply_plan(facts: HostFacts, plan: HostPlan, output: Output, session: ServerSession | None = None) -> HostResult:
    """Apply a plan without refusals, while holding the journal's lock. Raises AcmeManagerError and OSError.

    `facts` are those of the plan. Bindings and a service need a `session`.
    """
    command = HostCommand(facts, plan, output)
    with command.running():
        return command.apply(facts, plan, session)


def list_recorded_files(places: AgentInstallation, desired: DesiredState) -> Sequence[Path]:
    """Return the agent's files that a command may change, and that its undo reverts."""
    paths = list(desired.agent_files)
    if desired.bindings or desired.service:
        paths.append(places.config)
    if desired.command and desired.command.enrolls_host:
        paths += [places.token, places.defaults]
    if desired.service:
        paths += desired.service.own_files
    return [path.absolute() for path in dict.fromkeys(paths)]


class HostCommand:
    """One command with one record in the journal, which one undo reverts. `plan` is what the user has confirmed."""

    def __init__(self, facts: HostFacts, plan: HostPlan, output: Output) -> None:
        self._facts = facts
        self._places = facts.places
        self._confirmed_plan = plan
        self._plan = plan
        self._output = output
        self._session: ServerSession | None = None
        self._journal = Journal(facts.places)
        self._recorder: CommandRecorder | None = None
        self._result = HostResult()

    @property
    def _desired(self) -> DesiredState:
        return self._plan.desired

    @contextmanager
    def running(self) -> Iterator[CommandRecorder | None]:
        """Record the block, which ends with `apply`, and then verify the result. An undo has no recorder."""
        self._journal.require_lock()
        if HostFacts(self._places).config_text != self._facts.config_text:
            raise Conflict(f"{self._places.config} has changed since the plan was made: run the command again")
        command = self._desired.command
        self._recorder = CommandRecorder(self._journal, self._complete_metadata(command)) if command else None
        with self._recorder.recording() if self._recorder else nullcontext():
            try:
                yield self._recorder
            except BaseException:
                if self._desired.bindings:
                    self._yield_port_80()
                raise
        self._finish()

    def apply(self, facts: HostFacts, plan: HostPlan, session: ServerSession | None) -> HostResult:
        """Apply the confirmed plan, or the plan that replaces a preview. The result is complete after `running`."""
        self._facts = facts
        self._plan = plan
        self._session = session
        if session and self._recorder and (plan.desired.bindings or plan.desired.service):
            self._result = Deployment(facts, plan, session, self._recorder, self._output).run()
        with defer_interruption() as interruption:
            self._output(restore_removed_certificates(facts, plan))
            self._output(restore_sites(facts, plan, self._recorder, interruption))
            self._change_renewals(plan.renewals)
            pending = record_pending_change(facts, plan, session.removal if session else None, self._output)
            self._output(write_agent_files(facts, plan))
            self._apply_consequences(interruption)
            complete_pending_change(facts, plan, pending)
            self._journal.delete_changes(plan.desired.undone)
        return self._result

    def _finish(self) -> None:
        if self._desired.undone or self._desired.agent_files:
            self._result.confirmation = confirm_pending_changes(self._places, self._output)
        facts = HostFacts(self._places)
        record_site_history(facts, list_left_out_names(facts))
        self._verify()

    def _complete_metadata(self, command: ChangeMetadata) -> ChangeMetadata:
        """Add the files that the plan may change, and their state before the change."""
        config = self._facts.config
        # A sync changes no owner, and its records would each grow with the number of the host's certificates.
        may_change_owners = (self._desired.bindings or self._desired.service) and command.kind is not CommandKind.SYNC
        return replace(
            command,
            own=[str(path) for path in list_recorded_files(self._places, self._desired)],
            was_enabled=is_agent_service_enabled(self._places),
            permissions=read_service_permissions(config) if config and may_change_owners else {},
            renewal_files=list_renewal_files(self._desired.replaced_certificates),
        )

    def _yield_port_80(self) -> None:
        """Keep an interrupted migration from blocking the renewals of the client that it has not replaced yet."""
        with suppress(AcmeManagerError, OSError):  # the user needs the first error
            facts = HostFacts(self._places)
            if RelaySocket.PUBLIC in plan_host(facts, DesiredState()).routes.closed_sockets:
                disable_relay(self._places, RelaySocket.PUBLIC)

    def _apply_consequences(self, interruption: Interruption) -> None:
        """Observe the host again, and make the changes that follow from what is in use now."""
        facts = HostFacts(self._places, self._session.host.tls if self._session else None)
        replaced = [*self._plan.renewals.reclaimed, *self._list_migrated_renewals()]
        desired = DesiredState(
            undone=self._desired.undone,
            renewals_to_stop_for_port_80=replaced,
            keeps_site_files=self._desired.keeps_site_files,
            wanted_names=self._desired.wanted_names,
            skipped_names=self._desired.skipped_names,
        )
        plan = plan_host(facts, desired)
        self._output(plan.routes.warnings)
        self._result.port_80_competitors = plan.routes.port_80_competitors
        self._output(plan.renewals.stops.describe())
        if plan.is_empty:
            return
        self._change_renewals(plan.renewals)
        self._announce_further_route_changes(plan.routes)
        self._output(remove_routes(facts, plan.routes, interruption))
        self._output(add_missing_routes(self._places, plan.routes, interruption))

    def _announce_further_route_changes(self, routes: RoutesPlan) -> None:
        """Print what the confirmed plan lacks. A name whose order has failed had no certificate, and loses nothing."""
        bindings = self._confirmed_plan.desired.bindings
        ordered_names = {name for binding in bindings for name in binding.enrollment.names}
        routes = attrs.evolve(routes, released_names=set(routes.released_names) - ordered_names)
        announced = set(summarize_routes(self._confirmed_plan.routes))
        self._output(line for line in summarize_routes(routes) if line not in announced)

    def _list_migrated_renewals(self) -> Sequence[ClientCertificate]:
        candidates = (result.binding.candidate for result in self._result.bindings if result.is_complete)
        return [renewal for candidate in candidates if candidate for renewal in candidate.renewals]

    def _change_renewals(self, renewals: RenewalsPlan) -> None:
        self._output(allow_renewals_without_names(renewals.name_removals))
        self._output(resume_renewals(renewals.resumed_files))
        stops = renewals.stops.automatic_stops
        if stops and self._recorder:
            self._recorder.record_stopped_renewals(list_renewal_files(stop.certificate for stop in stops))
        self._output([stop.apply() for stop in stops])

    def _verify(self) -> None:
        """Verify the services whose change was undone, or else have the agent report what no deployment has."""
        has_deployed = self._session is not None and not self._plan.retirement.removed
        if has_deployed or not self._places.config.exists():
            return
        if not self._desired.undone:
            self._result.agent_problems = HostEnroller.for_enrolled_host(self._places).run_agent_once().problems
        elif self._desired.agent_files:
            keys = {record.metadata.changed_service for record in self._desired.undone}
            facts = HostFacts(self._places)
            self._result.are_restored_services_verified = verify_restored_services(facts, keys, self._output)
            if self._plan.retirement.removed and not self._places.has_systemd_service:  # or else its restart reports
                HostEnroller.for_enrolled_host(self._places).run_agent_once()
