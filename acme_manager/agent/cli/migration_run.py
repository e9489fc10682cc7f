"""The steps of a confirmed migration: add routes, order, install, and switch the sites and services.

Each step handles all pending certificates at once, and can be repeated after an interruption. The plans, transactions
and undo records are those of the install command for one certificate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

from msgspec.structs import replace

from acme_manager.agent.cli.migration_services import set_up_services
from acme_manager.agent.cli.setup_dialogue import describe_comparison, print_lines
from acme_manager.agent.cli.setup_install import build_undo_record
from acme_manager.agent.cli.setup_session import install_certificate_files, require_installed
from acme_manager.agent.setup.agent_files import AgentInstallation, record_changes_for_undo, record_edits_for_undo
from acme_manager.agent.setup.agent_service import start_agent_service
from acme_manager.agent.setup.config_editor import ConfigEditor
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.inventory.renewals import list_renewal_files
from acme_manager.agent.setup.migration.client import MigrationClient
from acme_manager.agent.setup.migration.routes import MigrationRoutes
from acme_manager.agent.setup.migration.sites import SitePlans, build_enrollment, list_plans, plan_sites
from acme_manager.agent.setup.migration.state import MigratedCertificate, Migration
from acme_manager.agent.setup.old_clients import stop_renewals
from acme_manager.agent.setup.removed_entries import forget_removed_entry
from acme_manager.agent.setup.sites.name_results import list_name_results
from acme_manager.agent.setup.sites.switching import HostSetupPlan, describe_displaced_file, render_agent_configs
from acme_manager.agent.setup.switch import switch_sites
from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.transaction.interruption import Interrupted, Interruption, defer_interruption
from acme_manager.agent.setup.web_servers.change import is_any_file_mentioned
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.migration import OrderState, SwitchOutcome

_Step = Callable[[Sequence[MigratedCertificate], Interruption], Sequence[str]]
"""Changes the host for all of these certificates, or for none, and returns the lines to print."""


class MigrationRun:
    """One attempt to migrate the pending certificates. A certificate that fails holds back no other."""

    def __init__(self, host: HostEnroller, migration: Migration, client: MigrationClient) -> None:
        self._host = host
        self._places = host.places
        self._migration = migration
        self._client = client
        self._routes = MigrationRoutes(host, migration)
        self._record = replace(build_undo_record(host.places, migration.pending[0].name), migration=migration.id)
        self._readable: Sequence[Certificate] | None = None
        self._site_plans: SitePlans = {}
        self._final_config = ""  # for `_site_plans`

    def run(self) -> None:
        """Give each pending certificate its outcome. Raises AcmeManagerError and OSError if the run can't go on."""
        migration = self._migration
        migration.save(self._places)
        record = replace(self._record, renewal_files=list_renewal_files(_list_renewals(migration.pending)))
        try:
            with record_changes_for_undo(self._places.undo_records, record):
                self._run_steps()
        finally:
            renewal_obstacle = self._routes.release_port_80()
        for certificate in migration.pending:
            certificate.outcome = SwitchOutcome.MIGRATED
            if renewal_obstacle and certificate.uses_port_80:
                certificate.fail(renewal_obstacle)
        migration.save(self._places)

    def _run_steps(self) -> None:
        migration = self._migration
        trial_plans = list_plans(plan_sites(self._host, migration, migration.pending))
        if trial_plans:  # order nothing that the sites or the agent's configuration can't take
            render_agent_configs(self._places, trial_plans)
        unrouted = [certificate for certificate in migration.pending if certificate.route_names]
        if unrouted:
            print("Adding the challenge routes...", flush=True)
            _run_step(self._routes.add, unrouted)
        if migration.pending:
            print("Ordering the certificates...", flush=True)
            self._order()
            with defer_interruption() as interruption:
                print_lines(self._routes.add_for_reachable_names(interruption))
                interruption.check()
        if migration.pending:
            print("Installing the certificates...", flush=True)
            self._install()
        with_sites = [certificate for certificate in migration.pending if certificate.candidate.web_servers]
        if with_sites:
            print("Switching the sites...", flush=True)
            _run_step(self._switch_sites, with_sites)
        self._remove_abandoned_entries()
        for certificate in migration.pending:
            if certificate.candidate.targets or not certificate.candidate.web_servers:
                _run_step(self._set_up_services, [certificate])
        with defer_interruption() as interruption:
            self._start_agent()
            self._routes.remove_abandoned(interruption)
            print_lines(stop_renewals(self._places, migration.list_port_80_conflicts(migration.pending)))

    def _order(self) -> None:
        migration = self._migration
        migration.update(self._client.order([certificate.selection.key for certificate in migration.pending]))
        for certificate in migration.pending:
            if certificate.selection.order is not OrderState.ISSUED:
                certificate.fail(certificate.selection.error or "the order has not finished in time")
        migration.save(self._places)

    def _install(self) -> None:
        """Get the API token, and the files of all certificates with one agent run."""
        self._host.save_connection_settings(self._client.fetch_token())
        self._readable = self._host.list_readable_certificates()
        self._site_plans = plan_sites(self._host, self._migration, self._migration.pending, self._readable)
        if not self._site_plans:
            return
        existing_entries = self._places.load_config(pull_only=True).certificates_by_identity
        for certificate, plans in self._site_plans.items():
            certificate.identity = plans[0].entry.identity
            certificate.adds_entry |= certificate.identity not in existing_entries
        self._migration.save(self._places)
        all_plans = list_plans(self._site_plans)
        configs = render_agent_configs(self._places, all_plans)
        self._final_config = configs.final
        outcome = install_certificate_files(self._host, [plan.entry for plan in all_plans], configs.initial)
        for certificate, plans in self._site_plans.items():
            files = [path for plan in plans for path in plan.certificate.paths]
            try:
                require_installed(self._host, outcome, plans[0].entry, files)
            except Conflict as error:
                certificate.fail(error)

    def _switch_sites(self, certificates: Sequence[MigratedCertificate], interruption: Interruption) -> Sequence[str]:
        site_plans = self._site_plans
        config = self._final_config
        if list(site_plans) != certificates:  # each plan builds on the plans before it
            site_plans = plan_sites(self._host, self._migration, certificates, self._readable)
            if not site_plans:
                return []
            config = render_agent_configs(self._places, list_plans(site_plans)).final
        unused = [certificate for certificate in site_plans if not certificate.is_in_use]
        self._mark_in_use(unused)
        try:
            comparison = self._apply_site_plans(site_plans, config, interruption)
        except (AcmeManagerError, OSError):
            for certificate in unused:  # a rollback can fail too
                certificate.is_in_use = any(
                    is_any_file_mentioned(plan.certificate.paths, plan.change.edits) for plan in site_plans[certificate]
                )
            self._migration.save(self._places)
            raise
        for certificate, plans in site_plans.items():
            certificate.detail = "\n".join(_describe_sites(self._places, certificate, plans, comparison))
        return list(describe_comparison(comparison))

    def _apply_site_plans(self, site_plans: SitePlans, config: str, interruption: Interruption) -> ComparisonResult:
        """Apply the plans. Each plan has its own undo record, so that `service remove` can revert one certificate."""
        all_plans = list_plans(site_plans)
        with ExitStack() as records:
            for certificate, plans in site_plans.items():
                for plan in plans:
                    record = replace(
                        self._record,
                        name=certificate.name,
                        web_server=get_web_server_name(plan.server),
                        uses=plan.certificate.paths,
                        renewal_files=list_renewal_files(certificate.candidate.renewals),
                    )
                    edits = plan.change.undoable_edits
                    records.enter_context(record_edits_for_undo(self._places.undo_records, record, edits))
            with switch_sites(all_plans, self._places, interruption) as comparison:
                write_config_file_atomically(self._places.config, config.encode())
                return comparison

    def _set_up_services(
        self, certificates: Sequence[MigratedCertificate], interruption: Interruption
    ) -> Sequence[str]:
        self._mark_in_use(certificates)
        notes = list[str]()
        for certificate in certificates:
            enrollment = build_enrollment(self._migration, certificate, self._readable)
            result = set_up_services(self._host, certificate.candidate, enrollment, self._record, interruption)
            certificate.detail = "\n".join([certificate.detail, *result.lines]).strip("\n")
            if not result.is_complete:
                certificate.outcome = SwitchOutcome.MANUAL_STEP
                if certificate.uses_port_80:  # the user must know this before switching the service
                    certificate.detail = f"{self._routes.predict_port_80_conflict()}\n{certificate.detail}".lstrip("\n")
            notes += result.notes
        return notes

    def _mark_in_use(self, certificates: Sequence[MigratedCertificate]) -> None:
        for certificate in certificates:
            certificate.is_in_use = True
        self._migration.save(self._places)

    def _remove_abandoned_entries(self) -> None:
        places = self._places
        for certificate in self._migration.certificates.values():
            if not (certificate.is_abandoned and certificate.adds_entry and places.config.exists()):
                continue
            editor = ConfigEditor.load(places)
            if certificate.identity in editor.identities:
                editor.remove_item(editor.locate_entry(certificate.identity))
                write_config_file_atomically(places.config, editor.text.encode())
            forget_removed_entry(places.load_config(pull_only=True).common, certificate.identity)
            certificate.adds_entry = False
        if self._migration.enrolls_host and not places.load_config(pull_only=True).certificates:
            places.config.unlink(missing_ok=True)
            places.token.unlink(missing_ok=True)  # the server revokes a token without certificates

    def _start_agent(self) -> None:
        """Have the agent verify and report the deployments, and start its service."""
        if not (self._site_plans and self._places.config.exists()):
            return
        problems = self._host.run_agent_once().problems
        start_agent_service(self._places)
        outcomes = {certificate.outcome for certificate in self._migration.certificates.values()}
        if problems and SwitchOutcome.MANUAL_STEP not in outcomes:  # a manual step has its own, exact instructions
            print_lines(["\nThe agent also reported these problems on this host:", *problems])


