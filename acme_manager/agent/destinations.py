"""Certificates on things without an agent: programs bring them there, and the agent looks whether they are served.

They get them one after the other, until each of them serves its own. docs/deployment/destinations.md has the programs'
protocol.
"""

from __future__ import annotations

import hashlib
import json
import stat
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry

from acme_manager import __version__
from acme_manager.agent.config.devices import device_of, lacks, unfit
from acme_manager.agent.config.model import REFERENCE, Destination, WantedCertificate, names_of
from acme_manager.agent.context import Tools
from acme_manager.agent.diff import has_gone_back
from acme_manager.agent.optional_work import OptionalTask, isolated
from acme_manager.agent.server.client import as_requested
from acme_manager.agent.server.report import printable, served_as, this_host
from acme_manager.agent.state.model import PAUSES, UNSEEN, FailureCause, Handover, Stage, key_of
from acme_manager.agent.verification.probe import RELOAD, ProbeResult, parse_check, probe
from acme_manager.agent.verification.verifier import CHECK_TIMEOUT_SECONDS, not_verified
from acme_manager.config.model import Plugin
from acme_manager.domain import host_report as told
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.chain import Parts
from acme_manager.domain.keys import describe, fingerprint, key_type_for, parse_csr
from acme_manager.domain.request import listed
from acme_manager.domain.sanitize import csr_as_sent
from acme_manager.errors import AGENTS_LOG, AcmeManagerError, Complaint, InvalidRequest, OrderUnderWay
from acme_manager.plugin_runner import INTERPRETER, PluginFailed, PluginMetrics, PluginRunner, plugin_file, texts
from acme_manager.sandbox.program import ProgramRefused
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import KeyedLocks, together
from acme_manager.util.files import read_value

_VERSION = 1
_AT_ONCE = 4  # programs, or certificates
_WITH_LIBRARIES = ("aws-acm", "redfish")  # which people install for the system's Python, or for another one in PATH


class ProgramFailed(AcmeManagerError):
    """A program did not do what it was asked for."""

    def __init__(self, message: str, cause: FailureCause = FailureCause.UNKNOWN) -> None:
        super().__init__(message)
        self.cause = cause


@attrs.frozen(eq=False)
class DestinationProgram:
    """Runs one program, confined like a plugin of the server."""

    destination: Destination
    runner: PluginRunner

    async def actions(self) -> Collection[str]:
        """Return what the program can do; nothing for a script that can't describe itself. Raises ProgramFailed."""
        with _failures():
            return texts((await self.runner.describe(await self._plugin(), self._interpreter)).get("actions"))

    async def can(self, action: str) -> bool:
        """Return whether the program has an optional action."""
        with suppress(ProgramFailed):
            return action in await self.actions()
        return False

    async def trouble(self) -> str:
        """Start the program, and return what keeps it from working; empty if nothing does."""
        try:
            return await self.runner.trouble(await self._plugin(), self._interpreter) or lacks(self.destination)
        except (OSError, ValueError) as error:
            return str(error)

    async def deliver(self, facts: Mapping[str, object]) -> None:
        """Have the program bring a certificate there. Raises ProgramFailed."""
        device = device_of(self.destination)
        try:
            await self.run("deploy", **facts)
        except ProgramFailed as error:
            if device is None or not (device.hook and device.limits):
                raise
            raise ProgramFailed(
                f"{error} (check that the certificate's settings respect this limitation of {device.name}: "
                f"{device.limits})",
                error.cause,
            ) from None

    async def run(self, action: str, **facts: object) -> Mapping[str, Any]:
        """Have the program do something, and return its answer. Raises ProgramFailed."""
        document = json.dumps({"version": _VERSION, "action": action, **facts}).encode()
        with _failures():
            plugin = await self._plugin()
            answer = await self.runner.run(plugin, action, [action], document, interpreter=self._interpreter)
        if answer.returncode:
            why = answer.said.get("error") or (
                f"the destination's program exited with code {answer.returncode}; {AGENTS_LOG}"
            )
            cause = str(answer.said.get("cause"))
            raise ProgramFailed(str(why), FailureCause(cause) if cause in set(FailureCause) else FailureCause.UNKNOWN)
        return answer.said

    def changed_at(self, configured: float) -> float:
        """Return when what decides about success was last changed, in Unix seconds. It blocks.

        That is the configuration, `configured` at a time, and the files that it names for this destination.
        """
        return max([configured, *map(file_changed_at, (Path(self.destination.program), *self.destination.files))])

    async def _plugin(self) -> Plugin:
        return await trio.to_thread.run_sync(partial(_plugin, self.destination))

    @property
    def _interpreter(self) -> tuple[str, ...]:
        program = self.destination.program
        return () if "/" in program or program in _WITH_LIBRARIES else INTERPRETER


