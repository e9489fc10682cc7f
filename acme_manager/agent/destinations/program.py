"""Runs the program of a destination, and checks destinations for `--config-check`."""

from __future__ import annotations

import hashlib
import json
import stat
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import trio
from cryptography import x509
from prometheus_client import CollectorRegistry

from acme_manager.agent.config.destination_checks import describe_missing_variables, find_catalogue_entry
from acme_manager.agent.config.model import (
    FILE_REFERENCE_PREFIX,
    AgentConfig,
    ConfiguredCertificate,
    Destination,
    get_certificate_names,
)
from acme_manager.agent.destinations.pkcs12 import build_pkcs12_field, generate_pkcs12_defaults, read_legacy_setting
from acme_manager.agent.state.model import (
    DeliveryFailureCause,
    DeliveryTarget,
)
from acme_manager.common.config.plugins import Plugin
from acme_manager.common.errors import AGENT_LOG_HINT, AcmeManagerError, InvalidRequest, ValidationError
from acme_manager.common.plugin_runner import (
    SHIPPED_PLUGIN_INTERPRETER,
    PluginFailed,
    PluginMetrics,
    PluginRunner,
    extract_string_items,
    locate_shipped_plugin,
)
from acme_manager.common.sandbox.program import ProgramRefused
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.common.util.files import describe_error_without_errno, read_single_value_file
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import (
    compute_public_key_pin,
    encode_public_key_info,
    encryption_to_key_type,
    find_x509_extension,
    parse_csr,
    parse_leaf_certificate,
)
from acme_manager.domain.text.sanitize import normalize_pasted_csr

_PROTOCOL_VERSION = 1
MAX_CONCURRENT_PROGRAMS = 4
STATE_FIELD = "state"  # of a `deploy` request and its response
# Users install the libraries of these programs for a Python in PATH.
PROGRAMS_NEEDING_LIBRARIES = ("aws-acm", "azure-key-vault", "google-certificate-manager", "redfish")
_KEY_USAGES = ("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement")


class DestinationProgramFailed(AcmeManagerError):
    """A destination's program could not perform the requested action. The program may still have saved a state."""

    def __init__(
        self, message: str, cause: DeliveryFailureCause = DeliveryFailureCause.UNKNOWN, program_state: object = None
    ) -> None:
        super().__init__(message)
        self.cause = cause
        self.program_state = program_state