def _run_step(step: _Step, certificates: Sequence[MigratedCertificate]) -> None:
    """Run a step for all certificates at once, and after a failure for each certificate alone. Raises Interrupted."""
    with defer_interruption() as interruption:
        try:
            print_lines(step(certificates, interruption))
            interruption.check()
        except (AcmeManagerError, OSError) as error:
            if interruption.was_requested:
                raise Interrupted(str(error)) from None
            reason = str(error)
        else:
            return
    if len(certificates) == 1:
        certificates[0].fail(reason)
        return
    print_lines([reason, "Repeating this step for each certificate alone..."])
    for certificate in certificates:
        if certificate.outcome is None:
            _run_step(step, [certificate])


def _list_renewals(certificates: Sequence[MigratedCertificate]) -> Sequence[ClientCertificate]:
    return [renewal for certificate in certificates for renewal in certificate.candidate.renewals]


def _describe_sites(
    places: AgentInstallation,
    certificate: MigratedCertificate,
    plans: Sequence[HostSetupPlan],
    comparison: ComparisonResult,
) -> Iterator[str]:
    for plan in plans:
        yield from (
            str(result).strip() for result in list_name_results(plan, comparison.confirmed) if not result.reason
        )
        yield from plan.change.warnings
        for file in plan.displaced_files:
            yield describe_displaced_file(file, get_web_server_name(plan.server), places.load_config(pull_only=True))
    for name in certificate.candidate.names:
        if name not in certificate.selection.names:
            yield f"{name}: dropped from the certificate. You can remove the name from its site."