def file_changed_at(path: Path) -> float:
    """Return when a file was last written or replaced, in Unix seconds; 0 if there is none."""
    with suppress(OSError):
        found = path.stat()
        return max(found.st_mtime, found.st_ctime) if stat.S_ISREG(found.st_mode) else 0.0
    return 0.0


@contextmanager
def _failures() -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise ProgramFailed(str(error), FailureCause.CREDENTIALS) from None
    except PluginFailed as error:
        not_run = isinstance(error.__cause__, ProgramRefused)
        raise ProgramFailed(str(error), FailureCause.CREDENTIALS if not_run else FailureCause.UNKNOWN) from None


async def unseen(destinations: Mapping[str, Destination]) -> tuple[Complaint, ...]:
    """For `-config-check`: return the destinations of which nobody could see whether they have got a certificate."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    blind = [not one.check and not await DestinationProgram(one, runner).can("verify") for one in destinations.values()]
    why = "has no 'check', so deliveries to this destination can't be verified: add 'check: host:port'"
    return tuple(Complaint(f"destinations[{index}]", why) for index, one in enumerate(blind) if one)


async def broken(destinations: Mapping[str, Destination]) -> tuple[Complaint, ...]:
    """For `-config-check`: start the program of each destination, and return why some would not work."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    programs = [DestinationProgram(one, runner) for one in destinations.values()]
    found = await together(DestinationProgram.trouble, programs, at_once=_AT_ONCE)
    return tuple(Complaint(f"destinations[{index}]", why) for index, why in enumerate(found) if why)


async def request_of(program: DestinationProgram, wanted: WantedCertificate) -> str:
    """Have a device make a key, and return its request as the API has it. Raises ProgramFailed."""
    names = sorted(names_of(wanted))
    said = await program.run("request", domain=wanted.domain, names=names, key_type=wanted.key_type)
    csr = csr_as_sent(str(said.get("csr")))
    try:
        parse_csr(csr)
    except InvalidRequest as error:
        raise ProgramFailed(
            f"{program.destination.name} did not return a valid certificate signing request (CSR): {error}. Fix the "
            "'csr' field in the JSON output of the program that is configured for this entry of 'destinations'"
        ) from None
    return csr


def _plugin(destination: Destination) -> Plugin:
    """Return what to run. Raises OSError, and ValueError for a reference that leads nowhere."""
    path, checksum = Path(destination.program), destination.checksum
    if "/" not in destination.program:
        path = plugin_file(f"destinations/{destination.program}")
        checksum = hashlib.sha256(path.read_bytes()).hexdigest()
    env = dict[str, str]()
    for name, value in destination.env.items():
        env[name] = value
        if value.startswith(REFERENCE):
            file = value.removeprefix(REFERENCE)
            try:
                env |= {name: read_value(file), f"{name}_FILE": file}  # the latter says that it is a secret
            except ValueError as error:
                raise ValueError(f"{name}: {file} can't be read: {error}") from None
    name, timeout, user = destination.name, destination.timeout, destination.user
    return Plugin(name=name, path=path, checksum=checksum, timeout=timeout, env=env, user=user)


_log = structlog.get_logger(__name__)
_FAIR = 2  # deliveries of each version, where it has been replaced by another certificate
_ASKED_AGAIN = 3600.0  # seconds after which a program is asked whether the certificate is still there
_SETTLED = timedelta(days=3)  # then, a device that refuses its certificate gets one for another key: it was replaced
_LONGEST = 600.0  # seconds in which programs are started: a run also has to renew other certificates


