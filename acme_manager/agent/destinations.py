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
from acme_manager.agent.config.devices import (
    describe_missing_variables,
    describe_unsupported_key_type,
    find_device_type,
)
from acme_manager.agent.config.model import (
    FILE_REFERENCE_PREFIX,
    ConfiguredCertificate,
    Destination,
    get_certificate_names,
)
from acme_manager.agent.context import RunContext
from acme_manager.agent.diff import has_server_version_regressed
from acme_manager.agent.optional_work import OptionalTask, isolate_optional_task
from acme_manager.agent.server.client import build_request_from_config
from acme_manager.agent.server.report import (
    convert_probe_result_for_report,
    get_reported_host_name,
    sanitize_report_text,
)
from acme_manager.agent.state.model import (
    DEPLOYMENT_BACKOFF,
    UNVERIFIED_DELIVERY_MESSAGE,
    DeliveryFailureCause,
    DeliveryStage,
    DestinationDeliveryState,
    destination_delivery_key,
)
from acme_manager.agent.verification.probe import (
    RELOAD_WAIT_SECONDS,
    TlsProbeResult,
    parse_probe_target,
    verify_served_certificate,
)
from acme_manager.agent.verification.verifier import CHECK_TIMEOUT_SECONDS, make_unverified_result
from acme_manager.config.model import Plugin
from acme_manager.domain import host_report
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.chain import PemBundle
from acme_manager.domain.keys import encryption_to_key_type, hash_pem_text, parse_csr, parse_leaf_certificate
from acme_manager.domain.request import format_truncated_name_list
from acme_manager.domain.sanitize import normalize_pasted_csr
from acme_manager.errors import AGENT_LOG_HINT, AcmeManagerError, InvalidRequest, OrderInProgress, ValidationError
from acme_manager.plugin_runner import (
    SHIPPED_PLUGIN_INTERPRETER,
    PluginFailed,
    PluginMetrics,
    PluginRunner,
    extract_string_items,
    locate_shipped_plugin,
)
from acme_manager.sandbox.program import ProgramRefused
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import KeyedLocks, map_concurrently
from acme_manager.util.files import read_single_value_file

_PROTOCOL_VERSION = 1
_MAX_CONCURRENCY = 4  # programs, or certificates
_PROGRAMS_NEEDING_LIBRARIES = ("aws-acm", "redfish")  # users install these libraries for a Python in PATH


class DestinationProgramFailed(AcmeManagerError):
    """A destination's program could not perform the requested action."""

    def __init__(self, message: str, cause: DeliveryFailureCause = DeliveryFailureCause.UNKNOWN) -> None:
        super().__init__(message)
        self.cause = cause


