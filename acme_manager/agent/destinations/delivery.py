"""Performs a pass of deliveries, and verifies each destination.

A certificate is delivered to its destinations in order. Each delivery is retried until the destination presents the
certificate.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.agent.config.destination_checks import (
    describe_missing_variables,
    describe_unsupported_key_type,
    gets_chain,
)
from acme_manager.agent.config.model import (
    ConfiguredCertificate,
    Destination,
)
from acme_manager.agent.context import RunContext
from acme_manager.agent.destinations.program import (
    MAX_CONCURRENT_PROGRAMS,
    STATE_FIELD,
    DestinationProgram,
    DestinationProgramFailed,
    DestinationProgramTimedOut,
    build_program_payload,
    read_certificate_key_type,
    request_csr_from_device,
)
from acme_manager.agent.destinations.results import DestinationStatus
from acme_manager.agent.destinations.targets import (
    assign_targets,
    describe_target_conflict,
    get_target,
    is_rename_pending,
    record_delivery,
    record_program_state,
)
from acme_manager.agent.monitoring.optional_work import OptionalTask, isolate_optional_task
from acme_manager.agent.server.client import build_request_from_config
from acme_manager.agent.state.local_deployments import DEPLOYMENT_BACKOFF
from acme_manager.agent.state.matching import has_server_version_regressed
from acme_manager.agent.state.model import (
    DeliveryFailureCause,
    DeliveryStage,
    DestinationDeliveryState,
    destination_delivery_key,
)
from acme_manager.agent.trust.expired_offers import describe_expired_offer, is_expired
from acme_manager.agent.trust.trust_store import load_trust_store
from acme_manager.agent.verification.probe import (
    RELOAD_WAIT_SECONDS,
    TlsProbeResult,
    is_at_name,
    make_unverified_result,
    verify_served_certificate,
)
from acme_manager.agent.verification.verifier import CHECK_TIMEOUT_SECONDS
from acme_manager.common.errors import AcmeManagerError, OrderInProgress
from acme_manager.common.plugin_runner import (
    PluginRunner,
)
from acme_manager.common.tls_probe.target import parse_probe_target
from acme_manager.common.util.concurrency import KeyedLocks, map_concurrently
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import parse_leaf_certificate, split_chain
from acme_manager.domain.certificates.version import VersionIdentity, is_same_version

_log = structlog.get_logger(__name__)
_ATTEMPTS_BEFORE_CONFLICT_CHECK = 2  # per version, at a destination where another certificate keeps replacing it
_PROGRAM_VERIFY_INTERVAL_SECONDS = 3600.0  # how often a program is asked whether the certificate is still there
_DEVICE_REKEY_MIN_AGE = timedelta(days=3)  # a device that refuses a certificate of this age was probably replaced
_PROGRAM_START_WINDOW_SECONDS = 600.0  # no delivery starts later: a run also has to renew other certificates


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
        await self._assign_targets()
        certificates = [
            configured
            for configured in self.context.config.certificates
            if self._selected_destination_names(configured)
        ]
        statuses_per_certificate = await map_concurrently(
            self._deliver_to_destinations_in_order, certificates, max_concurrency=MAX_CONCURRENT_PROGRAMS
        )
        return [status for statuses in statuses_per_certificate for status in statuses]

    async def deliver_to_new_destination(
        self, configured: ConfiguredCertificate, destination: Destination
    ) -> DestinationStatus:
        """Deliver to a destination that is not configured yet. Raises DestinationProgramFailed, and then saves nothing.

        The delivery tests the login. So the program runs even if the destination already serves the certificate, and
        gets no saved state, which may contain an earlier login.
        """
        parts = await self._require_certificate_for_delivery(configured)
        program = DestinationProgram(destination, self.runner)
        self._require_own_target(destination, configured)
        self._require_device_compatibility(configured, parts, program)
        self._require_unexpired(parts, None)
        program_state = await program.deliver_certificate(_build_payload(self.context, destination, configured, parts))
        await self._record_target(destination, configured, parts)
        await self._save_program_state(destination, configured, program_state)
        probe_result = await _verify_destination(self.context, program, configured, parts, just_delivered=True)
        unix_now = self.context.unix_now
        version = VersionIdentity.from_pem(parts.certificate)
        delivery = DestinationDeliveryState().for_version(version).with_attempt_started(unix_now)
        responds = probe_result is not None and bool(probe_result.serial)
        delivery = _record_success(delivery, destination, unix_now)
        delivery = _apply_probe_result(delivery, destination, probe_result, unix_now, serves_other_certificate=responds)
        await self._save_delivery_state(destination_delivery_key(destination.name, configured.identity), delivery)
        return DestinationStatus(
            configured=configured, destination=destination, delivery=delivery, probe_result=probe_result, at=unix_now
        )

    async def verify_without_delivery(
        self, configured: ConfiguredCertificate, destination: Destination
    ) -> DestinationStatus:
        """Verify a destination whose `check` has changed. Raises DestinationProgramFailed without a certificate."""
        parts = await self._require_certificate_for_delivery(configured)
        return await self._verify_and_deliver_if_due(configured, parts, destination, held=True)

    async def preview_all_deliveries(self) -> Sequence[DestinationStatus]:
        """Perform a dry run: probe each destination, test its login, and report what its program would do."""
        await self._assign_targets()  # the state file of a dry run is read-only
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
            self._require_own_target(destination, configured)
            self._require_device_compatibility(configured, parts, program)
            self._require_unexpired(parts, probe_result)
            if "preview" in await program.list_supported_actions():
                output = await program.run_action(
                    "preview", **_build_payload(self.context, destination, configured, parts)
                )
                preview = f"the login works; a delivery {output.get('would', 'would replace the certificate')}"
        except DestinationProgramFailed as error:
            delivery = delivery.failed(str(error), error.cause, self.context.unix_now)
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
            at=self.context.unix_now,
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
            is_refused = bool(self.context.config.refused.get_delivery_reason(configured.identity, name))
            only_verifies = is_refused or (held and name not in self.redeliver)
            destination = self.context.config.destinations[name]
            entry = self.context.state.certificates.get(configured.identity)
            if entry and is_at_name(destination.check, entry.missing_names):  # the name may lead to another machine
                destination = attrs.evolve(destination, check="")
            async with self._locks.hold(name):
                status = await self._verify_and_deliver_if_due(configured, parts, destination, held=only_verifies)
            held = held or status.delivery.blocks_later_destinations(self.context.unix_now)
            labels = (name, configured.issuer, configured.name, configured.domain)
            served = status.delivery.done and not status.error
            self.context.metrics.destinations.set_verification_result(
                *labels, unverified=status.is_pending or bool(status.unverified_reason), ok=served
            )
            statuses.append(status)
        return statuses

    async def _verify_and_deliver_if_due(
        self, configured: ConfiguredCertificate, parts: PemBundle, destination: Destination, *, held: bool
    ) -> DestinationStatus:
        """Verify one destination, and deliver the certificate if that is due and not `held` back by another."""
        key = destination_delivery_key(destination.name, configured.identity)
        program = DestinationProgram(destination, self.runner)
        state = self.context.state
        version = VersionIdentity.from_pem(parts.certificate)
        delivery = state.get_destination_delivery(destination.name, configured.identity).for_version(version)
        in_backoff = await self._is_destination_in_backoff(delivery, program)
        partly_delivered = delivery.stage is DeliveryStage.FAILED and delivery.is_partly_delivered
        probe_result = await _verify_destination(
            self.context, program, configured, parts, avoid_login=in_backoff or held or partly_delivered
        )
        unix_now = self.context.unix_now
        responds = probe_result is not None and bool(probe_result.serial)
        delivery = _apply_probe_result(
            delivery, destination, probe_result, unix_now, serves_other_certificate=responds or not destination.check
        )
        if delivery.done and not (in_backoff or destination.check):
            delivery = attrs.evolve(delivery, next_attempt_at=unix_now + _PROGRAM_VERIFY_INTERVAL_SECONDS)
        past_deadline = trio.current_time() > self._start_deadline
        requested = destination.name in self.selected or self._is_new_delivery_requested(destination, delivery)
        confirmed = delivery.stage is DeliveryStage.SERVED and not (
            probe_result is not None and probe_result.unverified
        )
        done = confirmed if requested else delivery.done  # a requested destination may have been reset
        done = done and self._is_target_settled(destination, configured, probe_result)
        if done:
            await self._record_target(destination, configured, parts)
        conflicting_identity = ""
        if not (done or requested or self.context.forced or delivery.attempts < _ATTEMPTS_BEFORE_CONFLICT_CHECK):
            conflicting_identity = self._find_conflicting_certificate(
                configured, delivery, destination.name, probe_result
            )
        if conflicting_identity:
            delivery = attrs.evolve(
                delivery,
                error=f"the destination serves {conflicting_identity} instead, which is also delivered there: list the "
                "destination on only one of the two certificates",
            )
        if not (
            done
            or held
            or past_deadline
            or conflicting_identity
            or (delivery.is_result_awaited(unix_now) and not requested)
            or (in_backoff and delivery.is_in_backoff(unix_now, destination_responds=responds))
        ):
            delivery = delivery.with_attempt_started(unix_now)
            await self._save_delivery_state(key, delivery)
            try:
                self._require_own_target(destination, configured)
                self._require_device_compatibility(configured, parts, program)
                self._require_unexpired(parts, probe_result)
                await self._run_delivery(program, configured, parts)
                delivery = _record_success(delivery, destination, self.context.unix_now)
                probe_result = await _verify_destination(self.context, program, configured, parts, just_delivered=True)
            except DestinationProgramFailed as error:
                probe_result = await _verify_destination(
                    self.context,
                    program,
                    configured,
                    parts,
                    avoid_login=error.cause is not DeliveryFailureCause.UNAVAILABLE,
                )
                is_silent = (
                    bool(destination.check)
                    and probe_result is not None
                    and not (probe_result.serial or probe_result.unverified)
                )
                is_down = is_silent and not responds  # otherwise this attempt may have restarted the destination
                delivery = _record_failure(delivery, error, self.context.unix_now, is_down=is_down)
                device_refused = (
                    configured.device_key
                    and not (error.cause or is_silent)
                    and (probe_result is None or probe_result.is_failure)
                )
                rekey_from = parse_leaf_certificate(parts.certificate).not_before + _DEVICE_REKEY_MIN_AGE
                if device_refused and (
                    requested or rekey_from < (self.context.server_client.server_time or self.context.clock.now())
                ):
                    delivery = await self._reissue_for_new_device_key(configured, program, delivery)
            delivery = _apply_probe_result(
                delivery,
                destination,
                probe_result,
                self.context.unix_now,
                serves_other_certificate=probe_result is not None and bool(probe_result.serial),
            )
            log = _log.info if delivery.stage is DeliveryStage.SERVED or delivery.pending_until else _log.warning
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
            at=self.context.unix_now,
            conflicting_identity=conflicting_identity,
        )

    async def _run_delivery(
        self, program: DestinationProgram, configured: ConfiguredCertificate, parts: PemBundle
    ) -> None:
        """Run the program, and record its target and the state that it saves. Raises DestinationProgramFailed."""
        destination = program.destination
        payload = _build_payload(self.context, destination, configured, parts)
        saved_state = get_target(self.context.state, destination, configured).program_state
        try:
            program_state = await program.deliver_certificate({**payload, STATE_FIELD: saved_state})
        except DestinationProgramFailed as error:
            # A cancellation may discard the error: the state file already has this attempt as failed.
            await self._save_program_state(destination, configured, error.program_state)  # noqa: ASYNC120
            raise
        await self._record_target(destination, configured, parts)
        await self._save_program_state(destination, configured, program_state)

    async def _save_program_state(
        self, destination: Destination, configured: ConfiguredCertificate, program_state: object
    ) -> None:
        if program_state is not None:
            await self.context.state_file.apply_change(
                lambda state: record_program_state(state, destination, configured, program_state), self.errors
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
            other_delivery = self.context.state.get_destination_delivery(destination_name, other.identity)
            if served_fingerprint:
                took_its_place = is_same_version(served_fingerprint, other_delivery.received)
            else:
                took_its_place = (
                    bool(other_delivery.received_digest) and other_delivery.last_attempt_at > delivery.last_attempt_at
                )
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
                    build_request_from_config(configured, self.context.common, csr)
                )
        except AcmeManagerError as error:
            self.errors.append(
                f"{configured.identity}: {program.destination.name} rejected the certificate, and ordering a "
                f"certificate for a new device key failed: {error}"
            )
            return delivery
        return attrs.evolve(delivery, next_attempt_at=self.context.unix_now + DEPLOYMENT_BACKOFF.max_delay)

    async def _assign_targets(self) -> None:
        await self.context.state_file.apply_change(
            lambda state: assign_targets(state, self.context.config), self.errors
        )

    async def _record_target(
        self, destination: Destination, configured: ConfiguredCertificate, parts: PemBundle
    ) -> None:
        await self.context.state_file.apply_change(
            lambda state: record_delivery(state, destination, configured, parts.certificate), self.errors
        )

    def _is_target_settled(
        self, destination: Destination, configured: ConfiguredCertificate, probe_result: TlsProbeResult | None
    ) -> bool:
        """Return False if an earlier delivery no longer counts, because the target has passed between entries."""
        state = self.context.state
        if describe_target_conflict(state, self.context.config, destination, configured):
            return False
        is_served = probe_result is not None and probe_result.ok
        return not is_rename_pending(state, destination, configured, is_served=is_served)

    def _require_unexpired(self, parts: PemBundle, probe_result: TlsProbeResult | None) -> None:
        """Raise DestinationProgramFailed if the certificate has expired, and the destination's may still be valid."""
        now = self.context.clock.now()
        expires_at = parse_leaf_certificate(parts.certificate).not_after
        serves_expired = probe_result is not None and is_expired(probe_result.not_after, now)
        if expires_at <= now and not serves_expired:
            problem = describe_expired_offer("the certificate", expires_at)
            raise DestinationProgramFailed(problem, DeliveryFailureCause.CREDENTIALS)

    def _require_own_target(self, destination: Destination, configured: ConfiguredCertificate) -> None:
        """Raise DestinationProgramFailed if a delivery would take or abandon the target of another entry."""
        conflict = describe_target_conflict(self.context.state, self.context.config, destination, configured)
        if conflict:
            raise DestinationProgramFailed(conflict, DeliveryFailureCause.CREDENTIALS)

    def _require_device_compatibility(
        self, configured: ConfiguredCertificate, parts: PemBundle, program: DestinationProgram
    ) -> None:
        """Raise DestinationProgramFailed for a known incompatibility, unless an earlier delivery succeeded."""
        delivery = self.context.state.get_destination_delivery(program.destination.name, configured.identity)
        device = program.destination
        if delivery.received_digest:
            return
        incompatibility = describe_missing_variables(device) or describe_unsupported_key_type(
            device, read_certificate_key_type(parts.certificate)
        )
        if incompatibility:
            raise DestinationProgramFailed(incompatibility, DeliveryFailureCause.CREDENTIALS)

    async def _is_destination_in_backoff(self, delivery: DestinationDeliveryState, program: DestinationProgram) -> bool:
        """Return whether a destination's next attempt is not due yet. A change of its settings ends the backoff."""
        unix_now = self.context.unix_now
        requested = self._is_new_delivery_requested(program.destination, delivery)
        is_due = not delivery.is_in_backoff(unix_now, destination_responds=False)
        if self.context.forces_deliveries or requested or is_due:
            return False
        changed_at = await trio.to_thread.run_sync(program.read_last_change_time, self.config_changed_at)
        changed_since_last_attempt = (
            delivery.last_attempt_at < changed_at <= unix_now and changed_at != delivery.config_saved_at
        )
        return not changed_since_last_attempt

    def _is_new_delivery_requested(self, destination: Destination, delivery: DestinationDeliveryState) -> bool:
        """Return True after a user's request, or after new settings with which no setup has delivered yet."""
        has_new_settings = destination.name in self.reconfigured and self.config_changed_at != delivery.config_saved_at
        return has_new_settings or destination.name in self.redeliver

    def _selected_destination_names(self, configured: ConfiguredCertificate) -> Sequence[str]:
        return [name for name in configured.destinations if not self.selected or name in self.selected]

    async def _require_certificate_for_delivery(self, configured: ConfiguredCertificate) -> PemBundle:
        parts = await self._load_certificate_for_delivery(configured)
        if parts is None:
            raise DestinationProgramFailed("; ".join(self.errors) or f"{configured.identity} is not installed")
        return parts

    async def _load_certificate_for_delivery(self, configured: ConfiguredCertificate) -> PemBundle | None:
        """Return the certificate as the server sent it, its whole chain and the key; None if they can't be delivered.

        They are read from the installed files. If the device generated the key, the certificate comes from the server.
        """
        try:
            if configured.device_key:
                entry = self.context.state_file.entries.get(configured.identity)
                stored = None if entry is None else await self.context.server_client.fetch_certificate(entry)
                if stored is None or has_server_version_regressed(stored.certificate, entry, self.context.unix_now):
                    return None
                parts = PemBundle.from_stored_certificate(stored)
            else:
                parts = await trio.to_thread.run_sync(
                    self.context.certificate_files(configured.identity).read_installed
                )
            if not parts.certificate:
                return None
            _, chain = split_chain(parts.fullchain)
        except (AcmeManagerError, ValueError) as error:
            self.errors.append(f"{configured.identity} can't be delivered: {error}")
            return None
        return attrs.evolve(parts, chain=chain)

    async def _save_delivery_state(self, key: str, delivery: DestinationDeliveryState) -> None:
        await self.context.state_file.apply_change(
            lambda state: state.with_destination_delivery(key, delivery), self.errors
        )