class Seen(msgspec.Struct, frozen=True, kw_only=True):
    """How far a certificate is at a destination, and what was seen there, if anything can look."""

    wanted: WantedCertificate
    destination: Destination
    handover: Handover
    shown: ProbeResult | None
    at: float  # Unix seconds
    plan: str = ""  # what a delivery would change; empty unless that was asked for
    rival: str = ""  # another certificate that it has instead

    @property
    def in_words(self) -> str:
        """The result for people."""
        return self.wrong or self.plan or self.unseen or self.handover.stage

    @property
    def wrong(self) -> str:
        """What is wrong there; empty if nothing is, if it waits for another destination, or if nobody has looked."""
        if self.shown is None or self.shown.unseen:
            return self.handover.why
        return "" if self.shown.ok else self.handover.why or (self.shown.why if self.handover.done else "")

    @property
    def unseen(self) -> str:
        """Why nobody knows whether it has what its program says; empty if somebody does."""
        if not self.handover.done or self.handover.verified or self.wrong:
            return ""
        return self.handover.in_words if self.handover.unverified else UNSEEN


@attrs.frozen(kw_only=True, eq=False)
class Distribution:
    """Makes one round. With `only`, only these destinations count.

    Those that are `wished` wait for nothing, not even for others that have failed.
    """

    tools: Tools
    runner: PluginRunner
    only: frozenset[str] = frozenset()
    wished: Collection[str] = frozenset()
    changed: Collection[str] = frozenset()  # their settings, which may lead to another device
    configured_at: float = 0.0  # when the configuration was last changed, in Unix seconds
    troubles: list[str] = attrs.field(factory=list)
    _locks: KeyedLocks = attrs.field(factory=KeyedLocks)
    _until: float = attrs.field(factory=lambda: trio.current_time() + _LONGEST)

    async def make_round(self) -> Sequence[Seen]:
        """Deliver what is due, and look at all destinations."""
        given = [one for one in self.tools.config.certificates if self._chosen(one)]
        return [seen for several in await together(self._spread, given, at_once=_AT_ONCE) for seen in several]

    async def rehearse(self) -> Sequence[Seen]:
        """Change nothing: say what each destination shows, and what its program would do after a successful log-in."""
        return [
            await self._preview(wanted, parts, self.tools.config.destinations[name])
            for wanted in self.tools.config.certificates
            for name in self._chosen(wanted)
            if (parts := await self._installed(wanted)) is not None
        ]

    async def _preview(self, wanted: WantedCertificate, parts: Parts, destination: Destination) -> Seen:
        program, known = DestinationProgram(destination, self.runner), Handover()
        shown = await _look(self.tools, program, wanted, parts)
        plan = "the destination's program doesn't support dry runs, so the login was not tested"
        try:
            self._require_fit(wanted, parts, program)
            if "preview" in await program.actions():
                said = await program.run("preview", **facts(wanted, parts))
                plan = f"the login works; a delivery {said.get('would', 'would replace the certificate')}"
        except ProgramFailed as error:
            known, shown = known.failed(str(error), error.cause, self.tools.now), None
        if shown is not None:
            plan += "; the destination already has this certificate" if shown.ok else f"; {shown.why}"
        return Seen(wanted=wanted, destination=destination, handover=known, shown=None, at=self.tools.now, plan=plan)

    async def _spread(self, wanted: WantedCertificate) -> Sequence[Seen]:
        """Hand a certificate to its destinations. The first that it may have harmed holds back the rest."""
        found, held, parts = list[Seen](), False, await self._installed(wanted)
        for name in self._chosen(wanted) if parts is not None else ():
            assert parts is not None
            async with self._locks.hold(name):
                seen = await self._deliver(
                    wanted, parts, self.tools.config.destinations[name], held=held and name not in self.wished
                )
            held = held or seen.handover.holds_back(self.tools.now)
            labels, arrived = (name, wanted.issuer, wanted.name, wanted.domain), seen.handover.done and not seen.wrong
            self.tools.metrics.destinations.tell(*labels, unseen=bool(seen.unseen), ok=arrived)
            found.append(seen)
        return found

    async def _deliver(self, wanted: WantedCertificate, parts: Parts, destination: Destination, *, held: bool) -> Seen:
        key, program = key_of(destination.name, wanted.identity), DestinationProgram(destination, self.runner)
        notes, version = self.tools.state_file.notes, fingerprint(parts.certificate)
        known = notes.handover(destination.name, wanted.identity).of(version)
        rests, half = await self._rests(known, program), known.stage is Stage.FAILED and known.halfway
        shown = await _look(self.tools, program, wanted, parts, rests=rests or held or half)
        now, answers = self.tools.now, shown is not None and bool(shown.serial)
        known = _after_look(known, shown, now, other=answers or not destination.check)
        if known.done and not (rests or destination.check):
            known = attrs.evolve(known, next_try=now + _ASKED_AGAIN)
        late, asked = trio.current_time() > self._until, destination.name in {*self.only, *self.wished, *self.changed}
        confirmed = known.stage is Stage.SERVED and not (shown is not None and shown.unseen)
        done = confirmed if asked else known.done  # it may have been reset
        rival = (
            ""
            if done or asked or self.tools.forced or known.tries < _FAIR
            else self._rival(wanted, known, destination.name, shown)
        )
        if rival:
            known = attrs.evolve(
                known,
                why=f"the destination serves {rival} instead, which is also delivered there: list the "
                "destination on only one of the two certificates",
            )
        if not (done or held or late or rival or (rests and known.waits(now, answers=answers))):
            known = known.begun(now)
            await self._note(key, known)
            try:
                self._require_fit(wanted, parts, program)
                await program.deliver(facts(wanted, parts))
                known = known.delivered(self.tools.now)
                shown = await _look(self.tools, program, wanted, parts, delivered=True)
            except ProgramFailed as error:
                shown = await _look(
                    self.tools, program, wanted, parts, rests=error.cause is not FailureCause.UNAVAILABLE
                )
                off = bool(destination.check) and shown is not None and not (shown.serial or shown.unseen)
                cause = FailureCause.UNAVAILABLE if off else error.cause
                known = known.failed(str(error), cause, self.tools.now, off=off)
                refused = wanted.device_key and not cause and (shown is None or shown.wrong)
                due = describe(parts.certificate).not_before + _SETTLED
                if refused and (asked or due < (self.tools.manager.date or self.tools.clock.now())):
                    known = await self._begin_anew(wanted, program, known)
            known = _after_look(known, shown, self.tools.now, other=shown is not None and bool(shown.serial))
            log = _log.info if known.stage is Stage.SERVED else _log.warning
            log(
                "delivery to a destination finished",
                destination=destination.name,
                certificate=wanted.identity,
                result=known.in_words,
            )
        await self._note(key, known)
        return Seen(wanted=wanted, destination=destination, handover=known, shown=shown, at=self.tools.now, rival=rival)

    def _rival(self, wanted: WantedCertificate, known: Handover, name: str, shown: ProbeResult | None) -> str:
        """Return another certificate that takes the place of one at a destination again and again, if any."""
        seen = shown.fingerprint if shown else ""  # a program can't tell
        for one in self.tools.config.certificates:
            its = self.tools.state_file.notes.handover(name, one.identity)
            instead = its.has == seen if seen else its.has and its.tried > known.tried
            if instead and one != wanted and name in one.destinations:
                return one.identity
        return ""

    async def _begin_anew(self, wanted: WantedCertificate, program: DestinationProgram, known: Handover) -> Handover:
        """Order a certificate for another key of a device that has lost its own, and wait for that for a day."""
        try:
            csr = await request_of(program, wanted)
            with suppress(OrderUnderWay):
                await self.tools.manager.update(as_requested(wanted, self.tools.config.common, csr))
        except AcmeManagerError as error:
            self.troubles.append(
                f"{wanted.identity}: {program.destination.name} rejected the certificate, and ordering a certificate "
                f"for a new device key failed: {error}"
            )
            return known
        return attrs.evolve(known, next_try=self.tools.now + PAUSES.most)

    def _require_fit(self, wanted: WantedCertificate, parts: Parts, program: DestinationProgram) -> None:
        """Raise ProgramFailed if a device is known not to take this, unless it has taken one before."""
        known = self.tools.state_file.notes.handover(program.destination.name, wanted.identity)
        device = program.destination
        if not known.has and (why := lacks(device) or unfit(device, key_type_of(parts.certificate))):
            raise ProgramFailed(why, FailureCause.CREDENTIALS)

    async def _rests(self, known: Handover, program: DestinationProgram) -> bool:
        """Return whether a destination is left alone for now. What was corrected is tried at once."""
        now, asked = self.tools.now, program.destination.name in {*self.wished, *self.changed}
        if self.tools.forced or asked or not known.waits(now, answers=False):
            return False
        return not known.tried < await trio.to_thread.run_sync(program.changed_at, self.configured_at) <= now

    def _chosen(self, wanted: WantedCertificate) -> Sequence[str]:
        return [name for name in wanted.destinations if not self.only or name in self.only]

    async def _installed(self, wanted: WantedCertificate) -> Parts | None:
        """Return the leaf, its chain and the key; None if they can't be delivered.

        They are installed here, except for a device that has made the key.
        """
        try:
            if wanted.device_key:
                known = self.tools.state_file.record.get(wanted.identity)
                stored = None if known is None else await self.tools.manager.fetch(known)
                if stored is None or has_gone_back(stored.certificate, known, self.tools.now):
                    return None
                parts = Parts.of(stored)
            else:
                parts = await trio.to_thread.run_sync(self.tools.files(wanted.identity).installed)
            if not parts.certificate:
                return None
            leaf, end, chain = parts.fullchain.partition("-----END CERTIFICATE-----\n")
        except (AcmeManagerError, ValueError) as error:
            self.troubles.append(f"{wanted.identity} can't be delivered: {error}")
            return None
        return attrs.evolve(parts, certificate=leaf + end, chain=chain)

    async def _note(self, key: str, handover: Handover) -> None:
        await self.tools.state_file.change(lambda notes: notes.with_handover(key, handover), self.troubles)


