"""Delivers certificates to destinations, which are devices and services without an agent, and verifies the result.

A program performs each delivery. A certificate's destinations are served one after the other, and retried until each
presents the certificate. docs/deployment/destinations.md describes the programs' protocol.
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
from acme_manager.domain import host_report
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
_WITH_LIBRARIES = ("aws-acm", "redfish")  # users install these libraries for a Python in PATH


class ProgramFailed(AcmeManagerError):
    """A destination's program could not perform the requested action."""

    def __init__(self, message: str, cause: FailureCause = FailureCause.UNKNOWN) -> None:
        super().__init__(message)
        self.cause = cause


@attrs.frozen(eq=False)
class DestinationProgram:
    """Runs the program of one destination, sandboxed like a plugin of the server."""

    destination: Destination
    runner: PluginRunner

    async def actions(self) -> Collection[str]:
        """Return the program's actions; none for a script that can't describe itself.

        Raises DestinationProgramFailed.
        """
        with _failures():
            return texts((await self.runner.describe(await self._plugin(), self._interpreter)).get("actions"))

    async def can(self, action: str) -> bool:
        """Return whether the program supports an optional action."""
        with suppress(ProgramFailed):
            return action in await self.actions()
        return False

    async def trouble(self) -> str:
        """Start the program, and return the error that keeps it from working; empty if there is none."""
        try:
            return await self.runner.trouble(await self._plugin(), self._interpreter) or lacks(self.destination)
        except (OSError, ValueError) as error:
            return str(error)

    async def deliver(self, facts: Mapping[str, object]) -> None:
        """Run the program's `deploy` action. Raises DestinationProgramFailed."""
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
        """Run one action of the program, and return its JSON output. Raises DestinationProgramFailed."""
        document = json.dumps({"version": _VERSION, "action": action, **facts}).encode()
        with _failures():
            plugin = await self._plugin()
            result = await self.runner.run(plugin, action, [action], document, interpreter=self._interpreter)
        if result.returncode:
            message = result.said.get("error") or (
                f"the destination's program exited with code {result.returncode}; {AGENTS_LOG}"
            )
            cause = str(result.said.get("cause"))
            raise ProgramFailed(
                str(message), FailureCause(cause) if cause in set(FailureCause) else FailureCause.UNKNOWN
            )
        return result.said

    def changed_at(self, configured: float) -> float:
        """Return when the configuration, the program or a file that the destination names was last changed.

        Times are Unix seconds. Blocks.
        """
        return max([configured, *map(file_changed_at, (Path(self.destination.program), *self.destination.files))])

    async def _plugin(self) -> Plugin:
        return await trio.to_thread.run_sync(partial(_plugin, self.destination))

    @property
    def _interpreter(self) -> tuple[str, ...]:
        program = self.destination.program
        return () if "/" in program or program in _WITH_LIBRARIES else INTERPRETER


def file_changed_at(path: Path) -> float:
    """Return when a file was last written or replaced, in Unix seconds; 0 if the file does not exist."""
    with suppress(OSError):
        file_stat = path.stat()
        return max(file_stat.st_mtime, file_stat.st_ctime) if stat.S_ISREG(file_stat.st_mode) else 0.0
    return 0.0


@contextmanager
def _failures() -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise ProgramFailed(str(error), FailureCause.CREDENTIALS) from None
    except PluginFailed as error:
        refused_to_start = isinstance(error.__cause__, ProgramRefused)
        raise ProgramFailed(
            str(error), FailureCause.CREDENTIALS if refused_to_start else FailureCause.UNKNOWN
        ) from None


async def unseen(destinations: Mapping[str, Destination]) -> tuple[Complaint, ...]:
    """Return a `-config-check` error for each destination whose deliveries can't be verified."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    message = "has no 'check', so deliveries to this destination can't be verified: add 'check: host:port'"
    errors = []
    for index, destination in enumerate(destinations.values()):
        if not destination.check and not await DestinationProgram(destination, runner).can("verify"):
            errors.append(Complaint(f"destinations[{index}]", message))
    return tuple(errors)


async def broken(destinations: Mapping[str, Destination]) -> tuple[Complaint, ...]:
    """Start the program of each destination, and return a `-config-check` error for each that can't work."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    programs = [DestinationProgram(destination, runner) for destination in destinations.values()]
    errors = await together(DestinationProgram.trouble, programs, at_once=_AT_ONCE)
    return tuple(Complaint(f"destinations[{index}]", error) for index, error in enumerate(errors) if error)


