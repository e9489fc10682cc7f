"""One run: read the configuration, look at disk and server, make a plan, carry it out, run the commands."""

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
_AT_ONCE = 4  # steps; the server and its CA do most of the work
_OUTSIDE = re.compile(r"[/\\\0]|\.\.|\A\.?\Z")  # of a folder: where a path leads with such a name in it
_MOST = 3000  # characters of names in a request; proxies accept about 8000
_CONFIGURATION_WARNING = "configuration warning"
EMPTY_CONFIGURATION = (
    "the configuration file is empty, so the agent manages no certificates: add the sections 'common' and 'certificate'"
)
_DELETIONS = frozenset({StepKind.DELETE, StepKind.REMOVE})
_ONLY_HERE = frozenset({StepKind.KEEP, StepKind.FETCH, StepKind.RESTORE, StepKind.REPAIR})

OK, INVALID, UNREACHABLE, INCOMPLETE, COMMAND_FAILED = 0, 1, 3, 4, 5  # exit codes of a run; 2 is for wrong flags


def is_unreachable(errors: Sequence[BaseException]) -> bool:
    """Return whether the agent has only ended because no server answers."""
    return all(isinstance(one, ManagerUnavailable) for one in errors)


class LastList:
    """The server's list as the agent last read it."""

    def __init__(self) -> None:
        self.digest = ""  # of what is followed; matches no list: the agent has not read one yet
        self.followed: tuple[str, ...] = ()  # as the server takes them; none: all are
        self.looked = trio.Event()  # set when the agent next reads the list
        self._whole = ""
        self._selecting = True

    def note(self, listed: Collection[Certificate], followed: Collection[str] | None = None) -> None:
        """Record that the agent has read the list; `listed` must be the complete list.

        `followed` are the names of certificates that the agent looks after, or `issuer/domain`: None for all.
        """
        self._whole = self.digest = digest_of(listed)
        self.followed = ()
        if self._selecting and followed and sum(map(len, followed)) < _MOST:
            self.followed = tuple(sorted(followed))
            self.digest = digest_of(one for one in listed if one.key.partition("/")[2] in followed)
        self.looked.set()
        self.looked = trio.Event()

    def compares_all(self, digest: str) -> bool:
        """Return whether a server has compared the whole list, as older ones do. From now on, all is followed."""
        if not self.followed or digest != self._whole:
            return False
        self.digest, self.followed, self._selecting = self._whole, (), False
        return True


class RunResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a run. `unseen` has deliveries of which nobody has seen that they arrived."""

    done: Sequence[StepResult] = ()
    problems: Sequence[str] = ()
    unseen: Sequence[str] = ()
    code: int = OK


class RunView(msgspec.Struct, frozen=True, kw_only=True):
    """What a run knows before it changes anything, and what it needs to make the changes."""

    loaded: Loaded
    tools: Tools
    backup: Backup | None
    situation: Situation
    steps: Sequence[PlannedStep]

    @property
    def undone(self) -> Mapping[str, str]:
        """What the agent leaves to people, by certificate, and why."""
        common, wanted = self.tools.config.common, self.tools.config.wanted
        found = {} if common.certificate_dir is None else clashes(common, wanted)
        deliveries = self.tools.state_file.notes.deliveries if common.cmd_enabled else {}
        failed = {identity: one.why for identity, one in deliveries.items() if one.why and not one.next_try}
        blocked = {step.identity: step.reason for step in self.steps if step.blocked}
        return {**found, **failed, **self.situation.kept, **blocked}


@attrs.frozen(kw_only=True)
class Runner:
    """Makes runs. Everything that may change is reread for each: configuration, token, TLS files."""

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
    failed: dict[str, FailedOrder] = attrs.field(factory=dict)  # by the certificate's identity
    unwritten: list[Change] = attrs.field(factory=list)  # to the record, on a full disk

    @classmethod
    def of(cls, flags: ClientFlags, environ: Mapping[str, str], registry: CollectorRegistry) -> Runner:
        """Create it with the clock of this host, and its metrics in a registry."""
        clock, state = SystemClock(), environ.get("STATE_DIRECTORY", "").partition(":")[0]  # systemd has made that
        last = LastConfiguration(Path(state) if state else None)
        metrics = ClientMetrics(registry, clock.now)
        return cls(flags=flags, environ=environ, metrics=metrics, clock=clock, last_configuration=last)

    def keep_open(self, nursery: trio.Nursery) -> None:
        """Keep connections, the login at Vault and long deliveries between runs: until the nursery is cancelled."""
        self.connections.nursery = self.storage.nursery = self.rounds.nursery = nursery

    def access(self, common: CommonSection) -> Access:
        """Return how to reach all nodes, with the renewed token if there is one. It blocks. Raises ConfigInvalid."""
        found, folder = access(self.flags, self.environ), common.certificate_dir
        token, *earlier = self.renewed_token.tokens(folder, found.token)
        urls = with_others(folder, found.urls) if found.verified else found.urls
        return attrs.evolve(found, token=token, earlier=tuple(earlier), urls=urls)

    @asynccontextmanager
    async def manager(self, common: CommonSection) -> AsyncIterator[Manager]:
        """Open the server's API. Raises ConfigInvalid."""
        way = await trio.to_thread.run_sync(self.access, common)
        async with open_manager(way, common, self.preference, self.connections) as manager:
            yield manager

    async def events(self, digest: str, wait: float) -> Event:
        """Wait until the server's certificates no longer match `digest`, for at most `wait` seconds.

        Of the wishes for deliveries, the result has those that are new. Raises ConfigInvalid, ManagerUnavailable and
        ManagerRefused.
        """
        config = (await trio.to_thread.run_sync(self.load)).config
        async with self.manager(config.common) as manager:
            event = await manager.events(digest, wait, self.last_list.followed)
        return event if self.wishes.hear(event.redeliver, config.destinations) else replace(event, redeliver={})

    async def run(self, *, forced: bool = False, cleanup: bool = False) -> RunResult:
        """Make a run. `forced` also retries what was rolled back, or not served; `cleanup` also removes unneeded files.

        Raises ConfigInvalid if the configuration can't be used, and never could; then nothing is changed.
        """
        try:
            async with self.view(forced=forced, cleanup=cleanup) as view:
                self.metrics.config_error.set(view.loaded.invalid is not None)
                with suppress(OSError):
                    begun = partial(Notes.with_run, now=view.tools.now, interval=self.flags.check_config_interval)
                    await view.tools.state_file.change(begun)
                return await self.carry_out(view)
        except ConfigInvalid:
            self.metrics.config_error.set(1)
            raise

    @asynccontextmanager
    async def view(self, *, forced: bool = False, cleanup: bool = False, due: str = "") -> AsyncIterator[RunView]:
        """Look at everything and make a plan, without changing anything. Raises ConfigInvalid.

        `due` is an imported certificate that is to be ordered whatever its date.
        """
        loaded = await trio.to_thread.run_sync(self.load)
        for warning in loaded.warnings:
            _log.warning(_CONFIGURATION_WARNING, where=warning.where, err=warning.message)
        for objection in loaded.objections:
            _log.error(
                "invalid setting in the configuration: the agent keeps running, but -config-check rejects the file. "
                "Correct the setting named in the where field",
                where=objection.where,
                err=objection.message,
            )
        self.metrics.config_objections.set(len(loaded.objections))
        config = loaded.config
        # httpx logs every request; observability/logs.py silences it by default.
        logging.getLogger("httpx").setLevel(logging.INFO if config.common.http_client_debug else logging.WARNING)
        state_file = await open_state_file(config.common, self.unwritten)
        async with self.manager(config.common) as manager, self._backup(config) as backup:
            server = await self._server(manager, None if self.flags.pull_only else {*config.wanted, *state_file.record})
            if self.flags.pull_only and not isinstance(server, Unknown):
                for why in dict.fromkeys(clashes(config.common, sorted(server)).values()):
                    _log.warning(
                        "two certificates have the same file name, so only one of them gets this file: rename one of "
                        "the certificates shown in the reason field",
                        reason=why,
                    )
            situation = Situation(
                config=config,
                server=server,
                disk={},
                record=state_file.record,
                now=self.clock.now().timestamp(),
                server_now=None if manager.date is None else manager.date.timestamp(),
                max_deletions=self.flags.most_deletions,
                due=due,
                pull=self.flags.pull_only,
                cleanup=cleanup,
                forced=forced,
                backed_up=backup is not None,
            )
            known = state_file.notes.configurations
            look = partial(survey, situation, loaded, own_path(self.flags), known, self.environ)
            situation = await trio.to_thread.run_sync(look)
            self._compare_clocks(situation)
            tools = Tools(config, manager, state_file, self.metrics, self.clock, forced)
            situation = await with_answers(situation, tools, self.verifier)
            yield RunView(loaded=loaded, tools=tools, backup=backup, situation=situation, steps=plan(situation))

    def _compare_clocks(self, situation: Situation) -> None:
        server = situation.now if situation.server_now is None else situation.server_now
        self.metrics.clock_ahead.set(situation.now - server)
        if len(situation.clocks) > 1:
            _log.warning(
                "the clocks of this host and the server differ: check NTP on both. Until the clocks agree, scheduled "
                "certificate deletions may be late",
                ahead_by=span(situation.now - server) if situation.now > server else f"-{span(server - situation.now)}",
            )

    @cached_property
    def _known(self) -> KnownCredentials:
        from acme_manager.storage.login import KnownCredentials  # noqa: PLC0415 as below

        return KnownCredentials()

    @asynccontextmanager
    async def _backup(self, config: ClientConfig) -> AsyncIterator[Backup | None]:
        if config.vault is None or not (config.common.certificate_backup or self.flags.pull_only):
            yield None
            return
        from acme_manager.storage.vault import open_vault  # noqa: PLC0415 few hosts need it, and it takes long

        key = config.vault, state_of_trust(config.vault.ca_file)
        connect = partial(open_vault, config.vault, self.metrics.storage, known=self._known, stay=False)
        async with self.storage.use(key, connect) as storage, storage.logged_in():
            yield Backup(storage=storage, prefix=config.vault.certificate_prefix)

    def load(self) -> Loaded:
        """Return the configuration. It blocks. Raises ConfigInvalid if it never could be used."""
        flags = self.flags
        path = Path(flags.config_path)
        load = partial(load_client, environ=self.environ, pull=flags.pull_only, secrets=flags.secret_files)
        return self.last_configuration.or_now(path, load, self.clock.now().timestamp())

    async def _server(self, manager: Manager, ours: Collection[str] | None) -> Mapping[str, Certificate] | Unknown:
        """Return the server's list by identity. From now on, the agent hears of changes of `ours`; None: of all."""
        try:
            listed = await manager.certificates()
        except (ManagerUnavailable, ManagerRefused) as error:
            self.metrics.server_unknown.set(1)
            return Unknown(str(error))
        self.metrics.server_unknown.set(0)
        found: dict[str, Certificate] = {}
        for one in listed:
            if any(map(_OUTSIDE.search, (one.name or "-", one.issuer, one.domain))):
                _log.warning(
                    "certificate from the server ignored, because its name would create files outside certificate_dir. "
                    "To install it, recreate it on the server with a name that is a plain file name",
                    name=one.id.key,
                )
            else:
                found[identity_of(one)] = one
        places = (one.key.partition("/")[2] for identity, one in found.items() if ours is not None and identity in ours)
        self.last_list.note(listed, None if ours is None else {*ours, *places})
        self.metrics.listed.certificates = found
        return found

    async def carry_out(self, view: RunView) -> RunResult:
        """Carry out the view's steps, and all that follows from them."""
        self.metrics.role.set(PULL if self.flags.pull_only else FULL)
        if view.tools.config == ClientConfig():
            return RunResult(problems=[EMPTY_CONFIGURATION], code=INCOMPLETE)
        invalid = view.loaded.invalid
        problems = (
            [f"the configuration file is invalid, so the last valid configuration stays in use: {invalid}"]
            if invalid
            else []
        )
        with reported(problems):
            await self._take_notes(view)
        await self.renewed_token.renew(view.tools.manager)
        if why := await trio.to_thread.run_sync(self.renewed_token.save, view.tools.config.common.certificate_dir):
            problems.append(why)
        await trio.to_thread.run_sync(note_nodes, view.tools.config.common.certificate_dir, view.tools.manager)
        for step in view.steps:
            log = _log.debug if step.action is StepKind.KEEP else _log.info
            log("step planned", step=str(step.action), certificate=step.identity, reason=step.reason)
        step_runner = StepRunner(
            tools=view.tools,
            backup=view.backup,
            pull=self.flags.pull_only,
            refused=view.loaded.without_password,
            failed=self.failed,
        )
        hooks, steps = CommandHooks(tools=view.tools, environ=self.environ), filterfalse(step_runner.rests, view.steps)
        refused = [] if self.flags.pull_only else await hooks.before(steps)
        if refused:  # what the server has renewed is installed all the same
            why = refused[0].partition(": ")[0]  # its output may have secrets
            problems.append(f"nothing was changed on the server, because pre_cmd_run failed: {why}")
            view = replace(view, steps=[step for step in view.steps if step.action in _ONLY_HERE])
        done, troubles = await self._do(view, step_runner)
        problems += troubles
        if not isinstance(view.situation.server, Unknown):
            self.metrics.listed.certificates = now = {**view.situation.server, **step_runner.arrived}
            view = replace(view, situation=replace(view.situation, server=now))
        problems += await self.trust_files.update(view.tools)
        delivered = hooks.due.keys()
        failed = [*refused, *await hooks.after()]
        verification, not_served = await self._verify(view, hooks, delivered)
        if not isinstance(view.situation.server, Unknown):
            messages = await self._record_result(view, verification, problems, command_failed=bool(failed))
            with isolated(OptionalTask.REPORTING, self.metrics, REPORT_TIMEOUT_SECONDS):
                await self._report(view, verification, messages, delivered)
        problems += not_served
        problems += hooks.troubles
        distributes = view.tools.config.destinations or self.metrics.destinations.told
        round_ = await self.rounds.make(partial(self._distribute, view)) if distributes else Round()
        problems += round_.problems
        unknown = view.situation.server
        if isinstance(unknown, Unknown):
            return RunResult(done=done, problems=[*problems, *failed, unknown.why], code=UNREACHABLE)
        with reported(problems):
            problems += [] if refused else await revoke_replaced(view.tools, verification.not_revocable)
        code = COMMAND_FAILED if failed else INCOMPLETE if problems else OK
        if code == OK:
            self.metrics.last_run.set(self.clock.now().timestamp())
        return RunResult(done=done, problems=[*problems, *failed], unseen=round_.unseen, code=code)

    async def note_end(self) -> None:
        """Note that no run is due until the service is started again. Raises ConfigInvalid and OSError."""
        state_file = await open_state_file((await trio.to_thread.run_sync(self.load)).config.common)
        await state_file.change(lambda notes: attrs.evolve(notes, next_by=0.0))

    async def report_failure(self, why: str) -> None:
        """Repeat the last report with why a run has failed: for a week, the server would not miss a new one.

        Where all runs have failed since the start, the record says what is installed.
        """
        config, now = (await trio.to_thread.run_sync(self.load)).config, self.clock.now().timestamp()
        if (last := self.reporter.last) is None:
            record = (await open_state_file(config.common)).record
            disk = {identity: OnDisk(fingerprint=one.fingerprint) for identity, one in record.items()}
            known = Situation(config=config, server={}, disk=disk, record=record, now=now)
            last = report_of(this_host(), known, {}, now, pull=self.flags.pull_only)
        last = attrs.evolve(last, crls=await self.trust_files.for_report(config.common.certificate_dir))
        if self.reporter.last or last.certificates or last.crls:
            async with self.manager(config.common) as manager:
                report = attrs.evolve(last, undone=(printable(f"run failed: {why}"),))
                await self.reporter.offer(manager, report, now)

    async def _distribute(self, view: RunView) -> Round:
        """Hand certificates to their destinations, and report these to the server. This may outlive the run."""
        server = view.situation.server
        with suppress(OSError, ValueError):
            await view.tools.state_file.reread()  # the round before this one may have ended after this run began
        async with self.manager(view.tools.config.common) as manager:
            distribution = self.distribution(replace(view.tools, manager=manager))
            found = await distribution.make_round()
            if not distribution.troubles:
                self.metrics.destinations.forget_others()
            if not isinstance(server, Unknown):
                with isolated(OptionalTask.REPORTING, self.metrics, REPORT_TIMEOUT_SECONDS):
                    for report in reports_of(found, server, redelivers=not self.flags.once):
                        await self.reporter.offer(manager, report, view.tools.now)
        return result_of(found, distribution.troubles)

    def distribution(self, tools: Tools, only: Collection[str] = ()) -> Distribution:
        """Return what hands certificates to their destinations; `only` to some of them, if there are any."""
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
        """Verify that services serve what is installed now. Return the results, and the problems among them."""
        tools = view.tools
        verification = await self.verifier.verify(
            tools.config, view.situation.disk, tools.server_time, changed=delivered, may_reload=True
        )
        checked = dict(verification.checked)
        faults = {
            identity: "" if result.ok else result.why for identity, result in checked.items() if not result.unseen
        }
        failed_checks = [identity for identity, result in checked.items() if result.wrong]
        retries = await hooks.settle(faults, [identity for identity in failed_checks if checked[identity].serial])
        problems = []
        for identity, why in retries.items():
            if identity in failed_checks:
                checked[identity] = replace(checked[identity], why=why)
            else:
                problems.append(f"{identity} is installed, but not deployed: {why}")
        verification = replace(verification, checked=checked)
        for identity, why in verification.problems.items():
            problems.append(f"{identity} is not served: {why}" if identity in failed_checks else f"{identity}: {why}")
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

        def without_repetitions(messages: Sequence[str]) -> tuple[str, ...]:
            return tuple(message for message in messages if not any(why in message for why in view.undone.values()))

        problems = without_repetitions(problems)
        last_run = partial(
            attrs.evolve, problems=problems, warnings=without_repetitions(warnings), command_failed=command_failed
        )
        with suppress(OSError):  # a full disk is among the problems already
            await view.tools.state_file.change(last_run)
        return *problems, *without_repetitions(warnings)

    async def _report(
        self, view: RunView, verification: Verification, messages: Sequence[str], delivered: Collection[str]
    ) -> None:
        """Send the server what is installed and served, the `messages` of this run, and discovered certificates."""
        tools = view.tools
        situation = replace(view.situation, record=tools.state_file.record)
        if delivered or any(step.action is not StepKind.KEEP for step in view.steps):
            situation = replace(situation, disk=await in_folder(Reporter, on_disk, situation, patience=math.inf))
        undone = [*(f"{identity}: {why}" for identity, why in view.undone.items()), *messages]
        report = attrs.evolve(
            report_of(this_host(), situation, verification.results, tools.now, pull=self.flags.pull_only),
            foreign=tuple(self.verifier.sights.foreign) if tools.config.common.discover else (),
            undone=tuple(map(printable, undone[:MOST_UNDONE])),
            crls=await self.trust_files.for_report(tools.config.common.certificate_dir),
        )
        self.reporter.last = report
        await self.reporter.offer(tools.manager, report, tools.now)
        if verification.discovery_complete:  # otherwise the server would forget what is missing
            await self.reporter.offer_found(tools.manager, self.verifier.sights.found, tools.now)

    async def _do(self, view: RunView, step_runner: StepRunner) -> tuple[list[StepResult], list[str]]:
        """Carry out all steps: those that can't be undone after the others, deletions last."""
        path = Path(self.flags.config_path)
        deletions = [step for step in view.steps if step.action in _DELETIONS]
        replacements = [step for step in view.steps if step.final and step.action not in _DELETIONS]
        done = await together(step_runner.carry_out, [step for step in view.steps if not step.final], at_once=_AT_ONCE)
        left: list[str] = []
        for steps in filter(None, (replacements, deletions)):
            # The old certificate may be in use until its replacement is installed.
            if steps is deletions and any(one.problem or one.under_way for one in done if not one.step.held):
                left.append(
                    f"{len(steps)} deletion(s) postponed until the steps for all other certificates have succeeded"
                )
            elif not await has_settled(path, view.loaded.digest, self.clock):
                left.append(
                    f"{len(steps)} step(s) postponed to the next run, because the configuration file is being changed"
                )
            else:
                done += await together(step_runner.carry_out, steps, at_once=_AT_ONCE)
        kept = len(deletions) - sum(one.step.action in _DELETIONS for one in done)
        self.metrics.held_back.set(kept + sum(step.held for step in view.steps))
        return done, [*(one.problem for one in done if one.problem), *left, *step_runner.troubles]

    async def _take_notes(self, view: RunView) -> None:
        """Record what has changed in the configuration.

        Certificates requested on this host before become ours. Planned deletions of those that are configured again are
        cancelled. Without a backup, all are to be backed up once there is one.
        """
        situation = view.situation
        for step in view.steps if not self.flags.pull_only else ():
            entry, disk = situation.record.get(step.identity), situation.disk.get(step.identity)
            if disk and step.wanted and step.present and disk.unrecorded and (entry is None or entry.imported):
                await view.tools.state_file.claim(step.identity, step.present)
            elif entry is not None and step.wanted:
                unsaved = not step.wanted.device_key and (entry.unsaved or view.backup is None)
                await view.tools.state_file.amend(step.identity, delete_from=0.0, replaced_by="", unsaved=unsaved)
            elif entry is not None and step.replaced_by:
                await view.tools.state_file.amend(step.identity, replaced_by=step.replaced_by)
        # Last, and only with a plan: what is listed already does not count as having replaced anything.
        if not isinstance(situation.server, Unknown):
            listed = frozenset(situation.server if self.flags.pull_only else view.tools.config.wanted)
            listing = ListedCertificates(host=this_host(), certificates=listed, ended=view.loaded.ended)
            gone = [one.path for one in situation.neighbours if one.state is NeighbourState.GONE]
            own = own_path(self.flags)
            await view.tools.state_file.change(lambda notes: notes.with_listing(own, listing, gone))


def identity_of(certificate: Certificate | KnownCertificate) -> str:
    """Return `WantedCertificate.identity` for a certificate, with the domain in our server's spelling."""
    return certificate.name or f"{certificate.issuer}/{as_stored(certificate.domain)}"