def _build_payload(
    context: RunContext, destination: Destination, configured: ConfiguredCertificate, parts: PemBundle
) -> Mapping[str, object]:
    target = get_target(context.state, destination, configured)
    leaf, _ = split_chain(parts.fullchain)
    return build_program_payload(context.config, configured, attrs.evolve(parts, certificate=leaf), target)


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
        known = context.state.get_destination_delivery(program.destination.name, configured.identity)
        is_confirmed = (
            known.for_version(VersionIdentity.from_pem(parts.certificate)).verified and not known.chain_problem
        )
        wait_seconds = RELOAD_WAIT_SECONDS if just_delivered and not program.destination.apply_within else 0.0
        with isolate_optional_task(OptionalTask.VERIFICATION, context.metrics, CHECK_TIMEOUT_SECONDS) as outcome:
            result = await verify_served_certificate(
                check,
                parts.fullchain,
                name=configured.domain,
                retry_timeout=wait_seconds,
                now=context.server_time,
                trust=await load_trust_store(context.common.certificate_dir),
                confirm=just_delivered or not is_confirmed,
            )
            if result.ok and result.lacks_chain and not gets_chain(program.destination):
                return replace(result, message="", faults=())
            return result
        return make_unverified_result(outcome.failure)
    if avoid_login or not await program.supports_action("verify"):
        return None
    try:
        await program.run_action("verify", **_build_payload(context, program.destination, configured, parts))
    except DestinationProgramFailed as error:  # a failure with a known cause says nothing about the certificate
        return TlsProbeResult(ok=False, unverified=error.cause is not DeliveryFailureCause.UNKNOWN, message=str(error))
    return TlsProbeResult(ok=True)


