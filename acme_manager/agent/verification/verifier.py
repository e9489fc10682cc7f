"""Verifies after each run which certificates are served: by the servers in `check`, and by this host's services.

All of this is optional work. An error or a timeout leaves certificates "not verified", and never fails the run.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from shlex import quote

import msgspec
import structlog
import trio

from acme_manager.agent.commands import Command, run_command
from acme_manager.agent.config.model import ClientConfig, CommonSection, WantedCertificate
from acme_manager.agent.files.layout import Paths, paths_of
from acme_manager.agent.metrics import ClientMetrics
from acme_manager.agent.optional_work import OptionalTask, isolated
from acme_manager.agent.verification.installed import Installed
from acme_manager.agent.verification.listeners import Listener, Readers, Service
from acme_manager.agent.verification.probe import PAUSE, RELOAD, Leaf, ProbeResult, parse_check, probe
from acme_manager.agent.verification.service_config import OtherFiles
from acme_manager.agent.verification.services import Sight, Sights
from acme_manager.domain.request import listed
from acme_manager.domain.verification import NameStatus, covers
from acme_manager.util.concurrency import in_folder, together

_log = structlog.get_logger(__name__)

CHECK_TIMEOUT_SECONDS = 180.0  # for one certificate; mail servers may delay their greeting by a minute
_HOST_TIMEOUT_SECONDS = 60.0  # for all services of this host
_FILES_TIMEOUT_SECONDS = 10.0
_SYSTEMCTL_TIMEOUT_SECONDS = 10.0
_MAX_CONCURRENT_CHECKS = 8
_RELOAD_COMMAND = "systemctl reload"
_USE_INSTALLED_FILES = "configure it to use the files in certificate_dir"

SightsByIdentity = Mapping[str, Sequence[Sight]]


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one verification, by identity. A certificate that no service serves has no result."""

    checked: Mapping[str, ProbeResult]  # at the servers in `check`
    on_host: Mapping[str, ProbeResult]  # at the services that the agent found itself
    not_revocable: frozenset[str]  # a service serves a predecessor of these certificates, or may do so
    discovery_complete: bool = False  # all services and files were inspected for unmanaged certificates

    @property
    def results(self) -> dict[str, ProbeResult]:
        """The worst result for each certificate."""
        results = dict(self.checked)
        for identity, result in self.on_host.items():
            results[identity] = worst([results.get(identity, result), result])
        return results

    @property
    def problems(self) -> dict[str, str]:
        """The reason why clients don't get a good certificate, by identity. Unverified certificates are left out."""
        problems = {}
        for identity, result in self.results.items():
            if result.wrong:
                problems[identity] = result.why
            elif result.status is NameStatus.EXPIRED:
                problems[identity] = (
                    f"the installed certificate is in use, but expired on {result.not_after:%Y-%m-%d %H:%M} UTC. "
                    f"Renew it: acme-manager-client renew {quote(identity)}"
                )
        return problems


def worst(results: Iterable[ProbeResult]) -> ProbeResult:
    """Return the worst result: a fault, else a server that could not be verified, else a warning."""
    return max(
        results, key=lambda result: (result.wrong, result.status is NameStatus.EXPIRED, result.unseen, bool(result.why))
    )


def not_verified(reason: str) -> ProbeResult:
    """Return the result for a certificate whose verification failed."""
    return ProbeResult(ok=False, unseen=True, why=reason)


