"""Performs one agent run: reads the configuration, inspects disk and server, plans, applies, and runs the hooks."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import cached_property, partial
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING

import attrs
import httpx
import msgspec
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.agent.automatic_sync.report import AutomaticSyncReporter
from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.config.services import ServiceChangeTracker, list_local_services
from acme_manager.agent.config_file.load import (
    LastValidConfigCache,
    LoadedAgentConfig,
    load_agent_config,
    wait_until_file_settles,
)
from acme_manager.agent.config_file.run_lock import lock_config_for_run
from acme_manager.agent.context import RunContext
from acme_manager.agent.destinations.delivery import DestinationDeliveryPass
from acme_manager.agent.destinations.program import file_changed_at
from acme_manager.agent.destinations.results import (
    DeliveryPassResult,
    build_destination_reports,
    summarize_delivery_pass,
)
from acme_manager.agent.destinations.scheduling import DeliveryPassScheduler, RedeliveryTracker
from acme_manager.agent.files.backup import VaultKeyBackup
from acme_manager.agent.files.host_keys import OfferedKeys
from acme_manager.agent.files.retained_keys import delete_expired_keys
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.monitoring.manual_steps import Topic, build_certificate_step, build_general_step
from acme_manager.agent.monitoring.metrics import ROLE_FULL, ROLE_PULL_ONLY, AgentMetrics
from acme_manager.agent.monitoring.optional_work import REPORT_TIMEOUT_SECONDS, OptionalTask, isolate_optional_task
from acme_manager.agent.relay.publishing import update_relay_settings
from acme_manager.agent.relay.settings import SETTINGS_FILE
from acme_manager.agent.resources import ReusableResource
from acme_manager.agent.run.apply.deployment import DeploymentRequest, ServiceDeployer, ServiceOutcome
from acme_manager.agent.run.apply.executor import PlanExecutor, PlannedStepResult
from acme_manager.agent.run.apply.hooks import HookRunner, revoke_replaced_versions
from acme_manager.agent.run.apply.model import OrderRetryState
from acme_manager.agent.run.failed_requests import track_failed_requests
from acme_manager.agent.run.inspection import (
    absolute_config_path,
    add_local_host_state,
    add_safety_checks,
    inspect_installed_files,
)
from acme_manager.agent.run.next_csrs import send_next_csrs
from acme_manager.agent.run.plan.model import (
    CertificatePlanInput,
    FailedServerQuery,
    InstalledFilesState,
    PlanInput,
    PlannedStep,
    StepAction,
)
from acme_manager.agent.run.plan.planner import plan_steps
from acme_manager.agent.run.prepared_run import PreparedRun
from acme_manager.agent.run.records import (
    CONFIGURATION_WARNING,
    list_unreported_invalid_settings,
    record_config_changes,
    record_installed_certificates,
    record_problems_and_warnings,
)
from acme_manager.agent.run.report import HostReportSender, add_manual_steps, build_host_report
from acme_manager.agent.server.client import CertificateChangeEvent, ServerClient, open_server_client
from acme_manager.agent.server.connection import PreferredServerSelector, ServerConnectionSettings
from acme_manager.agent.server.credentials import (
    RenewedTokenStore,
    apply_tls_variables,
    load_connection_settings,
    save_node_urls,
)
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.server.event_stream import EventStreamFollower
from acme_manager.agent.server.list_cache import ServerListCache
from acme_manager.agent.server.list_tracker import ServerListTracker
from acme_manager.agent.site_changes.model import SiteComparison
from acme_manager.agent.site_changes.monitor import SITES_TIMEOUT_SECONDS, SiteMonitor, list_reported_sites
from acme_manager.agent.state.matching import complete_install_entries, list_followed_names, match_server_certificates
from acme_manager.agent.state.model import AgentState
from acme_manager.agent.state.state_file import StateChange, collecting_state_write_errors, open_state_file
from acme_manager.agent.trust.trust_store import TrustFileUpdater
from acme_manager.agent.verification.results import DeploymentVerificationResult
from acme_manager.agent.verification.verifier import DeploymentVerifier
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.net.tls import get_trust_store_fingerprint
from acme_manager.common.plugin_runner import PluginRunner
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently, run_folder_io_in_thread
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.automatic_sync import AutomaticSyncReport
from acme_manager.domain.hosts.facts import ManualStep
from acme_manager.domain.times import format_approximate_duration

if TYPE_CHECKING:
    from acme_manager.common.storage.login import VaultCredentialCache
    from acme_manager.common.storage.vault import VaultStorage

_log = structlog.get_logger(__name__)
_MAX_CONCURRENT_STEPS = 4  # the server and its CA do most of the work
EMPTY_CONFIGURATION = (
    "the configuration file is empty, so the agent manages no certificates: add the sections 'common' and 'certificate'"
)
_DELETIONS = frozenset({StepAction.DELETE, StepAction.REMOVE})
_LOCAL_ACTIONS = frozenset({StepAction.KEEP, StepAction.FETCH, StepAction.RESTORE, StepAction.REPAIR})

# Exit codes of a run; 2 is for invalid flags.
OK = 0
INVALID = 1
UNREACHABLE = 3
INCOMPLETE = 4
COMMAND_FAILED = 5


def is_server_outage(errors: Sequence[BaseException]) -> bool:
    """Return whether all of these errors only mean that no server responds."""
    return all(isinstance(error, ServerUnavailable) for error in errors)


class AgentRunResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an agent run. `unverified` describes the deliveries to destinations that were not confirmed."""

    step_results: Sequence[PlannedStepResult] = ()
    problems: Sequence[str] = ()
    unverified: Sequence[str] = ()
    services: Mapping[str, ServiceOutcome] = {}  # by `LocalService.key`
    unchanged: Mapping[str, CertificatePlanInput] = {}  # of a run that leaves its report to the next run
    exit_code: int = OK