@attrs.frozen(eq=False)
class DestinationProgram:
    """Runs the program of one destination, sandboxed like a plugin of the server."""

    destination: Destination
    runner: PluginRunner

    async def list_supported_actions(self) -> Collection[str]:
        """Return the program's actions; none for a script that can't describe itself.

        Raises DestinationProgramFailed.
        """
        with _translating_plugin_errors():
            return extract_string_items(
                (await self.runner.describe(await self._load_plugin_settings(), self._interpreter)).get("actions")
            )

    async def supports_action(self, action: str) -> bool:
        """Return whether the program supports an optional action."""
        with suppress(DestinationProgramFailed):
            return action in await self.list_supported_actions()
        return False

    async def find_setup_error(self) -> str:
        """Start the program, and return the error that keeps it from working; empty if there is none."""
        try:
            return await self.runner.check_requirements(
                await self._load_plugin_settings(), self._interpreter
            ) or describe_missing_variables(self.destination)
        except (OSError, ValueError) as error:
            return str(error)

    async def deliver_certificate(self, payload: Mapping[str, object]) -> None:
        """Run the program's `deploy` action. Raises DestinationProgramFailed."""
        device = find_device_type(self.destination)
        try:
            await self.run_action("deploy", **payload)
        except DestinationProgramFailed as error:
            if device is None or not (device.hook and device.limitations):
                raise
            raise DestinationProgramFailed(
                f"{error} (check that the certificate's settings respect this limitation of {device.name}: "
                f"{device.limitations})",
                error.cause,
            ) from None

    async def run_action(self, action: str, **payload: object) -> Mapping[str, Any]:
        """Run one action of the program, and return its JSON output. Raises DestinationProgramFailed."""
        document = json.dumps({"version": _PROTOCOL_VERSION, "action": action, **payload}).encode()
        with _translating_plugin_errors():
            plugin = await self._load_plugin_settings()
            result = await self.runner.run(plugin, action, [action], document, interpreter=self._interpreter)
        if result.returncode:
            message = result.output.get("error") or (
                f"the destination's program exited with code {result.returncode}; {AGENT_LOG_HINT}"
            )
            cause = str(result.output.get("cause"))
            raise DestinationProgramFailed(
                str(message),
                DeliveryFailureCause(cause) if cause in set(DeliveryFailureCause) else DeliveryFailureCause.UNKNOWN,
            )
        return result.output

    def read_last_change_time(self, config_changed_at: float) -> float:
        """Return when the configuration, the program or a file that the destination names was last changed.

        Times are Unix seconds. Blocks.
        """
        return max(
            [config_changed_at, *map(file_changed_at, (Path(self.destination.program), *self.destination.files))]
        )

    async def _load_plugin_settings(self) -> Plugin:
        return await trio.to_thread.run_sync(partial(_build_plugin_settings, self.destination))

    @property
    def _interpreter(self) -> tuple[str, ...]:
        program = self.destination.program
        return () if "/" in program or program in _PROGRAMS_NEEDING_LIBRARIES else SHIPPED_PLUGIN_INTERPRETER


def file_changed_at(path: Path) -> float:
    """Return when a file was last written or replaced, in Unix seconds; 0 if the file does not exist."""
    with suppress(OSError):
        file_stat = path.stat()
        return max(file_stat.st_mtime, file_stat.st_ctime) if stat.S_ISREG(file_stat.st_mode) else 0.0
    return 0.0


@contextmanager
def _translating_plugin_errors() -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise DestinationProgramFailed(str(error), DeliveryFailureCause.CREDENTIALS) from None
    except PluginFailed as error:
        refused_to_start = isinstance(error.__cause__, ProgramRefused)
        raise DestinationProgramFailed(
            str(error), DeliveryFailureCause.CREDENTIALS if refused_to_start else DeliveryFailureCause.UNKNOWN
        ) from None


async def find_unverifiable_destinations(destinations: Mapping[str, Destination]) -> tuple[ValidationError, ...]:
    """Return a `-config-check` error for each destination whose deliveries can't be verified."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    message = "has no 'check', so deliveries to this destination can't be verified: add 'check: host:port'"
    errors = []
    for index, destination in enumerate(destinations.values()):
        if not destination.check and not await DestinationProgram(destination, runner).supports_action("verify"):
            errors.append(ValidationError(f"destinations[{index}]", message))
    return tuple(errors)


async def find_broken_destination_programs(destinations: Mapping[str, Destination]) -> tuple[ValidationError, ...]:
    """Start the program of each destination, and return a `-config-check` error for each that can't work."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    programs = [DestinationProgram(destination, runner) for destination in destinations.values()]
    errors = await map_concurrently(DestinationProgram.find_setup_error, programs, max_concurrency=_MAX_CONCURRENCY)
    return tuple(ValidationError(f"destinations[{index}]", error) for index, error in enumerate(errors) if error)


async def request_csr_from_device(program: DestinationProgram, configured: ConfiguredCertificate) -> str:
    """Have a device generate a key, and return its CSR in the API's encoding. Raises DestinationProgramFailed."""
    names = sorted(get_certificate_names(configured))
    output = await program.run_action("request", domain=configured.domain, names=names, key_type=configured.key_type)
    csr = normalize_pasted_csr(str(output.get("csr")))
    try:
        parse_csr(csr)
    except InvalidRequest as error:
        raise DestinationProgramFailed(
            f"{program.destination.name} did not return a valid certificate signing request (CSR): {error}. Fix the "
            "'csr' field in the JSON output of the program that is configured for this entry of 'destinations'"
        ) from None
    return csr