class Verifier:
    """Verifies deployments and discovers unmanaged certificates. Caches the services' responses between runs."""

    def __init__(self, metrics: ClientMetrics) -> None:
        self.sights = Sights()
        self._metrics = metrics
        self._other_files = OtherFiles()
        self._unmanaged: Mapping[str, Leaf] = {}  # by file
        self._readers = Readers(self._on_read)
        self._just_read: set[str] = set()  # certificates that a service with a predecessor has opened
        self._reloads: set[tuple[str, Leaf]] = set()  # commands that have run, and for which version
        self._with_metric: set[str] = set()
        self._wake: Callable[[], None] = lambda: None

    async def listen(self, wake: Callable[[], None]) -> None:
        """Until cancelled, `wake` the agent when a service with an outdated certificate reads the new certificate."""
        self._wake = wake
        with isolated(OptionalTask.DISCOVERY, self._metrics, math.inf):
            await self._readers.run()

    def _on_read(self, service: Service, identity: str) -> None:
        if self.sights.note_reading(service, identity):
            self._just_read.add(identity)
            self._wake()

    async def verify(
        self,
        config: ClientConfig,
        identities: Collection[str],
        now: datetime,
        *,
        changed: Collection[str] = (),
        may_reload: bool = False,
    ) -> Verification:
        """Verify the certificates with these identities, and update the metrics. Never raises.

        Services get a moment to serve certificates that have just `changed`. With `may_reload`, the setting `reload`
        applies.
        """
        common = config.common
        with_check = [
            certificate for certificate in config.certificates if certificate.check and common.certificate_dir
        ]
        if not (with_check or common.verify or common.discover):
            self._metrics.served.forget_others()
            return Verification(checked={}, on_host={}, not_revocable=frozenset())
        leaves: Mapping[str, Leaf] = {}
        task = OptionalTask.VERIFICATION if with_check or common.verify else OptionalTask.DISCOVERY
        with isolated(task, self._metrics, _HOST_TIMEOUT_SECONDS) as outcome:
            leaves = await self._read_installed(common, identities)
        run_check = partial(self._run_check, common=common, neighbors=leaves.values(), changed=changed, now=now)
        results = await together(run_check, with_check, at_once=_MAX_CONCURRENT_CHECKS)
        checked = {
            certificate.identity: result for certificate, result in zip(with_check, results, strict=True) if result
        }
        not_revocable = {identity for identity, result in checked.items() if result.unseen}
        on_host: Mapping[str, ProbeResult] = {}
        files_read = False
        if not common.discover:
            self._unmanaged = {}
        elif not outcome.failure:
            files_read = await self._discover_files(common)
        if common.verify and not outcome.failure:
            verified = {identity for identity, result in checked.items() if result.ok}
            reload = may_reload and common.reload and common.cmd_enabled
            # Each step has its own timeout, so that a reload command is never interrupted early.
            with isolated(OptionalTask.VERIFICATION, self._metrics, math.inf) as outcome:
                installed = Installed(leaves, self._unmanaged, now)
                on_host = await self._verify_host(common, installed, changed, verified, reload=reload)
                not_revocable |= self.sights.old
        elif common.discover and not outcome.failure:
            with isolated(OptionalTask.DISCOVERY, self._metrics, _HOST_TIMEOUT_SECONDS) as outcome:
                await self.sights.look(Installed(leaves, self._unmanaged, now))
        if common.verify and outcome.failure:
            on_host = {identity: not_verified(outcome.failure) for identity in identities if identity not in checked}
            not_revocable |= set(identities)
        verification = Verification(
            checked=checked,
            on_host=on_host,
            not_revocable=frozenset(not_revocable),
            discovery_complete=files_read and not outcome.failure,
        )
        self._update_metrics(config, verification)
        return verification

    async def users(self, common: CommonSection, identities: Collection[str]) -> Mapping[str, str]:
        """Return why each certificate may be in use on this host and must not be deleted, by identity."""
        if not (common.verify and common.certificate_dir and identities):
            return {}
        reasons: dict[str, str] = {}
        with isolated(OptionalTask.VERIFICATION, self._metrics, _HOST_TIMEOUT_SECONDS) as outcome:
            leaves = await self._read_installed(common, identities)
            fresh_prober = Sights(self.sights.readings)  # cached responses may be out of date
            for identity, observations in (await fresh_prober.look(Installed(leaves, {}))).items():
                for observation in observations:
                    if _is_version_of(observation, leaves[identity]):
                        reasons.setdefault(
                            identity,
                            f"{observation.listener} still serves the certificate: configure that service to use "
                            "another certificate",
                        )
        if outcome.failure:
            return dict.fromkeys(identities, f"a service may still use the certificate ({outcome.failure})")
        return reasons

    async def _run_check(
        self,
        wanted: WantedCertificate,
        *,
        common: CommonSection,
        neighbors: Collection[Leaf],
        changed: Collection[str],
        now: datetime,
    ) -> ProbeResult | None:
        """Probe the servers in a certificate's `check`. Return None if the certificate is not installed."""
        results: list[ProbeResult] = []
        with isolated(OptionalTask.VERIFICATION, self._metrics, CHECK_TIMEOUT_SECONDS) as outcome:
            try:
                expected = await in_folder(Verifier, _read_pem, paths_of(common, wanted.identity), patience=math.inf)
            except FileNotFoundError:
                return None
            retry_timeout = RELOAD if wanted.identity in changed else 0.0
            verify = partial(
                probe, expected=expected, name=wanted.domain, patience=retry_timeout, neighbors=neighbors, now=now
            )
            results = await together(verify, [parse_check(address) for address in wanted.check.split()])
        if outcome.failure:
            return not_verified(outcome.failure)
        result = worst(results)
        if not result.ok:
            event = "certificate is not served" if result.wrong else "certificate is not verified"
            _log.warning(event, certificate=wanted.identity, check=wanted.check, err=result.why, told="not_served")
        return result

    async def _read_installed(self, common: CommonSection, identities: Collection[str]) -> Mapping[str, Leaf]:
        def read_and_watch_leaves() -> Mapping[str, Leaf]:
            leaves = {}
            for identity in identities:
                paths = paths_of(common, identity)
                with suppress(OSError, ValueError):  # the run itself reports missing and damaged files
                    leaves[identity] = Leaf.installed(_read_pem(paths))
                    self._readers.watch(identity, paths.every())
            return leaves

        return await in_folder(Verifier, read_and_watch_leaves, patience=math.inf)

    async def _discover_files(self, common: CommonSection) -> bool:
        """Read the unmanaged certificates in service configurations.

        On failure, keep the last result and return False.
        """
        with isolated(OptionalTask.DISCOVERY, self._metrics, _FILES_TIMEOUT_SECONDS) as outcome:
            leaves_by_file = await in_folder(
                OtherFiles, self._other_files.read, common.certificate_dir, patience=math.inf
            )
            self._unmanaged = dict(leaves_by_file)
        return not outcome.failure

    async def _verify_host(
        self,
        common: CommonSection,
        installed: Installed,
        changed: Collection[str],
        verified: Collection[str],
        *,
        reload: bool,
    ) -> Mapping[str, ProbeResult]:
        expected = {*changed, *self._just_read}
        self._just_read.clear()
        observations = await self._wait_for(installed, expected, verified)
        reloaded = await self._reload(common, installed, observations) if reload else ()
        if reloaded:
            observations = await self._wait_for(installed, reloaded, verified)
        return {
            identity: await _summarize(observed, installed.leaves[identity])
            for identity, observed in observations.items()
        }

    async def _wait_for(
        self, installed: Installed, expected: Collection[str], verified: Collection[str]
    ) -> SightsByIdentity:
        """Probe until services serve the `expected` certificates, or RELOAD_WAIT_SECONDS pass. Raises TooSlowError."""
        deadline = trio.current_time() + RELOAD
        delay = PAUSE
        while True:
            with trio.fail_after(_HOST_TIMEOUT_SECONDS):
                observations = await self.sights.look(installed, expected, verified)
            waiting = any(
                not observation.current for identity in expected for observation in observations.get(identity, ())
            )
            if not waiting or trio.current_time() + delay > deadline:
                return observations
            await trio.sleep(delay)
            delay *= 2

    async def _reload(self, common: CommonSection, installed: Installed, sights: SightsByIdentity) -> Collection[str]:
        """Reload each unit once for each version that it doesn't serve yet. Return the identities concerned."""
        identities_by_command: dict[str, list[str]] = {}
        for identity, observed in sights.items():
            for listener in dict.fromkeys(observation.listener for observation in observed if observation.needs_reload):
                command = await remedy_for(listener)
                reload_key = command, installed.leaves[identity]
                if command.startswith(_RELOAD_COMMAND) and reload_key not in self._reloads:
                    self._reloads.add(reload_key)
                    identities_by_command.setdefault(command, []).append(identity)
        for command, identities in identities_by_command.items():
            error = await run_command(Command(text=command, timeout=common.post_cmd_timeout), identities, os.environ)
            if error:
                self._reloads -= {(command, installed.leaves[identity]) for identity in identities}  # for a retry
                _log.warning(
                    "service reload failed, so the service still serves an old certificate; fix the cause in the err "
                    "field, then reload the service",
                    err=error,
                    told="old_served",
                )
            else:
                _log.info(
                    "service reloaded, because it still served an old certificate",
                    command=command,
                    certificates=identities,
                )
        return {identity for identities in identities_by_command.values() for identity in identities}

    def _update_metrics(self, config: ClientConfig, verification: Verification) -> None:
        """Set the metrics of the certificates that have a result, or had one earlier."""
        results = verification.results
        self._with_metric |= results.keys()
        for certificate in config.certificates:
            if certificate.identity in self._with_metric:
                result = results.get(certificate.identity, not_verified(""))
                self._metrics.served.tell(
                    certificate.issuer, certificate.name, certificate.domain, unseen=result.unseen, ok=result.ok
                )
        self._metrics.served.forget_others()


