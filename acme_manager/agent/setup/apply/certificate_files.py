"""Has the agent install the files of the certificates that a command gives to the host."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import attrs

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.run.runner import UNREACHABLE, AgentRunResult
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.certificate import Certificate


def install_certificate_files(host: HostEnroller, entries: Sequence[EnrolledEntry], config: str) -> AgentRunResult:
    """Write the agent's configuration, and have the agent install the certificates' files. Raises Conflict."""
    host.places.write_config(config)
    # No site can serve a certificate that has no files yet.
    unconfigured = [entry.identity for entry in entries if not any(map(Path.exists, entry.files))]
    # The setup of an existing destination delivers next, and each delivery may restart the device.
    outcome = attrs.evolve(host, delivers=False).run_agent_once(unconfigured)
    if outcome.exit_code == UNREACHABLE:
        raise Conflict(
            f"the agent can't get its certificates from the server: {outcome.problems[-1]}\nThis command has reached "
            f"the server at {host.url}. Check the agent's URL, TLS and proxy settings in {host.places.defaults}."
        )
    return outcome


def require_installed(
    host: HostEnroller, outcome: AgentRunResult, entry: EnrolledEntry, required_files: Sequence[str]
) -> None:
    """Raise Conflict unless an agent run has installed the entry's certificate."""
    installed = find_server_certificate(outcome, entry.identity)
    if installed and installed.key != entry.certificate_key:
        raise Conflict(
            f"the entry '{entry.identity}' installs {installed.key} instead of {entry.certificate_key}, so "
            "nothing else was changed: run a new install command"
        )
    key_file = get_certificate_paths(host.places.load_common_section(), entry.identity).key
    if not all(Path(path).exists() for path in required_files or [str(key_file)]):
        message = "the certificate could not be installed, so nothing else was changed:"
        raise Conflict("\n".join((message, *outcome.problems)))


def find_server_certificate(outcome: AgentRunResult, identity: str) -> Certificate | None:
    """Return the certificate that an agent run has found for an entry."""
    steps = (result.step for result in outcome.step_results)
    return next((step.server_certificate for step in steps if step.identity == identity), None)