async def request_of(program: DestinationProgram, wanted: WantedCertificate) -> str:
    """Have a device generate a key, and return its CSR in the API's encoding. Raises DestinationProgramFailed."""
    names = sorted(names_of(wanted))
    output = await program.run("request", domain=wanted.domain, names=names, key_type=wanted.key_type)
    csr = csr_as_sent(str(output.get("csr")))
    try:
        parse_csr(csr)
    except InvalidRequest as error:
        raise ProgramFailed(
            f"{program.destination.name} did not return a valid certificate signing request (CSR): {error}. Fix the "
            "'csr' field in the JSON output of the program that is configured for this entry of 'destinations'"
        ) from None
    return csr


def _plugin(destination: Destination) -> Plugin:
    """Return the plugin settings that run a destination's program.

    Raises OSError, and ValueError if an environment variable refers to a file that can't be read.
    """
    path = Path(destination.program)
    checksum = destination.checksum
    if "/" not in destination.program:
        path = plugin_file(f"destinations/{destination.program}")
        checksum = hashlib.sha256(path.read_bytes()).hexdigest()
    env = dict[str, str]()
    for name, value in destination.env.items():
        env[name] = value
        if value.startswith(REFERENCE):
            file = value.removeprefix(REFERENCE)
            try:
                env |= {name: read_value(file), f"{name}_FILE": file}  # the _FILE variable marks a secret
            except ValueError as error:
                raise ValueError(f"{name}: {file} can't be read: {error}") from None
    return Plugin(
        name=destination.name, path=path, checksum=checksum, timeout=destination.timeout, env=env, user=destination.user
    )


_log = structlog.get_logger(__name__)
_FAIR = 2  # per version, at a destination where another certificate keeps replacing it
_ASKED_AGAIN = 3600.0  # how often a program is asked whether the certificate is still there
_SETTLED = timedelta(days=3)  # a device that refuses a certificate of this age was probably replaced
_LONGEST = 600.0  # no delivery starts later: a run also has to renew other certificates