def _build_plugin_settings(destination: Destination) -> Plugin:
    """Return the plugin settings that run a destination's program.

    Raises OSError, and ValueError if an environment variable refers to a file that can't be read.
    """
    path = Path(destination.program)
    checksum = destination.checksum
    if "/" not in destination.program:
        path = locate_shipped_plugin(f"destinations/{destination.program}")
        checksum = hashlib.sha256(path.read_bytes()).hexdigest()
    env = dict[str, str]()
    for name, value in destination.env.items():
        env[name] = value
        if value.startswith(FILE_REFERENCE_PREFIX):
            file = value.removeprefix(FILE_REFERENCE_PREFIX)
            try:
                env |= {name: read_single_value_file(file), f"{name}_FILE": file}  # the _FILE variable marks a secret
            except ValueError as error:
                raise ValueError(f"{name}: {file} can't be read: {error}") from None
    return Plugin(
        name=destination.name, path=path, checksum=checksum, timeout=destination.timeout, env=env, user=destination.user
    )


_log = structlog.get_logger(__name__)
_ATTEMPTS_BEFORE_CONFLICT_CHECK = 2  # per version, at a destination where another certificate keeps replacing it
_PROGRAM_VERIFY_INTERVAL_SECONDS = 3600.0  # how often a program is asked whether the certificate is still there
_DEVICE_REKEY_MIN_AGE = timedelta(days=3)  # a device that refuses a certificate of this age was probably replaced
_PROGRAM_START_WINDOW_SECONDS = 600.0  # no delivery starts later: a run also has to renew other certificates


class DestinationStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a certificate's delivery to one destination, and the probe result if a probe was possible."""

    configured: ConfiguredCertificate
    destination: Destination
    delivery: DestinationDeliveryState
    probe_result: TlsProbeResult | None
    at: float  # Unix seconds
    preview: str = ""  # what a delivery would change; only set in a dry run
    conflicting_identity: str = ""  # another configured certificate that the destination serves instead

    @property
    def status_text(self) -> str:
        """The result, as shown to users."""
        return self.error or self.preview or self.unverified_reason or self.delivery.stage

    @property
    def error(self) -> str:
        """The delivery or probe error; empty if there is none, or the delivery waits for another destination."""
        if self.probe_result is None or self.probe_result.unverified:
            return self.delivery.why
        if self.probe_result.ok:
            return ""
        if self.delivery.why:
            return self.delivery.why
        return self.probe_result.message if self.delivery.done else ""

    @property
    def unverified_reason(self) -> str:
        """Why a delivery that the program reported as successful is not verified; otherwise empty."""
        if not self.delivery.done or self.delivery.verified or self.error:
            return ""
        return self.delivery.status_text if self.delivery.unverified else UNVERIFIED_DELIVERY_MESSAGE


