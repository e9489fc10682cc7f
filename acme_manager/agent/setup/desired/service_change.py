"""The desired state of `service update`, and the choice of a service's new certificate."""

from __future__ import annotations

import re
from collections.abc import Mapping

from acme_manager.agent.config.model import AgentConfig, Destination
from acme_manager.agent.config.services import LocalService
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.journal.changes import ChangeMetadata, CommandKind
from acme_manager.agent.setup.targets.dialogue import CHANGE_MARK
from acme_manager.agent.setup.targets.model import TargetPlan
from acme_manager.agent.setup.targets.remote.existing import list_delivered_entries
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.common.errors import Conflict, NotFound
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.service_snippets import get_entry_file_stem


def build_state_with_changed_service(name: str, title: str, service: TargetPlan, *, local_key: str) -> DesiredState:
    """Return the state in which a service has new settings. `local_key` is its key so far; empty for a destination."""
    changes = [line for line in service.summary if line.startswith(CHANGE_MARK)]
    description = "\n".join([f"the change of {name}, which was:", *changes])
    command = ChangeMetadata(
        kind=CommandKind.SERVICE_UPDATE, name=title, description=description, changed_service=local_key
    )
    return DesiredState(command=command, service=service)


def get_certificate_identity(service: LocalService | Destination, config: AgentConfig) -> str:
    """Return the service's certificate. A destination's first certificate tests the change; empty if there is none."""
    if isinstance(service, LocalService):
        return service.identity
    return next((entry.identity for entry in list_delivered_entries(config, service.name)), "")


def select_certificate(reference: str, enrollments: Mapping[str, HostEnrollment]) -> str:
    """Return the identity of the certificate with this identity, or with this name or domain. Raises NotFound."""
    if reference in enrollments:
        return reference
    matches = [
        identity
        for identity, enrollment in enrollments.items()
        if reference in {enrollment.entry["domain"], get_entry_file_stem(enrollment.entry)}
    ]
    if len(matches) == 1:
        return matches[0]
    problem = f"'{reference}' does not identify a certificate that this host has installed and can read"
    if not reference:
        problem = "the destination has no certificate"
    choice = f"Set --certificate to one of {', '.join(enrollments)}. " if enrollments else ""
    raise NotFound(f"{problem}. {choice}To switch to a new certificate, run its install command with --replace")


def find_switchable_web_server(service: LocalService, identity: str) -> str:
    """Return the web server of an entry's service, whose sites can get the certificate `identity`. Raises Conflict."""
    words = {service.name, *re.split(r"\W+", service.hook)}
    for name, server in WEB_SERVERS.items():
        if words & {name, *server.process_names}:
            return name
    raise Conflict(
        f"{service.name} reads files that are named after its certificate, and the agent can't edit that "
        f"service's configuration: run the install command of {identity} for the service"
    )


def require_shared_name(enrollments: Mapping[str, HostEnrollment], old_identity: str, new_identity: str) -> None:
    """Raise Conflict if a service's new certificate has none of the names of its old certificate."""
    old = enrollments.get(old_identity)
    new_names = enrollments[new_identity].names
    if old is None or any(is_name_covered(new_names, name) for name in old.names):
        return
    if not any(is_name_covered(old.names, name) for name in new_names):
        raise Conflict(f"{new_identity} has none of the names of {old_identity}: choose another --certificate")
