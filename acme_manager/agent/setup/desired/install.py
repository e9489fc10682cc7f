"""The desired states of the install command for a single certificate."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import attrs

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.desired.model import Binding, DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.journal.changes import ChangeMetadata, CommandKind
from acme_manager.agent.setup.targets.local import LocalTargetPlan, plan_local_target
from acme_manager.agent.setup.targets.model import TargetPlan, TargetRequest
from acme_manager.agent.setup.targets.remote.plan import plan_destination
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.common.errors import Conflict
from acme_manager.domain.targets.model import TargetGroup

_PLANNERS: Mapping[TargetGroup, Callable[[TargetRequest], TargetPlan]] = {
    TargetGroup.LOCAL: plan_local_target,
    TargetGroup.REMOTE: plan_destination,
}


def build_state_with_sites(
    facts: HostFacts,
    enrollment: HostEnrollment,
    server: WebServerDriver | None,
    *,
    replaces_exact: bool,
    replaces_other_key_type: bool,
) -> DesiredState:
    """Return the state in which a web server's sites have a certificate. The web server None gets the files."""
    binding = Binding(
        enrollment=enrollment,
        web_servers=[server],
        replaces_exact=replaces_exact,
        replaces_other_key_type=replaces_other_key_type,
    )
    replaced = facts.find_replaced_certificates(enrollment.names) if server else ()
    return _build_install_state(enrollment, replaced, bindings=[binding])


def build_state_with_service(facts: HostFacts, enrollment: HostEnrollment, service: TargetPlan) -> DesiredState:
    """Return the state with a service or destination, and with its certificate unless it gets only roots and CRLs."""
    bindings = [] if enrollment.trusted_issuer else [Binding(enrollment=enrollment)]
    is_verified = isinstance(service, LocalTargetPlan) and bool(service.settings.check)
    replaced = facts.find_replaced_certificates(enrollment.names) if is_verified else ()
    return attrs.evolve(_build_install_state(enrollment, replaced, bindings=bindings), summary=[""], service=service)


def plan_target(request: TargetRequest) -> TargetPlan:
    """Ask the questions for a new or existing service or destination, and plan the changes. Raises AcmeManagerError."""
    target = request.target
    key_type = request.enrollment.key_type
    gets_certificate = request.is_install or request.replaces_certificate
    if gets_certificate and key_type and not target.accepts_key_type(key_type):
        raise Conflict(
            f"{target.name} does not support this certificate's {key_type} key, so nothing was changed. Change the "
            f"certificate's key type to {target.key_types[0]}, and run the command again"
        )
    return _PLANNERS[target.group](request)


def _build_install_state(
    enrollment: HostEnrollment, replaced: Sequence[ClientCertificate], *, bindings: Sequence[Binding]
) -> DesiredState:
    return DesiredState(
        command=ChangeMetadata(kind=CommandKind.INSTALL, name=enrollment.title),
        bindings=bindings,
        replaced_certificates=replaced,
    )
