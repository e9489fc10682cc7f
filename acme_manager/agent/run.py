"""Performs one agent run: reads the configuration, inspects disk and server, plans, applies, and runs the hooks."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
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

from acme_manager.agent.apply import FailedOrder, StepResult, StepRunner
from acme_manager.agent.config.load import LastConfiguration, Loaded, has_settled, load_client
from acme_manager.agent.config.model import ClientConfig, CommonSection
from acme_manager.agent.context import Tools
from acme_manager.agent.destinations import Distribution, Round, Rounds, Wishes, file_changed_at, reports_of, result_of
from acme_manager.agent.files.backup import Backup
from acme_manager.agent.files.layout import clashes
from acme_manager.agent.flags import ClientFlags
from acme_manager.agent.hooks import CommandHooks, revoke_replaced
from acme_manager.agent.inspection import on_disk, own_path, survey, with_answers
from acme_manager.agent.metrics import FULL, PULL, ClientMetrics
from acme_manager.agent.optional_work import REPORT_TIMEOUT_SECONDS, OptionalTask, isolated
from acme_manager.agent.planning import NeighbourState, OnDisk, PlannedStep, Situation, StepKind, Unknown, plan
from acme_manager.agent.resources import KeptOpen
from acme_manager.agent.server.client import (
    Access,
    Event,
    Manager,
    ManagerRefused,
    ManagerUnavailable,
    Preference,
    open_manager,
)
from acme_manager.agent.server.credentials import RenewedToken, access, note_nodes, with_others
from acme_manager.agent.server.report import Reporter, printable, report_of, this_host
from acme_manager.agent.state.model import KnownCertificate, ListedCertificates, Notes
from acme_manager.agent.state.state_file import Change, open_state_file, reported
from acme_manager.agent.trust_store import TrustFiles
from acme_manager.agent.verification.verifier import Verification, Verifier
from acme_manager.domain.certificate import Certificate, digest_of
from acme_manager.domain.host_report import MOST_UNDONE
from acme_manager.domain.names import as_stored
from acme_manager.domain.times import span
from acme_manager.errors import ConfigInvalid
from acme_manager.net.tls import state_of_trust
from acme_manager.observability.recent_warnings import memory
from acme_manager.plugin_runner import PluginRunner
from acme_manager.ports.clock import Clock
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import in_folder, together

if TYPE_CHECKING:
    from acme_manager.storage.login import KnownCredentials
    from acme_manager.storage.vault import VaultStorage

_log = structlog.get_logger(__name__)
_AT_ONCE = 4  # the server and its CA do most of the work
_OUTSIDE = re.compile(r"[/\\\0]|\.\.|\A\.?\Z")  # a name that would lead a path out of its folder
_MOST = 3000  # in one request; proxies accept about 8000
_CONFIGURATION_WARNING = "configuration warning"
EMPTY_CONFIGURATION = (
    "the configuration file is empty, so the agent manages no certificates: add the sections 'common' and 'certificate'"
)
_DELETIONS = frozenset({StepKind.DELETE, StepKind.REMOVE})
_ONLY_HERE = frozenset({StepKind.KEEP, StepKind.FETCH, StepKind.RESTORE, StepKind.REPAIR})

# Exit codes of a run; 2 is for invalid flags.
OK = 0
INVALID = 1
UNREACHABLE = 3
INCOMPLETE = 4
COMMAND_FAILED = 5


def is_unreachable(errors: Sequence[BaseException]) -> bool:
    """Return whether all of these errors only mean that no server responds."""
    return all(isinstance(error, ManagerUnavailable) for error in errors)


class LastList:
    """Remembers the digest of the server's certificate list as the agent last read it, to detect changes."""

    def __init__(self) -> None:
        self.digest = ""  # of the followed certificates; empty, matching no list, until the first read
        self.followed: tuple[str, ...] = ()  # names in the server's notation; empty: all certificates
        self.looked = trio.Event()  # set when the agent next reads the list
        self._whole = ""
        self._selecting = True

    def note(self, listed: Collection[Certificate], followed: Collection[str] | None = None) -> None:
        """Record that the agent has read the server's list; `certificates` must be the complete list.

        `followed` has the names, or `issuer/domain`, of the certificates that the agent manages; None means all.
        """
        self._whole = digest_of(listed)
        self.digest = self._whole
        self.followed = ()
        if self._selecting and followed and sum(map(len, followed)) < _MOST:
            self.followed = tuple(sorted(followed))
            self.digest = digest_of(
                certificate for certificate in listed if certificate.key.partition("/")[2] in followed
            )
        self.looked.set()
        self.looked = trio.Event()

    def compares_all(self, digest: str) -> bool:
        """Return whether the server's digest covers the whole list, as on older servers; if so, stop filtering."""
        if not self.followed or digest != self._whole:
            return False
        self.digest = self._whole
        self.followed = ()
        self._selecting = False
        return True


class RunResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an agent run. `unverified` describes the deliveries to destinations that were not confirmed."""

    done: Sequence[StepResult] = ()
    problems: Sequence[str] = ()
    unseen: Sequence[str] = ()
    code: int = OK


class RunView(msgspec.Struct, frozen=True, kw_only=True):
    """The plan of a run, the inputs of that plan, and the dependencies needed to apply it."""

    loaded: Loaded
    tools: Tools
    backup: Backup | None
    situation: Situation
    steps: Sequence[PlannedStep]

    @property
    def undone(self) -> Mapping[str, str]:
        """The problems that an administrator has to resolve, by certificate identity."""
        common = self.tools.config.common
        configured = self.tools.config.wanted
        file_clashes = {} if common.certificate_dir is None else clashes(common, configured)
        deployments = self.tools.state_file.notes.deliveries if common.cmd_enabled else {}
        failed_commands = {
            identity: deployment.why
            for identity, deployment in deployments.items()
            if deployment.why and not deployment.next_try
        }
        blocked = {step.identity: step.reason for step in self.steps if step.blocked}
        return {**file_clashes, **failed_commands, **self.situation.kept, **blocked}


@attrs.frozen(kw_only=True)
class Runner:
    """Performs agent runs. Each run rereads everything that may change: configuration, token and TLS files."""

    flags: ClientFlags
    environ: Mapping[str, str] = attrs.field(repr=False)
    metrics: ClientMetrics
    clock: Clock
    last_configuration: LastConfiguration = attrs.field(factory=LastConfiguration)
    last_list: LastList = attrs.field(factory=LastList)
    preference: Preference = attrs.field(factory=Preference)
    reporter: Reporter = attrs.field(factory=Reporter)
    connections: KeptOpen[httpx.AsyncClient] = attrs.field(factory=KeptOpen)
    storage: KeptOpen[VaultStorage] = attrs.field(factory=KeptOpen)
    renewed_token: RenewedToken = attrs.field(factory=RenewedToken)
    verifier: Verifier = attrs.field(default=attrs.Factory(lambda self: Verifier(self.metrics), takes_self=True))
    trust_files: TrustFiles = attrs.field(factory=TrustFiles)
    wishes: Wishes = attrs.field(factory=Wishes)
    rounds: Rounds = attrs.field(factory=Rounds)
    failed: dict[str, FailedOrder] = attrs.field(factory=dict)  # by identity
    unwritten: list[Change] = attrs.field(factory=list)  # to the state file, on a full disk

    @classmethod
    def of(cls, flags: ClientFlags, environ: Mapping[str, str], registry: CollectorRegistry) -> Runner:
        """Create a runner that uses this host's clock, and registers its metrics in `registry`."""
        clock = SystemClock()
        state_directory = environ.get("STATE_DIRECTORY", "").partition(":")[0]  # created by systemd
        last_configuration = LastConfiguration(Path(state_directory) if state_directory else None)
        metrics = ClientMetrics(registry, clock.now)
        return cls(flags=flags, environ=environ, metrics=metrics, clock=clock, last_configuration=last_configuration)

    def keep_open(self, nursery: trio.Nursery) -> None:
        """Keep connections, the Vault login and slow deliveries alive between runs, until the nursery is cancelled."""
        self.connections.nursery = nursery
        self.storage.nursery = nursery
        self.rounds.nursery = nursery

    def access(self, common: CommonSection) -> Access:
        """Return the URLs of all nodes and the credentials, with the renewed token if there is one.

        Blocks. Raises ConfigInvalid.
        """
        credentials = access(self.flags, self.environ)
        folder = common.certificate_dir
        token, *earlier_tokens = self.renewed_token.tokens(folder, credentials.token)
        urls = with_others(folder, credentials.urls) if credentials.verified else credentials.urls
        return attrs.evolve(credentials, token=token, earlier=tuple(earlier_tokens), urls=urls)

    @asynccontextmanager
    async def manager(self, common: CommonSection) -> AsyncIterator[Manager]:
        """Open a client for the server's API. Raises ConfigInvalid."""
        credentials = await trio.to_thread.run_sync(self.access, common)
        async with open_manager(credentials, common, self.preference, self.connections) as server_client:
            yield server_client

    async def events(self, digest: str, wait: float) -> Event:
        """Wait until the server's certificates no longer match `digest`, for at most `timeout_seconds`.

        The event's redelivery requests are cleared unless one of them is new. Raises ConfigInvalid, and the server
        client's errors if the server is unavailable or refuses the request.
        """
        config = (await trio.to_thread.run_sync(self.load)).config
        async with self.manager(config.common) as server_client:
            event = await server_client.events(digest, wait, self.last_list.followed)
        return event if self.wishes.hear(event.redeliver, config.destinations) else replace(event, redeliver={})

    async def run(self, *, forced: bool = False, cleanup: bool = False) -> RunResult:
        """Perform a run. Raises ConfigInvalid, and changes nothing, if the configuration has never been usable.

        `forced` also retries certificates that were rolled back or are not served. `cleanup` also removes unused files.
        """
        try:
            async with self.view(forced=forced, cleanup=cleanup) as prepared:
                self.metrics.config_error.set(prepared.loaded.invalid is not None)
                with suppress(OSError):
                    record_start = partial(
                        Notes.with_run, now=prepared.tools.now, interval=self.flags.check_config_interval
                    )
                    await prepared.tools.state_file.change(record_start)
                return await self.carry_out(prepared)
        except ConfigInvalid:
            self.metrics.config_error.set(1)
            raise

    @asynccontextmanager
    async def view(self, *, forced: bool = False, cleanup: bool = False, due: str = "") -> AsyncIterator[RunView]:
        """Inspect this host and the server, and make a plan, without changing anything. Raises ConfigInvalid.

        `order_now` is the identity of an imported certificate to order before its renewal date.
        """
        loaded = await trio.to_thread.run_sync(self.load)
        for warning in loaded.warnings:
            _log.warning(_CONFIGURATION_WARNING, where=warning.where, err=warning.message)
        for invalid_setting in loaded.objections:
            _log.error(
                "invalid setting in the configuration: the agent keeps running, but -config-check rejects the file. "
                "Correct the setting named in the where field",
                where=invalid_setting.where,
                err=invalid_setting.message,
            )
        self.metrics.config_objections.set(len(loaded.objections))
        config = loaded.config
        # httpx logs every request; observability/logs.py silences it by default.
        logging.getLogger("httpx").setLevel(logging.INFO if config.common.http_client_debug else logging.WARNING)
        state_file = await open_state_file(config.common, self.unwritten)
        async with self.manager(config.common) as server_client, self._backup(config) as backup:
            followed = None if self.flags.pull_only else {*config.wanted, *state_file.record}
            server = await self._server(server_client, followed)
            if self.flags.pull_only and not isinstance(server, Unknown):
                for clash in dict.fromkeys(clashes(config.common, sorted(server)).values()):
                    _log.warning(
                        "two certificates have the same file name, so only one of them gets this file: rename one of "
                        "the certificates shown in the reason field",
                        reason=clash,
                    )
            plan_input = Situation(
                config=config,
                server=server,
                disk={},
                record=state_file.record,
                now=self.clock.now().timestamp(),
                server_now=None if server_client.date is None else server_client.date.timestamp(),
                max_deletions=self.flags.most_deletions,
                due=due,
                pull=self.flags.pull_only,
                cleanup=cleanup,
                forced=forced,
                backed_up=backup is not None,
            )
            config_listings = state_file.notes.configurations
            inspect_host = partial(survey, plan_input, loaded, own_path(self.flags), config_listings, self.environ)
            plan_input = await trio.to_thread.run_sync(inspect_host)
            self._compare_clocks(plan_input)
            context = Tools(config, server_client, state_file, self.metrics, self.clock, forced)
            plan_input = await with_answers(plan_input, context, self.verifier)
            yield RunView(loaded=loaded, tools=context, backup=backup, situation=plan_input, steps=plan(plan_input))

    def _compare_clocks(self, situation: Situation) -> None:
        server_now = situation.now if situation.server_now is None else situation.server_now
        self.metrics.clock_ahead.set(situation.now - server_now)
        if len(situation.clocks) > 1:
            _log.warning(
                "the clocks of this host and the server differ: check NTP on both. Until the clocks agree, scheduled "
                "certificate deletions may be late",
                ahead_by=span(situation.now - server_now)
                if situation.now > server_now
                else f"-{span(server_now - situation.now)}",
            )

    @cached_property
    def _known(self) -> KnownCredentials:
        from acme_manager.storage.login import KnownCredentials  # noqa: PLC0415 see the import of `open_vault`

        return KnownCredentials()

    @asynccontextmanager
    async def _backup(self, config: ClientConfig) -> AsyncIterator[Backup | None]:
        if config.vault is None or not (config.common.certificate_backup or self.flags.pull_only):
            yield None
            return
        from acme_manager.storage.vault import open_vault  # noqa: PLC0415 few hosts need this slow import

        connection_key = config.vault, state_of_trust(config.vault.ca_file)
        connect = partial(open_vault, config.vault, self.metrics.storage, known=self._known, stay=False)
        async with self.storage.use(connection_key, connect) as storage, storage.logged_in():
            yield Backup(storage=storage, prefix=config.vault.certificate_prefix)

    def load(self) -> Loaded:
        """Return the configuration, or the last valid one. Blocks. Raises ConfigInvalid if none was ever valid."""
        flags = self.flags
        path = Path(flags.config_path)
        load = partial(load_client, environ=self.environ, pull=flags.pull_only, secrets=flags.secret_files)
        return self.last_configuration.or_now(path, load, self.clock.now().timestamp())

    async def _server(self, manager: Manager, ours: Collection[str] | None) -> Mapping[str, Certificate] | Unknown:
        """Return the server's certificates by identity, and track changes to those in `followed` (None: all)."""
        try:
            certificates = await manager.certificates()
        except (ManagerUnavailable, ManagerRefused) as error:
            self.metrics.server_unknown.set(1)
            return Unknown(str(error))
        self.metrics.server_unknown.set(0)
        by_identity: dict[str, Certificate] = {}
        for certificate in certificates:
            if any(map(_OUTSIDE.search, (certificate.name or "-", certificate.issuer, certificate.domain))):
                _log.warning(
                    "certificate from the server ignored, because its name would create files outside certificate_dir. "
                    "To install it, recreate it on the server with a name that is a plain file name",
                    name=certificate.id.key,
                )
            else:
                by_identity[identity_of(certificate)] = certificate
        if ours is None:
            self.last_list.note(certificates, None)
        else:
            server_names = (
                certificate.key.partition("/")[2] for identity, certificate in by_identity.items() if identity in ours
            )
            self.last_list.note(certificates, {*ours, *server_names})
        self.metrics.listed.certificates = by_identity
        return by_identity

    async def carry_out(self, view: RunView) -> RunResult:
        """Apply the planned steps, then run the hooks, verify, report, deliver to destinations and revoke."""
        self.metrics.role.set(PULL if self.flags.pull_only else FULL)
        if view.tools.config == ClientConfig():
            return RunResult(problems=[EMPTY_CONFIGURATION], code=INCOMPLETE)
        invalid = view.loaded.invalid
        problems: list[str] = []
        if invalid:
            problems.append(
                f"the configuration file is invalid, so the last valid configuration stays in use: {invalid}"
            )
        with reported(problems):
            await self._take_notes(view)
        await self.renewed_token.renew(view.tools.manager)
        token_error = await trio.to_thread.run_sync(self.renewed_token.save, view.tools.config.common.certificate_dir)
        if token_error:
            problems.append(token_error)
        await trio.to_thread.run_sync(note_nodes, view.tools.config.common.certificate_dir, view.tools.manager)
        _log_planned_steps(view.steps)
        executor = StepRunner(
            tools=view.tools,
            backup=view.backup,
            pull=self.flags.pull_only,
            refused=view.loaded.without_password,
            failed=self.failed,
        )
        hooks = CommandHooks(tools=view.tools, environ=self.environ)
        steps = filterfalse(executor.rests, view.steps)
        pre_command_errors = [] if self.flags.pull_only else await hooks.before(steps)
        if pre_command_errors:  # certificates that the server has renewed are still installed
            summary = pre_command_errors[0].partition(": ")[0]  # the command's output may contain secrets
            problems.append(f"nothing was changed on the server, because pre_cmd_run failed: {summary}")
            view = replace(view, steps=[step for step in view.steps if step.action in _ONLY_HERE])
        step_results, step_problems = await self._do(view, executor)
        problems += step_problems
        if not isinstance(view.situation.server, Unknown):
            server_certificates = {**view.situation.server, **executor.arrived}
            self.metrics.listed.certificates = server_certificates
            view = replace(view, situation=replace(view.situation, server=server_certificates))
        problems += await self.trust_files.update(view.tools)
        deployed = hooks.due.keys()
        command_errors = [*pre_command_errors, *await hooks.after()]
        verification, not_served = await self._verify(view, hooks, deployed)
        if not isinstance(view.situation.server, Unknown):
            messages = await self._record_result(view, verification, problems, command_failed=bool(command_errors))
            with isolated(OptionalTask.REPORTING, self.metrics, REPORT_TIMEOUT_SECONDS):
                await self._report(view, verification, messages, deployed)
        problems += not_served
        problems += hooks.troubles
        has_destinations = view.tools.config.destinations or self.metrics.destinations.told
        delivery_result = await self.rounds.make(partial(self._distribute, view)) if has_destinations else Round()
        problems += delivery_result.problems
        server = view.situation.server
        if isinstance(server, Unknown):
            return RunResult(done=step_results, problems=[*problems, *command_errors, server.why], code=UNREACHABLE)
        with reported(problems):
            if not pre_command_errors:
                problems += await revoke_replaced(view.tools, verification.not_revocable)
        exit_code = _compute_run_exit_code(command_errors, problems)
        if exit_code == OK:
            self.metrics.last_run.set(self.clock.now().timestamp())
        return RunResult(
            done=step_results, problems=[*problems, *command_errors], unseen=delivery_result.unseen, code=exit_code
        )

    async def note_end(self) -> None:
        """Record that no run is due until the service is started again. Raises ConfigInvalid and OSError."""
        loaded = await trio.to_thread.run_sync(self.load)
        state_file = await open_state_file(loaded.config.common)
        await state_file.change(lambda state: attrs.evolve(state, next_by=0.0))

    async def report_failure(self, why: str) -> None:
        """Resend the last report with the reason for a failed run: the server would not miss a report for a week.

        If every run since the agent's start has failed, the report is built from the state file.
        """
        config = (await trio.to_thread.run_sync(self.load)).config
        now = self.clock.now().timestamp()
        last_report = self.reporter.last
        if last_report is None:
            entries = (await open_state_file(config.common)).record
            disk = {identity: OnDisk(fingerprint=entry.fingerprint) for identity, entry in entries.items()}
            plan_input = Situation(config=config, server={}, disk=disk, record=entries, now=now)
            last_report = report_of(this_host(), plan_input, {}, now, pull=self.flags.pull_only)
        last_report = attrs.evolve(last_report, crls=await self.trust_files.for_report(config.common.certificate_dir))
        if self.reporter.last or last_report.certificates or last_report.crls:
            async with self.manager(config.common) as server_client:
                report = attrs.evolve(last_report, undone=(printable(f"run failed: {why}"),))
                await self.reporter.offer(server_client, report, now)

    async def _distribute(self, view: RunView) -> Round:
        """Deliver certificates to their destinations, and report the results to the server. May outlive the run."""
        server = view.situation.server
        with suppress(OSError, ValueError):
            await view.tools.state_file.reread()  # the previous pass may have ended after this run began
        async with self.manager(view.tools.config.common) as server_client:
            delivery_pass = self.distribution(replace(view.tools, manager=server_client))
            statuses = await delivery_pass.make_round()
            if not delivery_pass.troubles:
                self.metrics.destinations.forget_others()
            if not isinstance(server, Unknown):
                with isolated(OptionalTask.REPORTING, self.metrics, REPORT_TIMEOUT_SECONDS):
                    for report in reports_of(statuses, server, redelivers=not self.flags.once):
                        await self.reporter.offer(server_client, report, view.tools.now)
        return result_of(statuses, delivery_pass.troubles)

    def distribution(self, tools: Tools, only: Collection[str] = ()) -> Distribution:
        """Return a delivery pass for the `selected` destinations, or for all if none are selected."""
        return Distribution(
            tools=tools,
            runner=PluginRunner(self.metrics.programs, self.clock),
            only=frozenset(only),
            wished=self.wishes.take(),
            changed=self.wishes.changed(tools.config.destinations, self.last_configuration.earlier),
            configured_at=file_changed_at(Path(self.flags.config_path)),
        )

    async def _verify(
        self, view: RunView, hooks: CommandHooks, delivered: Collection[str]
    ) -> tuple[Verification, list[str]]:
        """Verify that services serve the installed certificates. Return the results, and the problems among them."""
        context = view.tools
        verification = await self.verifier.verify(
            context.config, view.situation.disk, context.server_time, changed=delivered, may_reload=True
        )
        checked = dict(verification.checked)
        faults = {
            identity: "" if result.ok else result.why for identity, result in checked.items() if not result.unseen
        }
        failed_checks = [identity for identity, result in checked.items() if result.wrong]
        retries = await hooks.settle(faults, [identity for identity in failed_checks if checked[identity].serial])
        problems = []
        for identity, reason in retries.items():
            if identity in failed_checks:
                checked[identity] = replace(checked[identity], why=reason)
            else:
                problems.append(f"{identity} is installed, but not deployed: {reason}")
        verification = replace(verification, checked=checked)
        for identity, reason in verification.problems.items():
            problems.append(
                f"{identity} is not served: {reason}" if identity in failed_checks else f"{identity}: {reason}"
            )
        return verification, problems

    async def _record_result(
        self, view: RunView, verification: Verification, problems: Sequence[str], *, command_failed: bool
    ) -> Sequence[str]:
        """Store the problems and warnings of this run for `status`, and return them for the report."""
        logged = [entry for entry in memory.latest() if not entry.known and entry.text != _CONFIGURATION_WARNING]
        memory.forget()
        warnings = [f"{entry.text}: {entry.about}" for entry in logged]
        warnings += [f"{_CONFIGURATION_WARNING} about {entry.where}: {entry.message}" for entry in view.loaded.warnings]
        warnings += [
            f"{name}: {result.why}" for name, result in verification.results.items() if result.ok and result.why
        ]

        def without_manual_actions(messages: Sequence[str]) -> tuple[str, ...]:
            return tuple(
                message for message in messages if not any(reason in message for reason in view.undone.values())
            )

        problems = without_manual_actions(problems)
        record_last_run = partial(
            attrs.evolve, problems=problems, warnings=without_manual_actions(warnings), command_failed=command_failed
        )
        with suppress(OSError):  # a full disk is among the problems already
            await view.tools.state_file.change(record_last_run)
        return *problems, *without_manual_actions(warnings)

    async def _report(
        self, view: RunView, verification: Verification, messages: Sequence[str], delivered: Collection[str]
    ) -> None:
        """Send the server the installed and served certificates, this run's `messages`, and discovered certificates."""
        context = view.tools
        plan_input = replace(view.situation, record=context.state_file.record)
        if delivered or any(step.action is not StepKind.KEEP for step in view.steps):
            plan_input = replace(plan_input, disk=await in_folder(Reporter, on_disk, plan_input, patience=math.inf))
        open_problems = [*(f"{identity}: {reason}" for identity, reason in view.undone.items()), *messages]
        report = attrs.evolve(
            report_of(this_host(), plan_input, verification.results, context.now, pull=self.flags.pull_only),
            foreign=tuple(self.verifier.sights.foreign) if context.config.common.discover else (),
            undone=tuple(map(printable, open_problems[:MOST_UNDONE])),
            crls=await self.trust_files.for_report(context.config.common.certificate_dir),
        )
        self.reporter.last = report
        await self.reporter.offer(context.manager, report, context.now)
        if verification.discovery_complete:  # otherwise the server would forget the certificates that were missed
            await self.reporter.offer_found(context.manager, self.verifier.sights.found, context.now)

    async def _do(self, view: RunView, step_runner: StepRunner) -> tuple[list[StepResult], list[str]]:
        """Apply all steps, irreversible steps after the others and deletions last. Return results and problems."""
        path = Path(self.flags.config_path)
        deletions = [step for step in view.steps if step.action in _DELETIONS]
        replacements = [step for step in view.steps if step.final and step.action not in _DELETIONS]
        results = await together(
            step_runner.carry_out, [step for step in view.steps if not step.final], at_once=_AT_ONCE
        )
        postponed: list[str] = []
        for steps in filter(None, (replacements, deletions)):
            # The old certificate may be in use until its replacement is installed.
            if steps is deletions and any(
                result.problem or result.under_way for result in results if not result.step.held
            ):
                postponed.append(
                    f"{len(steps)} deletion(s) postponed until the steps for all other certificates have succeeded"
                )
            elif not await has_settled(path, view.loaded.digest, self.clock):
                postponed.append(
                    f"{len(steps)} step(s) postponed to the next run, because the configuration file is being changed"
                )
            else:
                results += await together(step_runner.carry_out, steps, at_once=_AT_ONCE)
        skipped_deletions = len(deletions) - sum(result.step.action in _DELETIONS for result in results)
        self.metrics.held_back.set(skipped_deletions + sum(step.held for step in view.steps))
        return results, [*(result.problem for result in results if result.problem), *postponed, *step_runner.troubles]

    async def _take_notes(self, view: RunView) -> None:
        """Update the state file for changes in the configuration.

        Certificates that were requested on this host earlier are marked as created here. Scheduled deletions of
        certificates that are configured again are cancelled. Without a backup, every certificate is marked for backup,
        in case one is configured later.
        """
        plan_input = view.situation
        steps = () if self.flags.pull_only else view.steps
        for step in steps:
            entry = plan_input.record.get(step.identity)
            disk = plan_input.disk.get(step.identity)
            if disk and step.wanted and step.present and disk.unrecorded and (entry is None or entry.imported):
                await view.tools.state_file.claim(step.identity, step.present)
            elif entry is not None and step.wanted:
                unsaved = not step.wanted.device_key and (entry.unsaved or view.backup is None)
                await view.tools.state_file.amend(step.identity, delete_from=0.0, replaced_by="", unsaved=unsaved)
            elif entry is not None and step.replaced_by:
                await view.tools.state_file.amend(step.identity, replaced_by=step.replaced_by)
        # Record the listing last, and only with a plan: a recorded certificate no longer counts as a replacement.
        if not isinstance(plan_input.server, Unknown):
            identities = frozenset(plan_input.server if self.flags.pull_only else view.tools.config.wanted)
            listing = ListedCertificates(host=this_host(), certificates=identities, ended=view.loaded.ended)
            deleted_paths = [
                other_config.path for other_config in plan_input.neighbours if other_config.state is NeighbourState.GONE
            ]
            config_path = own_path(self.flags)
            await view.tools.state_file.change(lambda state: state.with_listing(config_path, listing, deleted_paths))


def _log_planned_steps(steps: Sequence[PlannedStep]) -> None:
    for step in steps:
        log = _log.debug if step.action is StepKind.KEEP else _log.info
        log("step planned", step=str(step.action), certificate=step.identity, reason=step.reason)


def _compute_run_exit_code(command_errors: Sequence[str], problems: Sequence[str]) -> int:
    if command_errors:
        return COMMAND_FAILED
    return INCOMPLETE if problems else OK


def identity_of(certificate: Certificate | KnownCertificate) -> str:
    """Return the identity that a configuration entry for this certificate has, in the server's domain spelling."""
    return certificate.name or f"{certificate.issuer}/{as_stored(certificate.domain)}"