@attrs.frozen(kw_only=True)
class AgentRunner:
    """Performs agent runs. Each run rereads everything that may change: configuration, token and TLS files."""

    flags: AgentFlags
    environ: Mapping[str, str] = attrs.field(repr=False)
    metrics: AgentMetrics
    clock: Clock
    last_configuration: LastValidConfigCache = attrs.field(factory=LastValidConfigCache)
    list_tracker: ServerListTracker = attrs.field(factory=ServerListTracker)
    list_cache: ServerListCache = attrs.field(factory=ServerListCache)
    event_streams: EventStreamFollower = attrs.field(
        default=attrs.Factory(lambda self: EventStreamFollower(self.list_tracker, self.list_cache), takes_self=True)
    )
    server_selector: PreferredServerSelector = attrs.field(factory=PreferredServerSelector)
    reporter: HostReportSender = attrs.field(factory=HostReportSender)
    connections: ReusableResource[httpx.AsyncClient] = attrs.field(factory=ReusableResource)
    storage: ReusableResource[VaultStorage] = attrs.field(factory=ReusableResource)
    renewed_token: RenewedTokenStore = attrs.field(factory=RenewedTokenStore)
    verifier: DeploymentVerifier = attrs.field(
        default=attrs.Factory(lambda self: DeploymentVerifier(self.metrics), takes_self=True)
    )
    site_monitor: SiteMonitor = attrs.field(factory=SiteMonitor)
    automatic_sync: AutomaticSyncReporter = attrs.field(factory=AutomaticSyncReporter)
    trust_files: TrustFileUpdater = attrs.field(factory=TrustFileUpdater)
    redeliveries: RedeliveryTracker = attrs.field(factory=RedeliveryTracker)
    service_changes: ServiceChangeTracker = attrs.field(factory=ServiceChangeTracker)
    delivery_scheduler: DeliveryPassScheduler = attrs.field(factory=DeliveryPassScheduler)
    failed_orders: dict[str, OrderRetryState] = attrs.field(factory=dict)  # by identity
    lost_names: set[str] = attrs.field(factory=set)  # that the last run has found missing on the server
    unwritten_changes: list[StateChange] = attrs.field(factory=list)  # to the state file, on a full disk
    unconfigured: Collection[str] = ()  # identities that are not verified, as `setup` has yet to configure their sites
    sends_next_csrs: bool = True  # False: the run leaves the CSRs for the next renewals to a later run
    delivers: bool = True  # False: the run leaves the destinations alone
    unchanged: Mapping[str, CertificatePlanInput] = attrs.field(factory=dict)  # see `inspect_installed_files`

    @classmethod
    def from_flags(cls, flags: AgentFlags, environ: Mapping[str, str], registry: CollectorRegistry) -> AgentRunner:
        """Create a runner that uses this host's clock, with its metrics in `registry`. Raises ConfigInvalid."""
        flags = apply_tls_variables(flags, environ)
        clock = SystemClock()
        state_directory = environ.get("STATE_DIRECTORY", "").partition(":")[0]  # created by systemd
        last_configuration = LastValidConfigCache(Path(state_directory) if state_directory else None)
        metrics = AgentMetrics(registry, clock.now)
        return cls(flags=flags, environ=environ, metrics=metrics, clock=clock, last_configuration=last_configuration)

    def keep_resources_between_runs(self, nursery: trio.Nursery) -> None:
        """Keep connections, the Vault login and slow deliveries alive between runs, until the nursery is cancelled."""
        self.connections.nursery = nursery
        self.storage.nursery = nursery
        self.delivery_scheduler.nursery = nursery

    def load_server_credentials(self, common: CommonSection) -> ServerConnectionSettings:
        """Return the URLs of all nodes and the credentials, with the renewed token if there is one.

        Blocks. Raises ConfigInvalid.
        """
        return load_connection_settings(self.flags, self.environ, common.certificate_dir, self.renewed_token)

    @asynccontextmanager
    async def open_server_client(self, common: CommonSection) -> AsyncIterator[ServerClient]:
        """Open a client for the server's API. Raises ConfigInvalid."""
        credentials = await trio.to_thread.run_sync(self.load_server_credentials, common)
        async with open_server_client(credentials, common, self.server_selector, self.connections) as server_client:
            yield server_client

    async def wait_for_server_change(self, digest: str, timeout_seconds: float) -> CertificateChangeEvent:
        """Wait until the server's certificates no longer match `digest`, or the event stream or long poll ends.

        The event's redelivery requests are cleared unless one of them is new. Raises ConfigInvalid, and the server
        client's errors if the server is unavailable or refuses the request.
        """
        config = (await trio.to_thread.run_sync(self.load_config)).config
        accept_redeliveries = partial(self.redeliveries.add_redelivery_requests, own_destinations=config.destinations)
        async with self.open_server_client(config.common) as server_client:
            try:
                return await self.event_streams.wait_for_change(
                    server_client, get_reported_host_name(), accept_redeliveries, digest, timeout_seconds
                )
            except ServerUnavailable:  # a server that has crashed may have lost the last report
                self.reporter.mark_reports_as_due()
                raise

    async def deploy_service(self, key: str, wait_seconds: float, *, force_hook: bool = True) -> AgentRunResult:
        """Perform a run for a service that was just configured; see `DeploymentRequest`. Raises ConfigInvalid."""
        request = DeploymentRequest(key=key, wait_seconds=wait_seconds, force_hook=force_hook)
        return await self.plan_and_apply(request=request)

    async def plan_and_apply(
        self,
        *,
        forced: bool = False,
        forces_all_hooks: bool = True,
        cleanup: bool = False,
        periodic: bool = False,
        request: DeploymentRequest | None = None,
    ) -> AgentRunResult:
        """Perform a run. Raises ConfigInvalid, and changes nothing, if the configuration has never been usable.

        `forced` also retries certificates that were rolled back or are not served. `cleanup` also removes unused files.
        Without `forces_all_hooks`, only the services whose settings have changed skip their backoff in a forced run.
        A `periodic` run that has nothing to do needs no new list from the server.
        """
        try:
            async with (
                lock_config_for_run(self.flags.config_path, exclusive=request is not None),
                self.prepare_run(forced=forced, cleanup=cleanup, periodic=periodic) as prepared,
            ):
                self.metrics.config_error.set(prepared.loaded.load_error is not None)
                with suppress(OSError):
                    record_start = partial(
                        AgentState.with_run_started,
                        unix_now=prepared.context.unix_now,
                        interval=self.flags.check_config_interval,
                    )
                    await prepared.context.state_file.apply_change(record_start)
                unchanged = self.service_changes.find_unchanged_services(prepared.loaded.config)
                context = prepared.context
                if not forces_all_hooks:
                    context = replace(context, unforced_services=unchanged, unforced_destinations=True)
                return await self.apply_plan(replace(prepared, context=context), request)
        except ConfigInvalid:
            self.metrics.config_error.set(1)
            raise

    @asynccontextmanager
    async def prepare_run(
        self,
        *,
        forced: bool = False,
        cleanup: bool = False,
        order_now: str = "",
        read_only: bool = False,
        periodic: bool = False,
    ) -> AsyncIterator[PreparedRun]:
        """Inspect this host and the server, and make a plan, without changing anything. Raises ConfigInvalid.

        `order_now` is the identity of an imported certificate to order before its renewal date. `read_only` means that
        the plan is only displayed, so that a damaged state file stays in place.
        """
        loaded = await trio.to_thread.run_sync(self.load_config)
        for warning in loaded.warnings:
            _log.warning(CONFIGURATION_WARNING, where=warning.where, err=warning.message)
        self.metrics.invalid_settings.set(len(loaded.invalid_settings))
        config = loaded.config
        # httpx logs every request; observability/logs.py silences it by default.
        logging.getLogger("httpx").setLevel(logging.INFO if config.common.http_client_debug else logging.WARNING)
        state_file = await open_state_file(config.common, self.unwritten_changes, read_only=read_only)
        async with self.open_server_client(config.common) as server_client, self._open_backup(config) as backup:
            context = RunContext(config, server_client, state_file, self.metrics, self.clock, forced)
            plan = partial(self._plan_run, loaded, context, backup, cleanup=cleanup, order_now=order_now)
            kept_list = self.list_cache.reuse_list(server_client) if periodic else None
            prepared = None if kept_list is None else await plan(self._index_server_certificates(context, kept_list))
            # The kept list can be one heartbeat behind, so the agent never acts on that list.
            if prepared is None or any(step.action is not StepAction.KEEP or step.blocked for step in prepared.steps):
                prepared = await plan(await self._fetch_server_certificates(context))
            yield prepared

    async def _plan_run(
        self,
        loaded: LoadedAgentConfig,
        context: RunContext,
        backup: VaultKeyBackup | None,
        server: Mapping[str, Certificate] | FailedServerQuery,
        *,
        cleanup: bool,
        order_now: str,
    ) -> PreparedRun:
        """Inspect this host, and plan the steps for this list of the server's certificates."""
        listed = {} if isinstance(server, FailedServerQuery) else server
        config = complete_install_entries(loaded.config, context.state_file.entries, listed)
        context = replace(context, config=config)
        server_time = context.server_client.server_time
        plan_input = PlanInput(
            config=config,
            server=server,
            disk={},
            record=context.state_file.entries,
            unix_now=self.clock.now().timestamp(),
            server_now=None if server_time is None else server_time.timestamp(),
            max_deletions=self.flags.deletion_limit,
            order_now=order_now,
            cleanup=cleanup,
            forced=context.forced,
            backup_enabled=backup is not None and config.common.certificate_backup,
        )
        config_listings = context.state.configurations
        inspect_host = partial(
            add_local_host_state,
            plan_input,
            loaded,
            absolute_config_path(self.flags),
            config_listings,
            self.environ,
            unchanged=self.unchanged,
        )
        plan_input = await trio.to_thread.run_sync(inspect_host)
        self._report_clock_skew(plan_input)
        plan_input = await add_safety_checks(plan_input, context, self.verifier)
        return PreparedRun(
            loaded=loaded, context=context, backup=backup, plan_input=plan_input, steps=plan_steps(plan_input)
        )

    def _report_clock_skew(self, plan_input: PlanInput) -> None:
        server_now = plan_input.unix_now if plan_input.server_now is None else plan_input.server_now
        self.metrics.clock_ahead.set(plan_input.unix_now - server_now)
        if len(plan_input.clock_readings) > 1:
            _log.warning(
                "the clocks of this host and the server differ: check NTP on both. Until the clocks agree, scheduled "
                "certificate deletions may be late",
                ahead_by=format_approximate_duration(plan_input.unix_now - server_now)
                if plan_input.unix_now > server_now
                else f"-{format_approximate_duration(server_now - plan_input.unix_now)}",
            )

    @cached_property
    def _vault_credentials_cache(self) -> VaultCredentialCache:
        from acme_manager.common.storage.login import VaultCredentialCache  # noqa: PLC0415 see the import of `open_vault`

        return VaultCredentialCache()

    @asynccontextmanager
    async def _open_backup(self, config: AgentConfig) -> AsyncIterator[VaultKeyBackup | None]:
        if config.vault is None or not (config.common.certificate_backup or config.installs_any):
            yield None
            return
        from acme_manager.common.storage.vault import open_vault  # noqa: PLC0415 few hosts need this slow import

        connection_key = config.vault, get_trust_store_fingerprint(config.vault.ca_file)
        connect = partial(
            open_vault,
            config.vault,
            self.metrics.storage,
            credential_cache=self._vault_credentials_cache,
            stay_logged_in=False,
        )
        async with self.storage.open_or_reuse(connection_key, connect) as storage, storage.maintain_login():
            yield VaultKeyBackup(storage=storage, prefix=config.vault.certificate_prefix)

    def load_config(self) -> LoadedAgentConfig:
        """Return the configuration, or the last valid one. Blocks. Raises ConfigInvalid if none was ever valid."""
        flags = self.flags
        path = Path(flags.config_path)
        load = partial(load_agent_config, environ=self.environ, pull=flags.pull_only, secret_files=flags.secret_files)
        return self.last_configuration.load_or_use_last_valid(path, load, self.clock.now().timestamp())

    async def _fetch_server_certificates(self, context: RunContext) -> Mapping[str, Certificate] | FailedServerQuery:
        """Return the server's certificates by identity, and track changes to this host's certificates."""
        try:
            certificates = await self.list_cache.fetch_list(context.server_client)
        except (ServerUnavailable, ServerRejectedRequest) as error:
            self.metrics.server_unreachable.set(1)
            return FailedServerQuery(str(error))
        return self._index_server_certificates(context, certificates)

    def _index_server_certificates(
        self, context: RunContext, certificates: Sequence[Certificate]
    ) -> Mapping[str, Certificate]:
        self.metrics.server_unreachable.set(0)
        record = context.state_file.entries
        by_identity = match_server_certificates(context.config, record, certificates)
        self.list_tracker.record_list_read(certificates, list_followed_names(context.config, record, by_identity))
        self.metrics.server_list.certificates = by_identity
        return by_identity

    def _leaves_report_to_next_run(self, prepared: PreparedRun, deployer: ServiceDeployer) -> bool:
        """Return True if a run has only installed files that `setup` has yet to configure, and then runs again for.

        A host's first run always reports, so that the server knows the host even if the setup fails.
        """
        is_first_run = not prepared.plan_input.record
        return bool(self.unconfigured) and not is_first_run and deployer.has_only_written_files(self.unconfigured)

    async def apply_plan(self, prepared: PreparedRun, request: DeploymentRequest | None = None) -> AgentRunResult:
        """Apply the planned steps, then run the hooks, verify, report, deliver to destinations and revoke."""
        self.metrics.role.set(ROLE_PULL_ONLY if prepared.context.config.requests_nothing else ROLE_FULL)
        if prepared.context.config == AgentConfig():
            return AgentRunResult(problems=[EMPTY_CONFIGURATION], exit_code=INCOMPLETE)
        problem_steps = await self._record_config_and_renew_credentials(prepared)

        _log_planned_steps(prepared.steps)
        self.lost_names.clear()
        executor = PlanExecutor(
            context=prepared.context,
            backup=prepared.backup,
            failed_orders=self.failed_orders,
            compare_sites=partial(self._compare_sites_before_verification, prepared.context),
            lost_names=self.lost_names,
        )
        await executor.repair_damaged_links(prepared.plan_input)
        hooks = HookRunner(context=prepared.context, environ=self.environ)
        to_verify = [identity for identity in prepared.identities_to_verify if identity not in self.unconfigured]
        deployer = ServiceDeployer(prepared, hooks, self.verifier, to_verify, request)
        await deployer.verify_before_retries()
        steps = filterfalse(executor.is_in_order_backoff, prepared.steps)
        pre_command_errors = await hooks.run_pre_command(steps)
        if pre_command_errors:  # certificates that the server has renewed are still installed
            summary = pre_command_errors[0].partition(": ")[0]  # the command's output may contain secrets
            message = f"nothing was changed on the server, because pre_cmd_run failed: {summary}"
            problem_steps.append(build_general_step(Topic.PRE_COMMAND_FAILED, message))
            prepared = replace(prepared, steps=[step for step in prepared.steps if step.action in _LOCAL_ACTIONS])

        step_results, failures = await self._apply_steps_in_safe_order(prepared, executor)
        problem_steps += failures
        prepared = await self._merge_received_certificates(prepared, executor)
        problem_steps += await self.trust_files.update_all_issuers(prepared.context)

        await deployer.write_and_reload()
        await track_failed_requests(prepared, step_results)
        has_problems = problem_steps or isinstance(prepared.plan_input.server, FailedServerQuery)
        if not has_problems and self._leaves_report_to_next_run(prepared, deployer):
            await deployer.end_deployments_without_verification()
            return AgentRunResult(step_results=step_results, unchanged=prepared.unchanged_certificates)
        verification, not_served = await deployer.verify()
        sites = await self.compare_sites(prepared.context)
        problem_steps += deployer.list_write_problems()
        problem_steps += list_unreported_invalid_settings(prepared, problem_steps)
        command_errors = [*pre_command_errors, *hooks.list_post_command_errors()]
        result = AgentRunResult(step_results=step_results, services=deployer.build_outcomes(verification))
        if not isinstance(prepared.plan_input.server, FailedServerQuery):
            manual_steps = await record_problems_and_warnings(
                prepared, verification, problem_steps, command_failed=bool(command_errors)
            )
            with isolate_optional_task(OptionalTask.REPORTING, self.metrics, REPORT_TIMEOUT_SECONDS):
                await self._send_host_report(prepared, verification, manual_steps, hooks.attempted, sites)
        await self._send_next_csrs(prepared.context, step_results, executor)
        problems = [*(step.message for step in problem_steps), *not_served, *hooks.nonfatal_errors]

        delivery_result = await self._run_delivery_pass(prepared)
        problems += delivery_result.problems

        server = prepared.plan_input.server
        if isinstance(server, FailedServerQuery):
            return replace(result, problems=[*problems, *command_errors, server.reason], exit_code=UNREACHABLE)
        with collecting_state_write_errors(problems):
            if not pre_command_errors:
                problems += await revoke_replaced_versions(
                    prepared.context,
                    {*verification.not_revocable, *deployer.find_incomplete_identities()},
                    verification.not_seen,
                )

        exit_code = _compute_run_exit_code(command_errors, problems)
        if exit_code == OK:
            self.metrics.last_run.set(self.clock.now().timestamp())
        return replace(
            result,
            problems=[*problems, *command_errors],
            unverified=delivery_result.unverified,
            exit_code=exit_code,
        )

    async def _send_next_csrs(
        self, context: RunContext, results: Sequence[PlannedStepResult], executor: PlanExecutor
    ) -> None:
        if self.sends_next_csrs and await send_next_csrs(context, results, executor.received_certificates):
            self.list_cache.discard()

    async def compare_sites(self, context: RunContext, *, read_only: bool = False) -> SiteComparison | None:
        """Return what `sync` would do, after a verification; None if that is unknown. Never raises."""
        with isolate_optional_task(OptionalTask.DISCOVERY, self.metrics, SITES_TIMEOUT_SECONDS):
            web_servers = self.verifier.prober.local_web_servers
            entries = context.state_file.entries
            return await self.site_monitor.compare(context.config, entries, web_servers, read_only=read_only)
        return None

    async def _compare_sites_before_verification(self, context: RunContext) -> SiteComparison | None:
        """Like `compare_sites`, but for the web servers as they are now. Stores nothing."""
        if not (context.common.verify or context.common.discover):
            return None
        with isolate_optional_task(OptionalTask.DISCOVERY, self.metrics, SITES_TIMEOUT_SECONDS):
            web_servers = (await self.verifier.prober.find_sites()).local_web_servers
            return await SiteMonitor().compare(context.config, context.state_file.entries, web_servers, read_only=True)
        return None

    async def build_automatic_sync_report(self, context: RunContext) -> AutomaticSyncReport | None:
        """Return the status of automatic sync; None if automatic sync is off. Raises OSError."""
        folder = context.common.certificate_dir
        return await run_folder_io_in_thread(
            folder, self.automatic_sync.build_report, Path(self.flags.config_path), folder, context.unix_now
        )

    async def _renew_and_save_credentials(self, context: RunContext) -> list[ManualStep]:
        """Renew the API token if that is due, save the token and the nodes' addresses, and return the problems."""
        folder = context.common.certificate_dir
        await self.renewed_token.renew_token_if_due(context.server_client)
        token_error = await trio.to_thread.run_sync(self.renewed_token.save, folder)
        server_client = context.server_client
        await trio.to_thread.run_sync(save_node_urls, folder, server_client.configured_url, server_client.node_urls)
        topic = Topic.RENEWAL_WITHOUT_FOLDER if folder is None else Topic.RENEWAL_NOT_SAVED
        return [build_general_step(topic, token_error)] if token_error else []

    def _update_relay(self, common: CommonSection) -> list[ManualStep]:
        """Give an enabled relay the current addresses and trust of the servers, and return the problems. Blocks."""
        if not SETTINGS_FILE.parent.is_dir():
            return []
        try:
            update_relay_settings(SETTINGS_FILE, self.flags, self.load_server_credentials(common).urls, self.environ)
        except (OSError, ValueError, ConfigInvalid) as error:
            message = f"{Topic.RELAY_NOT_UPDATED}: {error}. Check that the agent can write to {SETTINGS_FILE.parent}"
            return [build_general_step(Topic.RELAY_NOT_UPDATED, message)]
        return []

    async def record_service_stopped(self) -> None:
        """Record that no run is due until the service is started again. Raises ConfigInvalid and OSError."""
        loaded = await trio.to_thread.run_sync(self.load_config)
        state_file = await open_state_file(loaded.config.common)
        await state_file.apply_change(lambda state: attrs.evolve(state, next_by=0.0))

    async def report_failed_run(self, reason: str) -> None:
        """Resend the last report with the reason for a failed run: the server would not miss a report for a week.

        If every run since the agent's start has failed, the report is built from the state file.
        """
        config = (await trio.to_thread.run_sync(self.load_config)).config
        unix_now = self.clock.now().timestamp()
        last_report = self.reporter.last
        if last_report is None:
            entries = (await open_state_file(config.common)).entries
            disk = {identity: InstalledFilesState(fingerprint=entry.fingerprint) for identity, entry in entries.items()}
            plan_input = PlanInput(config=config, server={}, disk=disk, record=entries, unix_now=unix_now)
            last_report = build_host_report(get_reported_host_name(), plan_input, {}, unix_now)
        last_report = attrs.evolve(
            last_report, crls=await self.trust_files.list_crls_for_report(config.common.certificate_dir)
        )
        if self.reporter.last or last_report.certificates or last_report.crls:
            async with self.open_server_client(config.common) as server_client:
                report = add_manual_steps(last_report, [build_general_step(Topic.RUN_FAILED, f"run failed: {reason}")])
                await self.reporter.send_report_if_due(server_client, report, unix_now)

    async def _deliver_to_destinations(self, prepared: PreparedRun) -> DeliveryPassResult:
        """Deliver certificates to their destinations, and report the results to the server. May outlive the run."""
        server = prepared.plan_input.server
        with suppress(OSError, ValueError):
            # The previous pass may have ended after this run began.
            await prepared.context.state_file.reload_from_disk()
        async with self.open_server_client(prepared.context.common) as server_client:
            delivery_pass = self.create_delivery_pass(replace(prepared.context, server_client=server_client))
            statuses = await delivery_pass.deliver_and_verify_all()
            if not delivery_pass.errors:
                self.metrics.destinations.remove_stale_series()
            if not isinstance(server, FailedServerQuery):
                with isolate_optional_task(OptionalTask.REPORTING, self.metrics, REPORT_TIMEOUT_SECONDS):
                    for report in build_destination_reports(statuses, server, redelivers=not self.flags.once):
                        await self.reporter.send_report_if_due(server_client, report, prepared.context.unix_now)
        return summarize_delivery_pass(statuses, delivery_pass.errors)

    def create_delivery_pass(self, context: RunContext, selected: Collection[str] = ()) -> DestinationDeliveryPass:
        """Return a delivery pass for the `selected` destinations, or for all if none are selected."""
        return DestinationDeliveryPass(
            context=context,
            runner=PluginRunner(self.metrics.programs, self.clock),
            selected=frozenset(selected),
            redeliver=self.redeliveries.pop_pending_destinations(),
            reconfigured=self.redeliveries.detect_reconfigured_destinations(
                context.config.destinations, self.last_configuration.previous_destinations
            ),
            config_changed_at=file_changed_at(Path(self.flags.config_path)),
        )

    async def _send_host_report(
        self,
        prepared: PreparedRun,
        verification: DeploymentVerificationResult,
        manual_steps: Sequence[ManualStep],
        deployed: Collection[str],
        sites: SiteComparison | None,
    ) -> None:
        """Send the server the installed and served certificates, the manual steps, and discovered certificates."""
        context = prepared.context
        plan_input = replace(prepared.plan_input, record=context.state_file.entries)
        if deployed or any(step.action is not StepAction.KEEP for step in prepared.steps):
            untouched = dict(prepared.unchanged_certificates)
            for service in list_local_services(context.config):
                if service.key in deployed:
                    untouched.pop(service.identity, None)
            plan_input = replace(
                plan_input,
                disk=await run_folder_io_in_thread(
                    HostReportSender, inspect_installed_files, plan_input, untouched, timeout=math.inf
                ),
            )
        self.trust_files.record_failed_exports(context.config.trust_exports, manual_steps)
        report = attrs.evolve(
            build_host_report(
                get_reported_host_name(),
                plan_input,
                verification.results,
                context.unix_now,
                addresses=verification.addresses,
                services=verification.services.values(),
                old_clients=verification.old_clients,
            ),
            foreign=tuple(self.verifier.prober.unmanaged) if context.common.discover else (),
            crls=await self.trust_files.list_crls_for_report(context.common.certificate_dir),
        )
        if sites is not None:
            report = report.with_sites(list_reported_sites(sites, context.state_file.entries))
        automatic_sync = await self.build_automatic_sync_report(context)
        if automatic_sync:
            report = report.with_automatic_sync(automatic_sync)
        report = add_manual_steps(report, manual_steps)
        self.reporter.last = report
        if self.event_streams.is_report_due:
            self.reporter.mark_reports_as_due()
        await self.reporter.send_report_if_due(context.server_client, report, context.unix_now)
        if verification.discovery_complete:  # otherwise the server would forget the certificates that were missed
            await self.reporter.send_discovery_if_due(
                context.server_client, self.verifier.prober.discovered, context.unix_now
            )

    async def _record_config_and_renew_credentials(self, prepared: PreparedRun) -> list[ManualStep]:
        """Record configuration changes, and renew the agent's credentials. Return the problems."""
        invalid = prepared.loaded.load_error
        problems: list[ManualStep] = []
        if invalid:
            message = f"the configuration file is invalid, so the last valid configuration stays in use: {invalid}"
            problems.append(build_general_step(Topic.CONFIGURATION_INVALID, message))
        record_installed = partial(record_installed_certificates, prepared.plan_input)
        write_errors: list[str] = []
        await prepared.context.state_file.apply_change(record_installed, write_errors)
        with collecting_state_write_errors(write_errors):
            await record_config_changes(prepared, self.flags)
        problems += [build_general_step(Topic.STATE_NOT_WRITTEN, error) for error in write_errors]
        problems += await self._renew_and_save_credentials(prepared.context)
        problems += await trio.to_thread.run_sync(self._update_relay, prepared.context.common)
        return problems

    async def _merge_received_certificates(self, prepared: PreparedRun, executor: PlanExecutor) -> PreparedRun:
        """Return the run with the certificates that its steps have received, and delete expired retained keys."""
        if not isinstance(prepared.plan_input.server, FailedServerQuery):
            server_certificates = {**prepared.plan_input.server, **executor.received_certificates}
            self.metrics.server_list.certificates = server_certificates
            prepared = replace(prepared, plan_input=replace(prepared.plan_input, server=server_certificates))
            await _delete_expired_retained_keys(prepared.plan_input, server_certificates)
        return prepared

    async def _run_delivery_pass(self, prepared: PreparedRun) -> DeliveryPassResult:
        """Deliver certificates, if destinations are configured or still have metrics."""
        has_destinations = prepared.context.config.destinations or self.metrics.destinations.is_fresh_by_labels
        if not (self.delivers and has_destinations):
            return DeliveryPassResult()
        return await self.delivery_scheduler.run_delivery_pass(partial(self._deliver_to_destinations, prepared))

    async def _apply_steps_in_safe_order(
        self, prepared: PreparedRun, executor: PlanExecutor
    ) -> tuple[list[PlannedStepResult], list[ManualStep]]:
        """Apply all steps, irreversible steps after the others and deletions last. Return results and problems."""
        path = Path(self.flags.config_path)
        deletions = [step for step in prepared.steps if step.action in _DELETIONS]
        replacements = [step for step in prepared.steps if step.final and step.action not in _DELETIONS]
        results = await map_concurrently(
            executor.apply_step,
            [step for step in prepared.steps if not step.final],
            max_concurrency=_MAX_CONCURRENT_STEPS,
        )
        postponed: list[ManualStep] = []
        for steps in filter(None, (replacements, deletions)):
            # The old certificate may be in use until its replacement is installed.
            if steps is deletions and any(
                result.problem or result.order_pending for result in results if not result.step.held
            ):
                message = (
                    f"{len(steps)} deletion(s) postponed until the steps for all other certificates have succeeded"
                )
                postponed.append(build_general_step(Topic.DELETIONS_POSTPONED, message, len(steps)))
            elif not await wait_until_file_settles(path, prepared.loaded.digest, self.clock):
                message = (
                    f"{len(steps)} step(s) postponed to the next run, because the configuration file is being changed"
                )
                postponed.append(build_general_step(Topic.CONFIGURATION_CHANGING, message, len(steps)))
            else:
                results += await map_concurrently(executor.apply_step, steps, max_concurrency=_MAX_CONCURRENT_STEPS)
        skipped_deletions = len(deletions) - sum(result.step.action in _DELETIONS for result in results)
        self.metrics.deletions_held_back.set(skipped_deletions + sum(step.held for step in prepared.steps))
        failures = [
            build_certificate_step(result.problem_code, result.step.identity, result.problem, result.step.action)
            for result in results
            if result.problem
        ]
        await executor.write_deferred_state()
        return results, [*failures, *postponed, *executor.nonfatal_errors]


async def _delete_expired_retained_keys(plan_input: PlanInput, server: Mapping[str, Certificate]) -> None:
    """Delete the retained and offered keys that have expired by both clocks, this host's and the server's."""
    folder = plan_input.config.common.certificate_dir
    if folder is not None:
        today = datetime.fromtimestamp(min(plan_input.clock_readings), UTC).date()
        csrs = [certificate.csr for certificate in server.values() if certificate.csr]
        await trio.to_thread.run_sync(delete_expired_keys, folder, today, csrs)
        uids = [certificate.ref.uid for certificate in server.values()]
        uids += [entry.uid for entry in plan_input.record.values()]
        with suppress(OSError):  # a later run retries
            await trio.to_thread.run_sync(OfferedKeys(folder).delete_unused, uids, min(plan_input.clock_readings))


def _log_planned_steps(steps: Sequence[PlannedStep]) -> None:
    for step in steps:
        log = _log.debug if step.action is StepAction.KEEP else _log.info
        log("step planned", step=str(step.action), certificate=step.identity, reason=step.reason)


def _compute_run_exit_code(command_errors: Sequence[str], problems: Sequence[str]) -> int:
    if command_errors:
        return COMMAND_FAILED
    return INCOMPLETE if problems else OK