def facts(wanted: WantedCertificate, parts: Parts) -> Mapping[str, object]:
    """Return what a program is told about a certificate."""
    return {
        "name": wanted.identity,
        "domain": wanted.domain,
        "names": sorted(names_of(wanted)),
        "certificate": parts.certificate,
        "chain": parts.chain,
        "fullchain": parts.certificate + parts.chain,
        "key": parts.key,
        "key_type": key_type_of(parts.certificate),
    }


def key_type_of(certificate: str) -> str:
    """Return the type of a certificate's key, as in the configuration: `rsa2048`, `ec256`."""
    return key_type_for(describe(certificate).encryption)


async def _look(
    tools: Tools,
    program: DestinationProgram,
    wanted: WantedCertificate,
    parts: Parts,
    *,
    delivered: bool = False,
    rests: bool = False,
) -> ProbeResult | None:
    """Return what the destination shows; None if nobody can look.

    Without a `check`, the program may be able to tell, unless it `rests`, since it has to log in. A certificate that
    was just `delivered` takes a moment to arrive.
    """
    if program.destination.check:
        check = parse_check(program.destination.check)
        patience = RELOAD if delivered else 0.0
        with isolated(OptionalTask.VERIFICATION, tools.metrics, CHECK_TIMEOUT_SECONDS) as outcome:
            return await probe(check, parts.certificate, name=wanted.domain, patience=patience, now=tools.server_time)
        return not_verified(outcome.failure)
    if rests or not await program.can("verify"):
        return None
    try:
        await program.run("verify", **facts(wanted, parts))
    except ProgramFailed as error:  # what has a cause says nothing about the certificate
        return ProbeResult(ok=False, unseen=error.cause is not FailureCause.UNKNOWN, why=str(error))
    return ProbeResult(ok=True)


