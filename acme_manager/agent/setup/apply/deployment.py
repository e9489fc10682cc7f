"""The stages that give certificates to the host: files, sites, services and routes.

Each stage handles all bindings at once, with one reload. A binding that fails holds back no other.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress

import attrs
from msgspec.structs import replace

from acme_manager.agent.run.runner import AgentRunResult
from acme_manager.agent.setup.apply.certificate_files import (
    find_server_certificate,
    install_certificate_files,
    require_installed,
)
from acme_manager.agent.setup.apply.failed_entries import remove_empty_enrollment, remove_unused_entries
from acme_manager.agent.setup.apply.migrated_services import set_up_services
from acme_manager.agent.setup.apply.model import BindingResult, HostResult, Output, ServerSession
from acme_manager.agent.setup.apply.routes import add_route_if_working
from acme_manager.agent.setup.apply.services import apply_target_plan
from acme_manager.agent.setup.apply.sites import record_left_out_names, switch_sites
from acme_manager.agent.setup.apply.steps import run_step
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_service import restart_running_agent_service, start_agent_service
from acme_manager.agent.setup.inventory.renewals import list_renewal_files
from acme_manager.agent.setup.journal.changes import CommandKind, RecordedBinding
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.plan.bindings import BindingPlan, plan_bindings
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.agent.setup.plan.routes import list_names_to_route, plan_route_addition
from acme_manager.agent.setup.sites.name_results import list_name_results, list_unserved_names
from acme_manager.agent.setup.transaction.drafts import require_no_drafts
from acme_manager.agent.setup.transaction.interruption import Interruption, defer_interruption
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.agent.setup.web_servers.routing import NameOutcome
from acme_manager.common.errors import AcmeManagerError, Conflict


class Deployment:
    """One attempt to deploy the bindings and the service of a plan."""

    def __init__(
        self, facts: HostFacts, plan: HostPlan, session: ServerSession, recorder: CommandRecorder, output: Output
    ) -> None:
        self._facts = facts
        self._places = facts.places
        self._plan = plan
        self._session = session
        self._host = session.host
        self._recorder = recorder
        self._output = output
        assert plan.desired.command is not None
        self._command = plan.desired.command
        self._results = [self._start_result(item) for item in plan.bindings.items]
        self._planned = self._active  # the bindings for which `_configs` and their plans were made together
        self._configs = plan.bindings.configs
        self._installing_run: AgentRunResult | None = None
        self._is_start_due = False
        self._result = HostResult(bindings=self._results)

    def run(self) -> HostResult:
        """Give each binding its result. Raises AcmeManagerError and OSError if the deployment can't go on."""
        self._save_bindings()
        if self._active or not self._results:
            self._install_files()
        self._remove_unused_entries()
        with_sites = [result for result in self._active if _has_site_stage(result)]
        if with_sites:
            self._announce("Switching the sites...")
            run_step(self._switch_sites, with_sites, self._output)
        for result in self._active:
            candidate = result.binding.candidate
            if candidate and candidate.replaced_uid:  # the entry already has its services
                self._is_start_due |= result not in with_sites
            elif candidate and (candidate.targets or not candidate.web_servers):
                run_step(self._set_up_migrated_services, [result], self._output)
        with defer_interruption() as interruption:
            self._set_up_service(interruption)
            self._remove_unused_entries()
            self._start_agent()
            self._add_route(interruption)
        return self._result

    @property
    def _active(self) -> Sequence[BindingResult]:
        """The bindings that take part in the next stage."""
        return [result for result in self._results if not result.failure]

    def _start_result(self, item: BindingPlan) -> BindingResult:
        binding = item.binding
        new_record = RecordedBinding(names=tuple(binding.enrollment.names), request_key=binding.request_key)
        record = self._recorder.find_binding(binding.request_key) or new_record
        return BindingResult(plan=item, record=record, failure=str(item.refusal or ""))

    def _announce(self, stage: str) -> None:
        if self._command.request_id:  # other commands take only seconds
            self._output([stage])

    def _save_bindings(self) -> None:
        self._recorder.record_bindings([result.record for result in self._results])

    def _observe(self) -> HostFacts:
        return HostFacts(self._places, self._host.tls)

    def _replan(self, results: Sequence[BindingResult]) -> None:
        """Plan the sites of these bindings without those of the bindings that have failed."""
        bindings = [result.binding for result in results]
        plan = plan_bindings(self._observe(), bindings, keeps_site_files=self._plan.desired.keeps_site_files)
        for result, item in zip(results, plan.items, strict=True):
            result.plan = item
            result.failure = str(item.refusal or "")
        self._planned = [result for result in results if not result.failure]
        self._configs = plan.configs

    def _install_files(self) -> None:
        """Get the files of all certificates with one agent run."""
        self._announce("Installing the certificates...")
        with defer_interruption() as interruption:
            self._session.enroll()
            if self._configs is None:
                return
            require_no_drafts()  # the hook of a changed certificate reloads the web server
            self._record_entries()
            entries = [result.plan.entry for result in self._active if result.plan.entry]
            if self._session.accepts_server_keys:
                for entry in entries:
                    entry.accept_server_key()
            outcome = install_certificate_files(self._host, entries, self._configs.initial)
            self._installing_run = outcome
            for result, entry in zip(self._active, entries, strict=True):
                files = [path for switch in result.plan.switches for path in switch.certificate.paths]
                result.certificate = find_server_certificate(outcome, entry.identity)
                try:
                    require_installed(self._host, outcome, entry, files)
                except Conflict as error:
                    result.failure = str(error)
            interruption.check()

    def _record_entries(self) -> None:
        facts = self._observe()
        existing = facts.config.certificates_by_identity if facts.config else {}
        for result in self._active:
            identity = result.plan.identity
            needs_route = result.record.needs_route
            if not result.binding.enrollment.needs_route:
                needs_route = bool(needs_route)
            elif facts.relay_sockets:  # also without a route of its own
                needs_route = True
            result.record = replace(
                result.record, identity=identity, adds_entry=identity not in existing, needs_route=needs_route
            )
        self._save_bindings()

    def _switch_sites(self, results: Sequence[BindingResult], interruption: Interruption) -> Sequence[str]:
        """Switch the sites. The agent's service starts inside the transaction, as nothing else renews their files."""
        if self._planned != results:
            self._replan(results)
            results = self._planned
        if self._configs is None:
            return []
        switches = [switch for result in results for switch in result.plan.switches if switch.reloads_web_server]
        self._places.write_config(self._configs.fallback)  # so that a kill leaves no used entry without its hook
        try:
            with ExitStack() as records:
                for result in results:
                    self._record_site_edits(records, result)
                with switch_sites(switches, self._places, interruption) as comparison:
                    are_others_unchanged = bool(switches) and not comparison.differences
                    self._configure_agent(
                        self._configs.final, results, comparison.confirmed, are_others_unchanged=are_others_unchanged
                    )
        except (AcmeManagerError, OSError):
            if interruption.has_edit:  # the changed file may use the certificate, so the hooks stay
                raise
            if any(result.binding.requires_all_sites for result in results):
                self._places.write_config(self._configs.initial)
            else:
                with suppress(AcmeManagerError, OSError):  # the server should show the result, the user the cause
                    self._configure_agent(self._configs.fallback, results, confirmed=None)
            raise
        for result in results:
            result.confirmed = comparison.confirmed
        return list(comparison.describe())

    def _record_site_edits(self, records: ExitStack, result: BindingResult) -> None:
        candidate = result.binding.candidate
        replaced = candidate.renewals if candidate else self._plan.desired.replaced_certificates
        for switch in result.plan.switches:
            records.enter_context(
                self._recorder.recording_site_edits(
                    get_web_server_name(switch.server),
                    switch.change.undoable_edits,
                    name=result.binding.enrollment.title,
                    certificate_files=switch.certificate.paths,
                    newly_covered_names=switch.change.newly_covered_names,
                    renewal_files=list_renewal_files(replaced),
                )
            )

    def _configure_agent(
        self,
        config: str,
        results: Sequence[BindingResult],
        confirmed: Mapping[NameOutcome, str] | None,
        *,
        are_others_unchanged: bool = False,
    ) -> None:
        """Write the configuration, and have the agent verify and report. `confirmed` is None after a rollback.

        With `are_others_unchanged`, the agent may report its earlier results for the other certificates.
        """
        self._places.write_config(config)
        plans = [result.plan for result in results if not result.binding.requires_all_sites]
        left_out = []
        for switch in (switch for plan in plans for switch in plan.switches):
            names = switch.certificate.names
            if confirmed is not None:
                names = list_unserved_names(list_name_results(switch, confirmed))
            left_out.append((switch, names))
        if left_out:
            record_left_out_names(self._places, left_out)
        changed = [result.plan.identity for result in self._results] if are_others_unchanged else None
        earlier_run = self._installing_run if are_others_unchanged else None
        host = attrs.evolve(self._host, changed_identities=changed, earlier_run=earlier_run)
        self._result.agent_problems = host.run_agent_once().problems
        start_agent_service(self._places, restart=self._command.enrolls_host)
        self._is_start_due = False

    def _set_up_migrated_services(self, results: Sequence[BindingResult], interruption: Interruption) -> Sequence[str]:
        (result,) = results
        candidate = result.binding.candidate
        assert candidate is not None
        self._is_start_due = True
        enrollment = result.binding.enrollment
        result.services = set_up_services(self._host, candidate, enrollment, self._recorder, interruption)
        return result.services.notes

    def _set_up_service(self, interruption: Interruption) -> None:
        desired = self._plan.desired
        if desired.service is None or self._active != self._results:
            return
        self._result.service = apply_target_plan(desired.service, self._places, interruption)
        self._session.save_service_key(desired.service.key)
        if self._command.kind is CommandKind.INSTALL:
            start_agent_service(self._places)
        elif self._command.changed_service and desired.service.own_files:
            restart_running_agent_service(self._places)  # a new sandbox takes effect at a start

    def _remove_unused_entries(self) -> None:
        failed = [
            result
            for result in self._results
            if result.failure and result.binding.requires_all_sites and result.is_in_use
        ]
        if failed:
            self._is_start_due |= remove_unused_entries(self._observe(), self._command.request_id, failed)
            remove_empty_enrollment(self._observe(), self._command.request_id)

    def _start_agent(self) -> None:
        """Have the agent verify and report the changes after the sites' transaction, and start its service."""
        if self._is_start_due and self._places.config.exists():
            self._result.agent_problems = self._host.run_agent_once().problems
            start_agent_service(self._places, restart=self._command.enrolls_host)

    def _add_route(self, interruption: Interruption) -> None:
        """Route the names whose challenges may reach the server in another way, such as a moved site's old host."""
        results = [result for result in self._active if list_names_to_route(result.plan)]
        route = plan_route_addition(self._observe(), [result.plan for result in results])
        self._result.route = route
        if route is None or route.obstacle:
            return
        for result in results:
            result.record = replace(result.record, needs_route=True, route_listener=get_web_server_name(route.server))
        self._save_bindings()
        try:
            change = add_route_if_working(self._host, route.server, route.names, interruption)
        except Conflict as error:
            self._result.route = attrs.evolve(route, failure=str(error))
            self._output([f"\nThe challenge route was not added: {error}"])
        else:
            self._result.route = attrs.evolve(route, change=change)
            for result in results:
                routed_names = [name for name in list_names_to_route(result.plan) if name not in change.left_out]
                result.record = replace(result.record, routed_names=tuple(routed_names))
            self._save_bindings()
            planned = self._plan.routes.addition
            shown_warnings = planned.change.warnings if planned else ()
            self._output(warning for warning in change.warnings if warning not in shown_warnings)


def _has_site_stage(result: BindingResult) -> bool:
    """Return True for a binding with a web server, and for the files that a user has asked for as for a web server."""
    switches = result.plan.switches
    return any(switch.server for switch in switches) or bool(switches and not result.binding.requires_all_sites)