class DestinationProgramTimedOut(DestinationProgramFailed):
    """A destination's program was killed at its timeout. The destination may still complete the action."""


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
            plugin = await self._load_plugin_settings()
            read_legacy_setting(plugin.env)
            unmet_requirements = await self.runner.check_requirements(plugin, self._interpreter)
            return unmet_requirements or describe_missing_variables(self.destination)
        except (OSError, ValueError) as error:
            return _describe_start_error(error)

    async def deliver_certificate(self, payload: Mapping[str, object]) -> object:
        """Run the program's `deploy` action, and return the state that it saves, if any.

        Raises DestinationProgramFailed.
        """
        device = find_catalogue_entry(self.destination)
        try:
            return (await self.run_action("deploy", **payload)).get(STATE_FIELD)
        except DestinationProgramFailed as error:
            if device is None or not (device.acmesh_hook and device.limitations):
                raise
            raise type(error)(
                f"{error} (check the limits of {device.name}: {device.limitations})",
                error.cause,
                error.program_state,
            ) from None

    async def run_action(self, action: str, **payload: object) -> Mapping[str, Any]:
        """Run one action of the program, and return its JSON output. Raises DestinationProgramFailed."""
        with _translating_plugin_errors():
            plugin = await self._load_plugin_settings()
            if action == "deploy":
                payload |= await trio.to_thread.run_sync(build_pkcs12_field, payload, plugin.env)
            document = json.dumps({"version": _PROTOCOL_VERSION, "action": action, **payload}).encode()
            result = await self.runner.run(
                plugin, action, [action], document, interpreter=self._interpreter, secret_field=STATE_FIELD
            )
        if result.returncode:
            message = result.output.get("error") or (
                f"the destination's program exited with code {result.returncode}; {AGENT_LOG_HINT}"
            )
            cause = str(result.output.get("cause"))
            raise DestinationProgramFailed(
                str(message),
                DeliveryFailureCause(cause) if cause in set(DeliveryFailureCause) else DeliveryFailureCause.UNKNOWN,
                result.output.get(STATE_FIELD),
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
        return () if "/" in program or program in PROGRAMS_NEEDING_LIBRARIES else SHIPPED_PLUGIN_INTERPRETER


def file_changed_at(path: Path) -> float:
    """Return when a file was last written or replaced, in Unix seconds; 0 if the file does not exist."""
    with suppress(OSError):
        file_stat = path.stat()
        return max(file_stat.st_mtime, file_stat.st_ctime) if stat.S_ISREG(file_stat.st_mode) else 0.0
    return 0.0


def _describe_start_error(error: OSError | ValueError) -> str:
    if not isinstance(error, OSError):
        return str(error)
    message = f"the destination's program can't be started: {describe_error_without_errno(error)}"
    if error.filename:
        return f"{message}; check that the file exists and that the agent's user can read it"
    return message


@contextmanager
def _translating_plugin_errors() -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise DestinationProgramFailed(_describe_start_error(error), DeliveryFailureCause.CREDENTIALS) from None
    except PluginFailed as error:
        if isinstance(error.__cause__, trio.TooSlowError):
            raise DestinationProgramTimedOut(str(error)) from None
        refused_to_start = isinstance(error.__cause__, ProgramRefused)
        raise DestinationProgramFailed(
            str(error), DeliveryFailureCause.CREDENTIALS if refused_to_start else DeliveryFailureCause.UNKNOWN
        ) from None


async def find_unverifiable_destinations(destinations: Mapping[str, Destination]) -> tuple[ValidationError, ...]:
    """Return a `--config-check` error for each destination whose deliveries can't be verified."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    message = "has no 'check', so deliveries to this destination can't be verified: add 'check: host:port'"
    errors = []
    for index, destination in enumerate(destinations.values()):
        if not destination.check and not await DestinationProgram(destination, runner).supports_action("verify"):
            errors.append(ValidationError(f"destinations[{index}]", message))
    return tuple(errors)


async def find_broken_destination_programs(destinations: Mapping[str, Destination]) -> tuple[ValidationError, ...]:
    """Start the program of each destination, and return a `--config-check` error for each that can't work."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    programs = [DestinationProgram(destination, runner) for destination in destinations.values()]
    errors = await map_concurrently(
        DestinationProgram.find_setup_error, programs, max_concurrency=MAX_CONCURRENT_PROGRAMS
    )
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
    env = generate_pkcs12_defaults(destination.program)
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


def build_program_payload(
    config: AgentConfig, configured: ConfiguredCertificate, parts: PemBundle, target: DeliveryTarget
) -> Mapping[str, object]:
    """Return the fields that describe a certificate in the JSON input of a destination's program."""
    leaf = x509.load_pem_x509_certificate(parts.certificate.encode())
    key_usage = find_x509_extension(leaf, x509.KeyUsage)
    return {
        "name": configured.identity,
        "domain": configured.domain,
        "names": sorted(get_certificate_names(configured)),
        "certificate": parts.certificate,
        "chain": parts.chain,
        "fullchain": parts.certificate + parts.chain,
        "key": parts.key,
        "key_type": read_certificate_key_type(parts.certificate),
        "key_usages": [usage for usage in _KEY_USAGES if key_usage and getattr(key_usage, usage)],
        "extended_key_usages": [oid.dotted_string for oid in find_x509_extension(leaf, x509.ExtendedKeyUsage) or ()],
        "target_domain": target.domain,
        "previous_name": target.identity,
        "previous_names": target.names,
        "key_pins": [*target.key_pins, compute_public_key_pin(encode_public_key_info(leaf))],
        "other_certificates": [
            entry.identity
            for entry in config.certificates
            if entry.destinations and entry.identity != configured.identity
        ],
    }


def read_certificate_key_type(certificate: str) -> str:
    """Return the type of a certificate's key, as in the configuration: `rsa2048`, `ec256`."""
    return encryption_to_key_type(parse_leaf_certificate(certificate).encryption)