def _after_look(known: Handover, shown: ProbeResult | None, now: float, *, other: bool) -> Handover:
    if shown is None:
        return known
    if shown.unseen:
        return known.not_verified(shown.why) if known.done else known
    return known.looked(shown.why, now, other=other)


def result_of(round_: Sequence[Seen], troubles: Iterable[str]) -> Round:
    """Return what a round has found, besides `troubles`. Those that wait for another destination are named with it."""
    found = list[str]()
    for one in round_:
        if one.wrong:
            again = f"; next try after {datetime.fromtimestamp(one.handover.next_try, UTC):%H:%M} UTC"
            found.append(
                f"{one.wanted.identity} is not served by {one.destination.name}: {one.wrong}"
                f"{'' if one.handover.done or one.rival else again}"
            )
    waiting = [one.destination.name for one in round_ if not (one.wrong or one.handover.done)]
    if waiting:
        found.append(
            f"delivery to {listed(waiting)} is postponed until the certificate has been delivered to the earlier "
            "entries of its 'destinations'"
        )
    unseen = [f"{one.wanted.identity} at {one.destination.name}: {one.unseen}" for one in round_ if one.unseen]
    return Round((*found, *troubles), tuple(unseen))


def reports_of(round_: Iterable[Seen], server: Mapping[str, Certificate], *, redelivers: bool) -> Sequence[told.Report]:
    """Build a report for each destination. `server` has the server's certificates by identity."""
    found = dict[str, list[told.Installed]]()
    for one in round_:
        wanted, has, shown = one.wanted, one.handover.has, one.shown
        present = server.get(wanted.identity)
        served = None
        if one.wrong or (shown is not None and not shown.unseen):
            shown = shown or ProbeResult(ok=False)
            why = one.wrong or shown.why
            if one.handover.stage is Stage.DUE and not shown.ok:
                why = (
                    "delivery is postponed until the certificate has been delivered to the destinations listed before "
                    "this destination"
                )
            served = served_as(shown, why, one.at)
        found.setdefault(one.destination.name, []).append(
            told.Installed(
                issuer=wanted.issuer,
                domain=wanted.domain,
                name=wanted.name,
                fingerprint=has,
                serial=present.serial if present is not None and present.fingerprint == has else "",
                check=one.destination.check,
                served=served,
                unseen=printable(one.unseen),
            )
        )
    version = f"{__version__} on {this_host()}"
    return [
        told.Report(host=name, version=version, redelivers=redelivers, certificates=tuple(ones))
        for name, ones in found.items()
    ]