def _record_success(
    delivery: DestinationDeliveryState, destination: Destination, unix_now: float
) -> DestinationDeliveryState:
    """Return the state after the program has succeeded, in which a destination's `check` may be silent for a while."""
    delivery = delivery.delivered(unix_now)
    if not destination.check:
        return delivery
    return delivery.with_result_awaited(unix_now, apply_within=destination.apply_within)


def _record_failure(
    delivery: DestinationDeliveryState, error: DestinationProgramFailed, unix_now: float, *, is_down: bool
) -> DestinationDeliveryState:
    """Return the state after the program has failed. With `is_down`, the `check` was silent before and afterwards."""
    if is_down:
        return delivery.failed(str(error), DeliveryFailureCause.UNAVAILABLE, unix_now, destination_down=True)
    delivery = delivery.failed(str(error), error.cause, unix_now)
    return delivery.with_result_awaited(unix_now) if isinstance(error, DestinationProgramTimedOut) else delivery


def _apply_probe_result(
    delivery: DestinationDeliveryState,
    destination: Destination,
    probe_result: TlsProbeResult | None,
    unix_now: float,
    *,
    serves_other_certificate: bool,
) -> DestinationDeliveryState:
    delivery = attrs.evolve(delivery, pending_until=0.0)
    if probe_result is None:
        return delivery
    if probe_result.unverified:
        return delivery.not_verified(probe_result.message) if delivery.done else delivery
    if probe_result.ok:
        # A broken chain is only reported: another delivery would have the same result, and may restart the device.
        delivery = attrs.evolve(delivery, chain_problem=probe_result.message)
    is_unapplied = (
        not probe_result.ok
        and bool(probe_result.fingerprint)
        and not is_same_version(probe_result.fingerprint, delivery.offered)
    )
    if destination.apply_within and is_unapplied and delivery.stage is DeliveryStage.DELIVERED:
        delivery = delivery.not_applied_yet(
            probe_result.message,
            unix_now,
            apply_within=destination.apply_within,
            served_expiry=probe_result.not_after.timestamp() if probe_result.not_after else math.inf,
        )
        return attrs.evolve(delivery, awaited_until=delivery.pending_until)
    if probe_result.ok or (serves_other_certificate and delivery.stage is DeliveryStage.DELIVERED):
        delivery = attrs.evolve(delivery, awaited_until=0.0)  # the result is known
    fault = "" if probe_result.ok else probe_result.message
    return delivery.with_verification_result(fault, unix_now, serves_other_certificate=serves_other_certificate)
