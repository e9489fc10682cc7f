"""Renews certificates now, including imported certificates that the server doesn't have yet."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec
from msgspec.structs import replace

from acme_manager.agent.operations.selection import (
    KnownCertificates,
    require_certificate_names,
    select_certificates_by_name,
)
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.server.client import build_request_from_config
from acme_manager.agent.state.matching import certificate_identity
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.certificate import Certificate


class ImportedRenewalFailed(AcmeManagerError):
    """The server did not obtain a new certificate. The imported one stays installed, and is retried once it is due."""


class RenewalResult(msgspec.Struct, frozen=True, kw_only=True):
    """The new version of a certificate, and the problems of its installation."""

    certificate: Certificate
    problems: Sequence[str] = ()
    awaits_installation: bool = False  # a later run installs the new version on this host


def select_for_renewal(known: KnownCertificates, names: Sequence[str]) -> Collection[str]:
    """Return the identities of the named certificates. Raises NotFound and InputRejected."""
    imported = {
        identity: entry
        for identity, entry in known.state_file.entries.items()
        if entry.imported and identity in known.config.certificates_by_identity
    }
    renewable: dict[str, Certificate | CertificateStateEntry] = {**imported, **known.on_server}
    selected = select_certificates_by_name(renewable, require_certificate_names(names))
    known.refuse_installed_certificates("renew", selected)
    return selected.keys()


async def renew_certificate(runner: AgentRunner, known: KnownCertificates, identity: str) -> RenewalResult:
    """Renew a certificate that `select_for_renewal` has returned. Raises AcmeManagerError."""
    if identity not in known.on_server:
        certificate, problems = await _renew_imported_certificate(runner, identity)
        return RenewalResult(certificate=certificate, problems=problems)
    stored = await known.server_client.renew_certificate(known.on_server[identity])
    is_used_here = identity in known.state_file.entries or identity in known.config.certificates_by_identity
    return RenewalResult(certificate=stored.certificate, awaits_installation=is_used_here)


async def _renew_imported_certificate(runner: AgentRunner, identity: str) -> tuple[Certificate, Sequence[str]]:
    """Order and install a successor of an imported certificate now. Return the successor and the run's problems.

    The server first runs a preflight check, which costs no order. Raises ImportedRenewalFailed.
    """
    async with runner.prepare_run(order_now=identity) as prepared:
        server_client = prepared.context.server_client
        configured = prepared.context.config.certificates_by_identity[identity]
        if not runner.flags.yes:
            preflight_errors = await server_client.list_preflight_failures(
                build_request_from_config(configured, prepared.context.common)
            )
            if preflight_errors:
                raise ImportedRenewalFailed(
                    f"nothing was ordered, because the preflight check failed: {'; '.join(preflight_errors)}. To "
                    "order anyway, add --yes"
                )
        steps = [step for step in prepared.steps if step.identity == identity]
        result = await runner.apply_plan(replace(prepared, steps=steps))
        for certificate in await server_client.list_certificates():
            if certificate_identity(certificate) == identity:
                return certificate, result.problems
        pending_message = "the CA is still issuing the new certificate, which a later run of the agent installs"
        raise ImportedRenewalFailed(
            f"{'; '.join(result.problems) or pending_message}. The imported certificate stays installed"
        )
