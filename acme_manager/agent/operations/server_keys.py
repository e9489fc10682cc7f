"""Installs a key from the server for entries whose key has been on this host, with root's consent."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence

import trio

from acme_manager.agent.files.host_keys import forget_host_key
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.operations.selection import (
    KnownCertificates,
    require_certificate_names,
    select_certificates_by_name,
)
from acme_manager.agent.run.runner import AgentRunner, AgentRunResult
from acme_manager.common.errors import InputRejected
from acme_manager.domain.hosts.sharing import format_key_move_advice


def select_for_server_key(known: KnownCertificates, names: Sequence[str]) -> Collection[str]:
    """Return the identities of the named certificates. Raises NotFound, and InputRejected unless a key has moved."""
    selected = select_certificates_by_name(known.on_server, require_certificate_names(names))
    for identity, certificate in selected.items():
        if not (known.config.common.certificate_dir and identity in known.state_file.entries):
            raise InputRejected(
                f"this host has not installed {identity}: run the install command from "
                f"`acme-manager host add {shlex.quote(certificate.key)}`"
            )
        if certificate.key_token:  # a consent in advance would also cover a key that nobody has asked for
            raise InputRejected(f"the key of {identity} is still on a host. {format_key_move_advice(certificate)}")
    return selected.keys()


async def install_server_keys(
    runner: AgentRunner, known: KnownCertificates, identities: Collection[str]
) -> AgentRunResult:
    """Record the consent, and run the agent. Raises InputRejected and ConfigInvalid."""
    for identity in identities:
        try:
            await trio.to_thread.run_sync(forget_host_key, get_certificate_paths(known.config.common, identity))
        except PermissionError as error:
            raise InputRejected(f"only root can accept a key from the server ({error}): use sudo") from None
    return await runner.plan_and_apply()