class Seen(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a certificate's delivery to one destination, and the probe result if a probe was possible."""

    wanted: WantedCertificate
    destination: Destination
    handover: Handover
    shown: ProbeResult | None
    at: float  # Unix seconds
    plan: str = ""  # what a delivery would change; only set in a dry run
    rival: str = ""  # another configured certificate that the destination serves instead

    @property
    def in_words(self) -> str:
        """The result, as shown to users."""
        return self.wrong or self.plan or self.unseen or self.handover.stage

    @property
    def wrong(self) -> str:
        """The delivery or probe error; empty if there is none, or the delivery waits for another destination."""
        if self.shown is None or self.shown.unseen:
            return self.handover.why
        if self.shown.ok:
            return ""
        if self.handover.why:
            return self.handover.why
        return self.shown.why if self.handover.done else ""

    @property
    def unseen(self) -> str:
        """Why a delivery that the program reported as successful is not verified; otherwise empty."""
        if not self.handover.done or self.handover.verified or self.wrong:
            return ""
        return self.handover.in_words if self.handover.unverified else UNSEEN


@attrs.frozen(kw_only=True, eq=False)
class Distribution:
    """Performs one pass of deliveries to all destinations, or to those in `selected` if that is not empty.

    Destinations in `redeliver` wait neither for their backoff nor for earlier destinations that have failed.
    """

    tools: Tools
    runner: PluginRunner
    only: frozenset[str] = frozenset()
    wished: Collection[str] = frozenset()
    changed: Collection[str] = frozenset()  # new settings may point to another device
    configured_at: float = 0.0  # Unix seconds
    troubles: list[str] = attrs.field(factory=list)
    _locks: KeyedLocks = attrs.field(factory=KeyedLocks)
    _until: float = attrs.field(factory=lambda: trio.current_time() + _LONGEST)

    async def make_round(self) -> Sequence[Seen]:
        """Perform the deliveries that are due, and verify all destinations."""
        certificates = [configured for configured in self.tools.config.certificates if self._chosen(configured)]
        statuses_per_certificate = await together(self._spread, certificates, at_once=_AT_ONCE)
        return [status for statuses in statuses_per_certificate for status in statuses]

    async def rehearse(self) -> Sequence[Seen]:
        """Perform a dry run: probe each destination, test its login, and report what its program would do."""
        statuses = []
        for configured in self.tools.config.certificates:
            for name in self._chosen(configured):
                parts = await self._installed(configured)
                if parts is not None:
                    statuses.append(await self._preview(configured, parts, self.tools.config.destinations[name]))
        return statuses

    async def _preview(self, wanted: WantedCertificate, parts: Parts, destination: Destination) -> Seen:
        program = DestinationProgram(destination, self.runner)
        delivery = Handover()
        probe_result = await _look(self.tools, program, wanted, parts)
        preview = "the destination's program doesn't support dry runs, so the login was not tested"
        try:
            self._require_fit(wanted, parts, program)
            if "preview" in await program.actions():
                output = await program.run("preview", **facts(wanted, parts))
                preview = f"the login works; a delivery {output.get('would', 'would replace the certificate')}"
        except ProgramFailed as error:
            delivery = delivery.failed(str(error), error.cause, self.tools.now)
            probe_result = None
        if probe_result is not None:
            preview += "; the destination already has this certificate" if probe_result.ok else f"; {probe_result.why}"
        return Seen(
            wanted=wanted, destination=destination, handover=delivery, shown=None, at=self.tools.now, plan=preview
        )

    async def _spread(self, wanted: WantedCertificate) -> Sequence[Seen]:
        """Deliver a certificate to its destinations. The first that it may have harmed holds back the rest."""
        statuses = list[Seen]()
        held = False
        parts = await self._installed(wanted)
        if parts is None:
            return statuses
        for name in self._chosen(wanted):
            async with self._locks.hold(name):
                status = await self._deliver(
                    wanted, parts, self.tools.config.destinations[name], held=held and name not in self.wished
                )
            held = held or status.handover.holds_back(self.tools.now)
            labels = (name, wanted.issuer, wanted.name, wanted.domain)
            served = status.handover.done and not status.wrong
            self.tools.metrics.destinations.tell(*labels, unseen=bool(status.unseen), ok=served)
            statuses.append(status)
        return statuses

    async def _deliver(self, wanted: WantedCertificate, parts: Parts, destination: Destination, *, held: bool) -> Seen:
        """Verify one destination, and deliver the certificate if that is due and not `held` back by another."""
        key = key_of(destination.name, wanted.identity)
        program = DestinationProgram(destination, self.runner)
        state = self.tools.state_file.notes
        version = fingerprint(parts.certificate)
        delivery = state.handover(destination.name, wanted.identity).of(version)
        in_backoff = await self._rests(delivery, program)
        partly_delivered = delivery.stage is Stage.FAILED and delivery.halfway
        probe_result = await _look(self.tools, program, wanted, parts, rests=in_backoff or held or partly_delivered)
        now = self.tools.now
        responds = probe_result is not None and bool(probe_result.serial)
        delivery = _after_look(delivery, probe_result, now, other=responds or not destination.check)
        if delivery.done and not (in_backoff or destination.check):
            delivery = attrs.evolve(delivery, next_try=now + _ASKED_AGAIN)
        past_deadline = trio.current_time() > self._until
        requested = destination.name in {*self.only, *self.wished, *self.changed}
        confirmed = delivery.stage is Stage.SERVED and not (probe_result is not None and probe_result.unseen)
        done = confirmed if requested else delivery.done  # a requested destination may have been reset
        conflicting_identity = ""
        if not (done or requested or self.tools.forced or delivery.tries < _FAIR):
            conflicting_identity = self._rival(wanted, delivery, destination.name, probe_result)
        if conflicting_identity:
            delivery = attrs.evolve(
                delivery,
                why=f"the destination serves {conflicting_identity} instead, which is also delivered there: list the "
                "destination on only one of the two certificates",
            )
        if not (
            done
            or held
            or past_deadline
            or conflicting_identity
            or (in_backoff and delivery.waits(now, answers=responds))
        ):
            delivery = delivery.begun(now)
            await self._note(key, delivery)
            try:
                self._require_fit(wanted, parts, program)
                await program.deliver(facts(wanted, parts))
                delivery = delivery.delivered(self.tools.now)
                probe_result = await _look(self.tools, program, wanted, parts, delivered=True)
            except ProgramFailed as error:
                probe_result = await _look(
                    self.tools, program, wanted, parts, rests=error.cause is not FailureCause.UNAVAILABLE
                )
                is_down = (
                    bool(destination.check)
                    and probe_result is not None
                    and not (probe_result.serial or probe_result.unseen)
                )
                cause = FailureCause.UNAVAILABLE if is_down else error.cause
                delivery = delivery.failed(str(error), cause, self.tools.now, off=is_down)
                device_refused = wanted.device_key and not cause and (probe_result is None or probe_result.wrong)
                rekey_from = describe(parts.certificate).not_before + _SETTLED
                if device_refused and (requested or rekey_from < (self.tools.manager.date or self.tools.clock.now())):
                    delivery = await self._begin_anew(wanted, program, delivery)
            delivery = _after_look(
                delivery, probe_result, self.tools.now, other=probe_result is not None and bool(probe_result.serial)
            )
            log = _log.info if delivery.stage is Stage.SERVED else _log.warning
            log(
                "delivery to a destination finished",
                destination=destination.name,
                certificate=wanted.identity,
                result=delivery.in_words,
            )
        await self._note(key, delivery)
        return Seen(
            wanted=wanted,
            destination=destination,
            handover=delivery,
            shown=probe_result,
            at=self.tools.now,
            rival=conflicting_identity,
        )

    def _rival(self, wanted: WantedCertificate, known: Handover, name: str, shown: ProbeResult | None) -> str:
        """Return the identity of another certificate that keeps replacing this one at a destination, or empty."""
        served_fingerprint = shown.fingerprint if shown else ""  # a program reports no fingerprint
        for other in self.tools.config.certificates:
            other_delivery = self.tools.state_file.notes.handover(name, other.identity)
            if served_fingerprint:
                took_its_place = other_delivery.has == served_fingerprint
            else:
                took_its_place = bool(other_delivery.has) and other_delivery.tried > known.tried
            if took_its_place and other != wanted and name in other.destinations:
                return other.identity
        return ""

    async def _begin_anew(self, wanted: WantedCertificate, program: DestinationProgram, known: Handover) -> Handover:
        """Order a certificate for a new key of a device that has lost its key, and allow the order a day."""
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
        """Raise DestinationProgramFailed for a known incompatibility, unless an earlier delivery succeeded."""
        delivery = self.tools.state_file.notes.handover(program.destination.name, wanted.identity)
        device = program.destination
        if delivery.has:
            return
        incompatibility = lacks(device) or unfit(device, key_type_of(parts.certificate))
        if incompatibility:
            raise ProgramFailed(incompatibility, FailureCause.CREDENTIALS)

    async def _rests(self, known: Handover, program: DestinationProgram) -> bool:
        """Return whether a destination's next attempt is not due yet. A change of its settings ends the backoff."""
        now = self.tools.now
        requested = program.destination.name in {*self.wished, *self.changed}
        if self.tools.forced or requested or not known.waits(now, answers=False):
            return False
        changed_at = await trio.to_thread.run_sync(program.changed_at, self.configured_at)
        changed_since_last_attempt = known.tried < changed_at <= now
        return not changed_since_last_attempt

    def _chosen(self, wanted: WantedCertificate) -> Sequence[str]:
        return [name for name in wanted.destinations if not self.only or name in self.only]

    async def _installed(self, wanted: WantedCertificate) -> Parts | None:
        """Return the leaf, its chain and the key; None if they can't be delivered.

        They are read from the installed files. If the device generated the key, the certificate comes from the server.
        """
        try:
            if wanted.device_key:
                entry = self.tools.state_file.record.get(wanted.identity)
                stored = None if entry is None else await self.tools.manager.fetch(entry)
                if stored is None or has_gone_back(stored.certificate, entry, self.tools.now):
                    return None
                parts = Parts.of(stored)
            else:
                parts = await trio.to_thread.run_sync(self.tools.files(wanted.identity).installed)
            if not parts.certificate:
                return None
            leaf, end_marker, chain = parts.fullchain.partition("-----END CERTIFICATE-----\n")
        except (AcmeManagerError, ValueError) as error:
            self.troubles.append(f"{wanted.identity} can't be delivered: {error}")
            return None
        return attrs.evolve(parts, certificate=leaf + end_marker, chain=chain)

    async def _note(self, key: str, handover: Handover) -> None:
        await self.tools.state_file.change(lambda state: state.with_handover(key, handover), self.troubles)


def facts(wanted: WantedCertificate, parts: Parts) -> Mapping[str, object]:
    """Return the fields that describe a certificate in the JSON input of a destination's program."""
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
    """Check whether the destination has the certificate; return None if that can't be checked.

    Without a `check`, the program's `verify` action is used, which has to log in, so `avoid_login` skips it. With
    `just_delivered`, the probe gives the destination time to load the certificate.
    """
    if program.destination.check:
        check = parse_check(program.destination.check)
        wait_seconds = RELOAD if delivered else 0.0
        with isolated(OptionalTask.VERIFICATION, tools.metrics, CHECK_TIMEOUT_SECONDS) as outcome:
            return await probe(
                check, parts.certificate, name=wanted.domain, patience=wait_seconds, now=tools.server_time
            )
        return not_verified(outcome.failure)
    if rests or not await program.can("verify"):
        return None
    try:
        await program.run("verify", **facts(wanted, parts))
    except ProgramFailed as error:  # a failure with a known cause says nothing about the certificate
        return ProbeResult(ok=False, unseen=error.cause is not FailureCause.UNKNOWN, why=str(error))
    return ProbeResult(ok=True)


def _after_look(known: Handover, shown: ProbeResult | None, now: float, *, other: bool) -> Handover:
    if shown is None:
        return known
    if shown.unseen:
        return known.not_verified(shown.why) if known.done else known
    return known.looked(shown.why, now, other=other)


def result_of(round_: Sequence[Seen], troubles: Iterable[str]) -> Round:
    """Return the problems of a delivery pass, including postponed destinations and `errors`."""
    problems = list[str]()
    for status in round_:
        if status.wrong:
            retry_hint = f"; next try after {datetime.fromtimestamp(status.handover.next_try, UTC):%H:%M} UTC"
            problem = f"{status.wanted.identity} is not served by {status.destination.name}: {status.wrong}"
            if not (status.handover.done or status.rival):
                problem += retry_hint
            problems.append(problem)
    postponed = [status.destination.name for status in round_ if not (status.wrong or status.handover.done)]
    if postponed:
        problems.append(
            f"delivery to {listed(postponed)} is postponed until the certificate has been delivered to the earlier "
            "entries of its 'destinations'"
        )
    unverified = [
        f"{status.wanted.identity} at {status.destination.name}: {status.unseen}" for status in round_ if status.unseen
    ]
    return Round((*problems, *troubles), tuple(unverified))


def reports_of(
    round_: Iterable[Seen], server: Mapping[str, Certificate], *, redelivers: bool
) -> Sequence[host_report.Report]:
    """Build a report for each destination. `server` has the server's certificates by identity."""
    certificates_by_destination = dict[str, list[host_report.Installed]]()
    for status in round_:
        configured = status.wanted
        delivered_fingerprint = status.handover.has
        probe_result = status.shown
        server_certificate = server.get(configured.identity)
        served = None
        if status.wrong or (probe_result is not None and not probe_result.unseen):
            probe_result = probe_result or ProbeResult(ok=False)
            reason = status.wrong or probe_result.why
            if status.handover.stage is Stage.DUE and not probe_result.ok:
                reason = (
                    "delivery is postponed until the certificate has been delivered to the destinations listed before "
                    "this destination"
                )
            served = served_as(probe_result, reason, status.at)
        certificates_by_destination.setdefault(status.destination.name, []).append(
            host_report.Installed(
                issuer=configured.issuer,
                domain=configured.domain,
                name=configured.name,
                fingerprint=delivered_fingerprint,
                serial=server_certificate.serial
                if server_certificate is not None and server_certificate.fingerprint == delivered_fingerprint
                else "",
                check=status.destination.check,
                served=served,
                unseen=printable(status.unseen),
            )
        )
    version = f"{__version__} on {this_host()}"
    return [
        host_report.Report(host=name, version=version, redelivers=redelivers, certificates=tuple(certificates))
        for name, certificates in certificates_by_destination.items()
    ]


# In the service, delivery passes run in the background: the host's own certificates must not wait for a device.

_PATIENCE = 20.0  # how long a run waits for its deliveries


class Round(msgspec.Struct, frozen=True):
    """The result of a delivery pass: errors, and deliveries that a program reported but no probe confirmed."""

    problems: tuple[str, ...] = ()
    unseen: tuple[str, ...] = ()


class Rounds:
    """Runs one delivery pass at a time, in `nursery`. Without a nursery, the caller waits for each pass to end."""

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None
        self._turn = trio.Lock()

    async def make(self, round_: Callable[[], Awaitable[Round]]) -> Round:
        """Run a delivery pass and return its result. A slow pass continues in the background, and logs its result."""
        if self.nursery is None:
            return await round_()
        if not self._turn.statistics().tasks_waiting:  # otherwise a queued pass starts as soon as this one could
            result_sender, result_receiver = trio.open_memory_channel[Round](1)
            self.nursery.start_soon(self._make, round_, result_sender)
            with result_receiver, trio.move_on_after(_PATIENCE):
                return await result_receiver.receive()
        return Round(
            (
                "deliveries continue in the background because a destination is slow; the result will be in the "
                "agent's log",
            )
        )

    async def _make(self, round_: Callable[[], Awaitable[Round]], tell: trio.MemorySendChannel[Round]) -> None:
        async with self._turn:
            try:
                result = await round_()
            except Exception as error:  # noqa: BLE001 the next pass may succeed
                _log.error(
                    "certificate deliveries to destinations failed with an unexpected error; the next run retries. If "
                    "this repeats, please report it as a bug",
                    err=f"{type(error).__name__}: {error}",
                    exc_info=error,
                )
                result = Round((f"deliveries failed: {error}",))
        try:
            tell.send_nowait(result)
        except trio.BrokenResourceError:  # the run has stopped waiting
            for problem in result.problems:
                _log.error("agent run incomplete; fix the problem in the err field", err=problem, told="refused")


class Wishes:
    """Tracks which destinations need a new delivery, because a user requested it or their settings changed.

    The server repeats each redelivery request for a while; this class counts each request once.
    """

    def __init__(self) -> None:
        self._heard = dict[str, int]()  # by destination, by the server's clock
        self._open = set[str]()
        self._last: Mapping[str, Destination] = {}

    def hear(self, wished: Mapping[str, int], ours: Collection[str]) -> bool:
        """Record the server's redelivery requests, and return whether any for this agent's destinations is new."""
        new_requests = {
            name: requested_at
            for name, requested_at in wished.items()
            if name in ours and requested_at > self._heard.get(name, 0)
        }
        self._heard |= new_requests
        self._open |= new_requests.keys()
        return bool(new_requests)

    def take(self) -> Collection[str]:
        """Return the destinations with a pending redelivery request, and mark those requests as fulfilled."""
        pending = self._open
        self._open = set()
        return pending

    def changed(self, destinations: Mapping[str, Destination], earlier: Mapping[str, Destination]) -> Collection[str]:
        """Return the destinations whose settings changed since the last pass, and so may point to another device.

        The first pass compares with `initial_settings`.
        """
        previous = self._last or earlier
        self._last = destinations
        return {name for name, destination in destinations.items() if previous.get(name, destination) != destination}