@attrs.frozen(kw_only=True, eq=False)
class DestinationDeliveryPass:
    """Performs one pass of deliveries to all destinations, or to those in `selected` if that is not empty.

    Destinations in `redeliver` wait neither for their backoff nor for earlier destinations that have failed.
    """

    context: RunContext
    runner: PluginRunner
    selected: frozenset[str] = frozenset()
    redeliver: Collection[str] = frozenset()
    reconfigured: Collection[str] = frozenset()  # new settings may point to another device
    config_changed_at: float = 0.0  # Unix seconds
    errors: list[str] = attrs.field(factory=list)
    _locks: KeyedLocks = attrs.field(factory=KeyedLocks)
    _start_deadline: float = attrs.field(factory=lambda: trio.current_time() + _PROGRAM_START_WINDOW_SECONDS)

    async def deliver_and_verify_all(self) -> Sequence[DestinationStatus]:
        """Perform the deliveries that are due, and verify all destinations."""
        certificates = [
            configured
            for configured in self.context.config.certificates
            if self._selected_destination_names(configured)
        ]
        statuses_per_certificate = await map_concurrently(
            self._deliver_to_destinations_in_order, certificates, max_concurrency=_MAX_CONCURRENCY
        )
        return [status for statuses in statuses_per_certificate for status in statuses]

    async def preview_all_deliveries(self) -> Sequence[DestinationStatus]:
        """Perform a dry run: probe each destination, test its login, and report what its program would do."""
        statuses = []
        for configured in self.context.config.certificates:
            for name in self._selected_destination_names(configured):
                parts = await self._load_certificate_for_delivery(configured)
                if parts is not None:
                    statuses.append(
                        await self._preview_delivery(configured, parts, self.context.config.destinations[name])
                    )
        return statuses

    async def _preview_delivery(
        self, configured: ConfiguredCertificate, parts: PemBundle, destination: Destination
    ) -> DestinationStatus:
        program = DestinationProgram(destination, self.runner)
        delivery = DestinationDeliveryState()
        probe_result = await _verify_destination(self.context, program, configured, parts)
        preview = "the destination's program doesn't support dry runs, so the login was not tested"
        try:
            self._require_device_compatibility(configured, parts, program)
            if "preview" in await program.list_supported_actions():
                output = await program.run_action("preview", **build_program_payload(configured, parts))
                preview = f"the login works; a delivery {output.get('would', 'would replace the certificate')}"
        except DestinationProgramFailed as error:
            delivery = delivery.failed(str(error), error.cause, self.context.now)
            probe_result = None
        if probe_result is not None:
            preview += (
                "; the destination already has this certificate" if probe_result.ok else f"; {probe_result.message}"
            )
        return DestinationStatus(
            configured=configured,
            destination=destination,
            delivery=delivery,
            probe_result=None,
            at=self.context.now,
            preview=preview,
        )

    async def _deliver_to_destinations_in_order(self, configured: ConfiguredCertificate) -> Sequence[DestinationStatus]:
        """Deliver a certificate to its destinations. The first that it may have harmed holds back the rest."""
        statuses = list[DestinationStatus]()
        held = False
        parts = await self._load_certificate_for_delivery(configured)
        if parts is None:
            return statuses
        for name in self._selected_destination_names(configured):
            async with self._locks.hold(name):
                status = await self._verify_and_deliver_if_due(
                    configured, parts, self.context.config.destinations[name], held=held and name not in self.redeliver
                )
            held = held or status.delivery.blocks_later_destinations(self.context.now)
            labels = (name, configured.issuer, configured.name, configured.domain)
            served = status.delivery.done and not status.error
            self.context.metrics.destinations.set_verification_result(
                *labels, unverified=bool(status.unverified_reason), ok=served
            )
            statuses.append(status)
        return statuses

    async def _verify_and_deliver_if_due(
        self, configured: ConfiguredCertificate, parts: PemBundle, destination: Destination, *, held: bool
    ) -> DestinationStatus:
        """Verify one destination, and deliver the certificate if that is due and not `held` back by another."""
        key = destination_delivery_key(destination.name, configured.identity)
        program = DestinationProgram(destination, self.runner)
        state = self.context.state_file.state
        version = hash_pem_text(parts.certificate)
        delivery = state.get_destination_delivery(destination.name, configured.identity).of(version)
        in_backoff = await self._is_destination_in_backoff(delivery, program)
        partly_delivered = delivery.stage is DeliveryStage.FAILED and delivery.halfway
        probe_result = await _verify_destination(
            self.context, program, configured, parts, avoid_login=in_backoff or held or partly_delivered
        )
        now = self.context.now
        responds = probe_result is not None and bool(probe_result.serial)
        delivery = _apply_probe_result(
            delivery, probe_result, now, serves_other_certificate=responds or not destination.check
        )
        if delivery.done and not (in_backoff or destination.check):
            delivery = attrs.evolve(delivery, next_try=now + _PROGRAM_VERIFY_INTERVAL_SECONDS)
        past_deadline = trio.current_time() > self._start_deadline
        requested = destination.name in {*self.selected, *self.redeliver, *self.reconfigured}
        confirmed = delivery.stage is DeliveryStage.SERVED and not (
            probe_result is not None and probe_result.unverified
        )
        done = confirmed if requested else delivery.done  # a requested destination may have been reset
        conflicting_identity = ""
        if not (done or requested or self.context.forced or delivery.tries < _ATTEMPTS_BEFORE_CONFLICT_CHECK):
            conflicting_identity = self._find_conflicting_certificate(
                configured, delivery, destination.name, probe_result
            )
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
            or (in_backoff and delivery.is_in_backoff(now, destination_responds=responds))
        ):
            delivery = delivery.with_attempt_started(now)
            await self._save_delivery_state(key, delivery)
            try:
                self._require_device_compatibility(configured, parts, program)
                await program.deliver_certificate(build_program_payload(configured, parts))
                delivery = delivery.delivered(self.context.now)
                probe_result = await _verify_destination(self.context, program, configured, parts, just_delivered=True)
            except DestinationProgramFailed as error:
                probe_result = await _verify_destination(
                    self.context,
                    program,
                    configured,
                    parts,
                    avoid_login=error.cause is not DeliveryFailureCause.UNAVAILABLE,
                )
                is_down = (
                    bool(destination.check)
                    and probe_result is not None
                    and not (probe_result.serial or probe_result.unverified)
                )
                cause = DeliveryFailureCause.UNAVAILABLE if is_down else error.cause
                delivery = delivery.failed(str(error), cause, self.context.now, destination_down=is_down)
                device_refused = (
                    configured.device_key and not cause and (probe_result is None or probe_result.is_failure)
                )
                rekey_from = parse_leaf_certificate(parts.certificate).not_before + _DEVICE_REKEY_MIN_AGE
                if device_refused and (
                    requested or rekey_from < (self.context.server_client.server_time or self.context.clock.now())
                ):
                    delivery = await self._reissue_for_new_device_key(configured, program, delivery)
            delivery = _apply_probe_result(
                delivery,
                probe_result,
                self.context.now,
                serves_other_certificate=probe_result is not None and bool(probe_result.serial),
            )
            log = _log.info if delivery.stage is DeliveryStage.SERVED else _log.warning
            log(
                "delivery to a destination finished",
                destination=destination.name,
                certificate=configured.identity,
                result=delivery.status_text,
            )
        await self._save_delivery_state(key, delivery)
        return DestinationStatus(
            configured=configured,
            destination=destination,
            delivery=delivery,
            probe_result=probe_result,
            at=self.context.now,
            conflicting_identity=conflicting_identity,
        )

    def _find_conflicting_certificate(
        self,
        configured: ConfiguredCertificate,
        delivery: DestinationDeliveryState,
        destination_name: str,
        probe_result: TlsProbeResult | None,
    ) -> str:
        """Return the identity of another certificate that keeps replacing this one at a destination, or empty."""
        served_fingerprint = probe_result.fingerprint if probe_result else ""  # a program reports no fingerprint
        for other in self.context.config.certificates:
            other_delivery = self.context.state_file.state.get_destination_delivery(destination_name, other.identity)
            if served_fingerprint:
                took_its_place = other_delivery.has == served_fingerprint
            else:
                took_its_place = bool(other_delivery.has) and other_delivery.tried > delivery.tried
            if took_its_place and other != configured and destination_name in other.destinations:
                return other.identity
        return ""

    async def _reissue_for_new_device_key(
        self, configured: ConfiguredCertificate, program: DestinationProgram, delivery: DestinationDeliveryState
    ) -> DestinationDeliveryState:
        """Order a certificate for a new key of a device that has lost its key, and allow the order a day."""
        try:
            csr = await request_csr_from_device(program, configured)
            with suppress(OrderInProgress):
                await self.context.server_client.update_certificate(
                    build_request_from_config(configured, self.context.config.common, csr)
                )
        except AcmeManagerError as error:
            self.errors.append(
                f"{configured.identity}: {program.destination.name} rejected the certificate, and ordering a "
                f"certificate for a new device key failed: {error}"
            )
            return delivery
        return attrs.evolve(delivery, next_try=self.context.now + DEPLOYMENT_BACKOFF.max_delay)

    def _require_device_compatibility(
        self, configured: ConfiguredCertificate, parts: PemBundle, program: DestinationProgram
    ) -> None:
        """Raise DestinationProgramFailed for a known incompatibility, unless an earlier delivery succeeded."""
        delivery = self.context.state_file.state.get_destination_delivery(program.destination.name, configured.identity)
        device = program.destination
        if delivery.has:
            return
        incompatibility = describe_missing_variables(device) or describe_unsupported_key_type(
            device, read_certificate_key_type(parts.certificate)
        )
        if incompatibility:
            raise DestinationProgramFailed(incompatibility, DeliveryFailureCause.CREDENTIALS)

    async def _is_destination_in_backoff(self, delivery: DestinationDeliveryState, program: DestinationProgram) -> bool:
        """Return whether a destination's next attempt is not due yet. A change of its settings ends the backoff."""
        now = self.context.now
        requested = program.destination.name in {*self.redeliver, *self.reconfigured}
        if self.context.forced or requested or not delivery.is_in_backoff(now, destination_responds=False):
            return False
        changed_at = await trio.to_thread.run_sync(program.read_last_change_time, self.config_changed_at)
        changed_since_last_attempt = delivery.tried < changed_at <= now
        return not changed_since_last_attempt

    def _selected_destination_names(self, configured: ConfiguredCertificate) -> Sequence[str]:
        return [name for name in configured.destinations if not self.selected or name in self.selected]

    async def _load_certificate_for_delivery(self, configured: ConfiguredCertificate) -> PemBundle | None:
        """Return the leaf, its chain and the key; None if they can't be delivered.

        They are read from the installed files. If the device generated the key, the certificate comes from the server.
        """
        try:
            if configured.device_key:
                entry = self.context.state_file.entries.get(configured.identity)
                stored = None if entry is None else await self.context.server_client.fetch_certificate(entry)
                if stored is None or has_server_version_regressed(stored.certificate, entry, self.context.now):
                    return None
                parts = PemBundle.from_stored_certificate(stored)
            else:
                parts = await trio.to_thread.run_sync(
                    self.context.certificate_files(configured.identity).read_installed
                )
            if not parts.certificate:
                return None
            leaf, end_marker, chain = parts.fullchain.partition("-----END CERTIFICATE-----\n")
        except (AcmeManagerError, ValueError) as error:
            self.errors.append(f"{configured.identity} can't be delivered: {error}")
            return None
        return attrs.evolve(parts, certificate=leaf + end_marker, chain=chain)

    async def _save_delivery_state(self, key: str, delivery: DestinationDeliveryState) -> None:
        await self.context.state_file.apply_change(
            lambda state: state.with_destination_delivery(key, delivery), self.errors
        )