def _read_pem(paths: Paths) -> str:
    """Return an installed certificate with its chain. Blocks. Raises OSError."""
    return paths.certificate.read_text() + (paths.chain.read_text() if paths.chain.exists() else "")


def _is_version_of(sight: Sight, installed: Leaf) -> bool:
    """Return True if a service probably got its certificate from the files of the installed certificate."""
    has_same_names_and_key_type = (sight.leaf.names, sight.leaf.key_type) == (installed.names, installed.key_type)
    return sight.current or (has_same_names_and_key_type and sight.leaf.begins < installed.begins)


async def _summarize(sights: Sequence[Sight], installed: Leaf) -> ProbeResult:
    """Combine the observations for the names of one certificate, with one message for each faulty service."""
    faults = sorted((observation for observation in sights if not observation.current), key=_severity)
    if not faults:
        warnings = dict.fromkeys(installed.lacks(observation.leaf, observation.listener) for observation in sights)
        message = "; ".join(filter(None, warnings))
        return ProbeResult(
            ok=True, status=sights[0].status, why=message, serial=installed.serial, not_after=installed.ends
        )
    by_service: dict[str, Sight] = {}
    for fault in faults:
        by_service.setdefault(str(fault.listener), fault)
    messages = [await _describe_fault(fault) for fault in by_service.values()]
    first = faults[0]
    return ProbeResult(
        ok=False,
        status=first.status,
        foreign=first.status is NameStatus.FOREIGN,
        why="; ".join(messages),
        serial=first.leaf.serial,
        not_after=first.leaf.ends,
    )