# Rounds of deliveries beside a service's runs: the host's own certificates must not wait for a device.

_PATIENCE = 20.0  # seconds that a run waits for its deliveries


class Round(msgspec.Struct, frozen=True):
    """What a round has found: what is wrong, and what only programs say."""

    problems: tuple[str, ...] = ()
    unseen: tuple[str, ...] = ()


class Rounds:
    """Makes one round at a time, in `nursery`. Without one, somebody waits for the end of each."""

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None
        self._turn = trio.Lock()

    async def make(self, round_: Callable[[], Awaitable[Round]]) -> Round:
        """Return what a round finds. If that takes longer, it goes on, and its result is in the log."""
        if self.nursery is None:
            return await round_()
        if not self._turn.statistics().tasks_waiting:  # otherwise another will begin as soon as this one could
            tell, heard = trio.open_memory_channel[Round](1)
            self.nursery.start_soon(self._make, round_, tell)
            with heard, trio.move_on_after(_PATIENCE):
                return await heard.receive()
        return Round(
            (
                "deliveries continue in the background because a destination is slow; the result will be in the "
                "agent's log",
            )
        )

    async def _make(self, round_: Callable[[], Awaitable[Round]], tell: trio.MemorySendChannel[Round]) -> None:
        async with self._turn:
            try:
                found = await round_()
            except Exception as error:  # noqa: BLE001 the next round may succeed
                _log.error(
                    "certificate deliveries to destinations failed with an unexpected error; the next run retries. If "
                    "this repeats, please report it as a bug",
                    err=f"{type(error).__name__}: {error}",
                    exc_info=error,
                )
                found = Round((f"deliveries failed: {error}",))
        try:
            tell.send_nowait(found)
        except trio.BrokenResourceError:  # the run has ended before
            for problem in found.problems:
                _log.error("agent run incomplete; fix the problem in the err field", err=problem, told="refused")


class Wishes:
    """The server repeats each wish for a while; here it counts once."""

    def __init__(self) -> None:
        self._heard = dict[str, int]()  # by destination, with the server's time of the last wish
        self._open = set[str]()
        self._last: Mapping[str, Destination] = {}

    def hear(self, wished: Mapping[str, int], ours: Collection[str]) -> bool:
        """Take the server's list, and return whether there is anything new about our destinations."""
        new = {name: at for name, at in wished.items() if name in ours and at > self._heard.get(name, 0)}
        self._heard |= new
        self._open |= new.keys()
        return bool(new)

    def take(self) -> Collection[str]:
        """Return the destinations whose turn it is. From then on, their wishes are fulfilled."""
        taken, self._open = self._open, set()
        return taken

    def changed(self, destinations: Mapping[str, Destination], earlier: Mapping[str, Destination]) -> Collection[str]:
        """Return those with other settings than in the last round, or `earlier`: they may lead to another device."""
        last, self._last = self._last or earlier, destinations
        return {name for name, one in destinations.items() if last.get(name, one) != one}