def build_program_payload(configured: ConfiguredCertificate, parts: PemBundle) -> Mapping[str, object]:
    """Return the fields that describe a certificate in the JSON input of a destination's program."""
    return {
        "name": configured.identity,
        "domain": configured.domain,
        "names": sorted(get_certificate_names(configured)),
        "certificate": parts.certificate,
        "chain": parts.chain,
        "fullchain": parts.certificate + parts.chain,
        "key": parts.key,
        "key_type": read_certificate_key_type(parts.certificate),
    }


def read_certificate_key_type(certificate: str) -> str:
    """Return the type of a certificate's key, as in the configuration: `rsa2048`, `ec256`."""
    return encryption_to_key_type(parse_leaf_certificate(certificate).encryption)


async def _verify_destination(
    context: RunContext,
    program: DestinationProgram,
    configured: ConfiguredCertificate,
    parts: PemBundle,
    *,
    just_delivered: bool = False,
    avoid_login: bool = False,
) -> TlsProbeResult | None:
    """Check whether the destination has the certificate; return None if that can't be checked.

    Without a `check`, the program's `verify` action is used, which has to log in, so `avoid_login` skips it. With
    `just_delivered`, the probe gives the destination time to load the certificate.
    """
    if program.destination.check:
        check = parse_probe_target(program.destination.check)
        wait_seconds = RELOAD_WAIT_SECONDS if just_delivered else 0.0
        with isolate_optional_task(OptionalTask.VERIFICATION, context.metrics, CHECK_TIMEOUT_SECONDS) as outcome:
            return await verify_served_certificate(
                check, parts.certificate, name=configured.domain, retry_timeout=wait_seconds, now=context.server_time
            )
        return make_unverified_result(outcome.failure)
    if avoid_login or not await program.supports_action("verify"):
        return None
    try:
        await program.run_action("verify", **build_program_payload(configured, parts))
    except DestinationProgramFailed as error:  # a failure with a known cause says nothing about the certificate
        return TlsProbeResult(ok=False, unverified=error.cause is not DeliveryFailureCause.UNKNOWN, message=str(error))
    return TlsProbeResult(ok=True)