def _severity(sight: Sight) -> tuple[bool, datetime]:
    """Sort predecessors first, beginning with the earliest expiry."""
    return not sight.needs_reload, sight.leaf.ends


async def _describe_fault(sight: Sight) -> str:
    served = sight.leaf
    if sight.status is NameStatus.FOREIGN:
        if not covers(served.names, sight.name):
            description = f"the certificate of {listed(sorted(served.names))}"
        elif served.self_signed:
            description = "a self-signed certificate"
        else:
            description = f"an unmanaged certificate (serial {served.serial})"
        return f"{sight.listener} serves {description} for {sight.name}: {_USE_INSTALLED_FILES}"
    return (
        f"{sight.listener} serves an {sight.status} certificate for {sight.name}, valid until "
        f"{served.ends:%Y-%m-%d %H:%M} UTC. To fix this: {await remedy_for(sight.listener)}; if that doesn't help, "
        f"check the service's log, and {_USE_INSTALLED_FILES}"
    )


async def remedy_for(listener: Listener) -> str:
    """Return the command or instruction that makes a service read its certificate files again."""
    service = listener.service
    if service.container:
        return (
            f"restart container {service.container} (a reload is enough if the container mounts the directory instead "
            "of single files)"
        )
    if not service.unit:
        return f"reload or restart {listener.program}"
    can_reload = b""
    with trio.move_on_after(_SYSTEMCTL_TIMEOUT_SECONDS), suppress(OSError):
        command = ["systemctl", "show", "--property=CanReload", "--value", f"{service.unit}.service"]
        can_reload = (await trio.run_process(command, capture_stdout=True, check=False)).stdout.strip()
    verb = _RELOAD_COMMAND if can_reload == b"yes" else "systemctl restart"
    return f"{verb} {quote(service.unit)}"
