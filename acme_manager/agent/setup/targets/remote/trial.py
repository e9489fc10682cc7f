"""Tests a destination's prerequisites and login, before this host is enrolled and can read the certificate."""

from __future__ import annotations

from datetime import timedelta

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client import CollectorRegistry

from acme_manager.agent.config.model import AgentConfig, ConfiguredCertificate, Destination
from acme_manager.agent.destinations.program import (
    PROGRAMS_NEEDING_LIBRARIES,
    DestinationProgram,
    DestinationProgramFailed,
    build_program_payload,
)
from acme_manager.agent.setup.targets.model import TargetRequest
from acme_manager.agent.state.model import DeliveryTarget
from acme_manager.common.errors import Conflict
from acme_manager.common.plugin_runner import PluginMetrics, PluginRunner, extract_string_items
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import KeyType, build_x509_name, generate_private_key, key_to_pem

_PROGRAMS_WITH_UNSAFE_PREVIEW = ("ansible",)  # a task with `check_mode: false` would install the placeholder
_SDK_NOTE = "The setup sets PATH for /opt/acme-manager-sdk itself. On Debian, venv needs `apt install python3-venv`."
_RERUN_ADVICE = "Nothing was changed. Fix the cause, and run the same command again."


async def require_prerequisites(destination: Destination) -> None:
    """Raise Conflict if this host lacks a tool or a library that the destination's program needs."""
    description = await _create_program(destination).run_action("describe")
    missing = extract_string_items(description.get("missing"))
    if missing:
        notes = [_SDK_NOTE] if destination.program in PROGRAMS_NEEDING_LIBRARIES else []
        raise Conflict("\n".join((*missing, *notes, _RERUN_ADVICE)))


async def preview_delivery(
    request: TargetRequest, config: AgentConfig, destination: Destination, recorded: DeliveryTarget | None
) -> str:
    """Log in with a placeholder certificate, and return what a delivery would do. Raises Conflict."""
    program = _create_program(destination)
    setup_error = await program.find_setup_error()
    if setup_error:
        raise Conflict(f"{destination.name}: {setup_error}\n{_RERUN_ADVICE}")
    if destination.program in _PROGRAMS_WITH_UNSAFE_PREVIEW or not await program.supports_action("preview"):
        return "Only a delivery can test this login. If the delivery fails, the login is not saved."
    enrollment = request.enrollment
    configured = ConfiguredCertificate(
        install=request.entry.identity,
        issuer=enrollment.entry["issuer"],
        domain=enrollment.entry["domain"],
        san=",".join(enrollment.names),
    )
    target = recorded or DeliveryTarget(identity=configured.identity, domain=configured.domain)
    payload = dict(build_program_payload(config, configured, _create_placeholder(), target))
    payload["key_type"] = enrollment.key_type.lower()
    del payload["key_usages"]  # unknown until this host can read the certificate
    try:
        output = await program.run_action("preview", **payload)
    except DestinationProgramFailed as error:
        raise Conflict(f"the test of {destination.name} failed: {error}\n{_RERUN_ADVICE}") from None
    return f"The login works. A delivery {output.get('would', 'would replace the certificate')}."


def _create_program(destination: Destination) -> DestinationProgram:
    return DestinationProgram(destination, PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock()))


def _create_placeholder() -> PemBundle:
    key = generate_private_key(KeyType.EC256)
    name = build_x509_name("ACME Manager login test")
    now = SystemClock().now()
    certificate = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now,
        not_valid_after=now + timedelta(hours=1),
    ).sign(key, SHA256())
    return PemBundle(certificate=certificate.public_bytes(Encoding.PEM).decode(), chain="", key=key_to_pem(key))