def _apply_probe_result(
    delivery: DestinationDeliveryState,
    probe_result: TlsProbeResult | None,
    now: float,
    *,
    serves_other_certificate: bool,
) -> DestinationDeliveryState:
    if probe_result is None:
        return delivery
    if probe_result.unverified:
        return delivery.not_verified(probe_result.message) if delivery.done else delivery
    return delivery.with_verification_result(
        probe_result.message, now, serves_other_certificate=serves_other_certificate
    )


def summarize_delivery_pass(statuses: Sequence[DestinationStatus], errors: Iterable[str]) -> DeliveryPassResult:
    """Return the problems of a delivery pass, including postponed destinations and `errors`."""
    problems = list[str]()
    for status in statuses:
        if status.error:
            retry_hint = f"; next try after {datetime.fromtimestamp(status.delivery.next_try, UTC):%H:%M} UTC"
            problem = f"{status.configured.identity} is not served by {status.destination.name}: {status.error}"
            if not (status.delivery.done or status.conflicting_identity):
                problem += retry_hint
            problems.append(problem)
    postponed = [status.destination.name for status in statuses if not (status.error or status.delivery.done)]
    if postponed:
        problems.append(
            f"delivery to {format_truncated_name_list(postponed)} is postponed until the certificate has been "
            "delivered to the earlier entries of its 'destinations'"
        )
    unverified = [
        f"{status.configured.identity} at {status.destination.name}: {status.unverified_reason}"
        for status in statuses
        if status.unverified_reason
    ]
    return DeliveryPassResult((*problems, *errors), tuple(unverified))


def build_destination_reports(
    statuses: Iterable[DestinationStatus], server: Mapping[str, Certificate], *, redelivers: bool
) -> Sequence[host_report.AgentHostReport]:
    """Build a report for each destination. `server` has the server's certificates by identity."""
    certificates_by_destination = dict[str, list[host_report.InstalledCertificate]]()
    for status in statuses:
        configured = status.configured
        delivered_fingerprint = status.delivery.has
        probe_result = status.probe_result
        server_certificate = server.get(configured.identity)
        served = None
        if status.error or (probe_result is not None and not probe_result.unverified):
            probe_result = probe_result or TlsProbeResult(ok=False)
            reason = status.error or probe_result.message
            if status.delivery.stage is DeliveryStage.DUE and not probe_result.ok:
                reason = (
                    "delivery is postponed until the certificate has been delivered to the destinations listed before "
                    "this destination"
                )
            served = convert_probe_result_for_report(probe_result, reason, status.at)
        certificates_by_destination.setdefault(status.destination.name, []).append(
            host_report.InstalledCertificate(
                issuer=configured.issuer,
                domain=configured.domain,
                name=configured.name,
                fingerprint=delivered_fingerprint,
                serial=server_certificate.serial
                if server_certificate is not None and server_certificate.fingerprint == delivered_fingerprint
                else "",
                check=status.destination.check,
                served=served,
                unseen=sanitize_report_text(status.unverified_reason),
            )
        )
    version = f"{__version__} on {get_reported_host_name()}"
    return [
        host_report.AgentHostReport(host=name, version=version, redelivers=redelivers, certificates=tuple(certificates))
        for name, certificates in certificates_by_destination.items()
    ]


# In the service, delivery passes run in the background: the host's own certificates must not wait for a device.

_FOREGROUND_WAIT_SECONDS = 20.0  # how long a run waits for its deliveries


class DeliveryPassResult(msgspec.Struct, frozen=True):
    """The result of a delivery pass: errors, and deliveries that a program reported but no probe confirmed."""

    problems: tuple[str, ...] = ()
    unverified: tuple[str, ...] = ()


class DeliveryPassScheduler:
    """Runs one delivery pass at a time, in `nursery`. Without a nursery, the caller waits for each pass to end."""

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None
        self._lock = trio.Lock()

    async def run_delivery_pass(self, delivery_pass: Callable[[], Awaitable[DeliveryPassResult]]) -> DeliveryPassResult:
        """Run a delivery pass and return its result. A slow pass continues in the background, and logs its result."""
        if self.nursery is None:
            return await delivery_pass()
        if not self._lock.statistics().tasks_waiting:  # otherwise a queued pass starts as soon as this one could
            result_sender, result_receiver = trio.open_memory_channel[DeliveryPassResult](1)
            self.nursery.start_soon(self._run_pass_in_background, delivery_pass, result_sender)
            with result_receiver, trio.move_on_after(_FOREGROUND_WAIT_SECONDS):
                return await result_receiver.receive()
        return DeliveryPassResult(
            (
                "deliveries continue in the background because a destination is slow; the result will be in the "
                "agent's log",
            )
        )

    async def _run_pass_in_background(
        self,
        delivery_pass: Callable[[], Awaitable[DeliveryPassResult]],
        result_sender: trio.MemorySendChannel[DeliveryPassResult],
    ) -> None:
        async with self._lock:
            try:
                result = await delivery_pass()
            except Exception as error:  # noqa: BLE001 the next pass may succeed
                _log.error(
                    "certificate deliveries to destinations failed with an unexpected error; the next run retries. If "
                    "this repeats, please report it as a bug",
                    err=f"{type(error).__name__}: {error}",
                    exc_info=error,
                )
                result = DeliveryPassResult((f"deliveries failed: {error}",))
        try:
            result_sender.send_nowait(result)
        except trio.BrokenResourceError:  # the run has stopped waiting
            for problem in result.problems:
                _log.error("agent run incomplete; fix the problem in the err field", err=problem, alerted_as="refused")


class RedeliveryTracker:
    """Tracks which destinations need a new delivery, because a user requested it or their settings changed.

    The server repeats each redelivery request for a while; this class counts each request once.
    """

    def __init__(self) -> None:
        self._last_request_times = dict[str, int]()  # by destination, by the server's clock
        self._pending = set[str]()
        self._last_settings: Mapping[str, Destination] = {}

    def add_redelivery_requests(self, request_times: Mapping[str, int], own_destinations: Collection[str]) -> bool:
        """Record the server's redelivery requests, and return whether any for this agent's destinations is new."""
        new_requests = {
            name: requested_at
            for name, requested_at in request_times.items()
            if name in own_destinations and requested_at > self._last_request_times.get(name, 0)
        }
        self._last_request_times |= new_requests
        self._pending |= new_requests.keys()
        return bool(new_requests)

    def pop_pending_destinations(self) -> Collection[str]:
        """Return the destinations with a pending redelivery request, and mark those requests as fulfilled."""
        pending = self._pending
        self._pending = set()
        return pending

    def detect_reconfigured_destinations(
        self, destinations: Mapping[str, Destination], initial_settings: Mapping[str, Destination]
    ) -> Collection[str]:
        """Return the destinations whose settings changed since the last pass, and so may point to another device.

        The first pass compares with `initial_settings`.
        """
        previous = self._last_settings or initial_settings
        self._last_settings = destinations
        return {name for name, destination in destinations.items() if previous.get(name, destination) != destination}
