"""The question "What will use the certificate?", and the answer for the selected target."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID, list_offered_targets, require_target
from acme_manager.domain.targets.instructions import explain_obstacle, is_installable
from acme_manager.domain.targets.model import Guide, Target, TargetGroup
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.hosts.targets import build_target_guides
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.web.hosts.client_certificates import is_client_only_certificate

_SCRIPT_TARGET_ID = "script"
_LAPTOP_TARGET_ID = "laptop"
_DEVICE_TARGET_ID = "device"
_AGENT_TARGET_ID = "manual-agent"
_CLIENT_TARGET_ID = "tls-client"


class TargetSection(msgspec.Struct, frozen=True):
    """The targets below a heading of the list."""

    heading: str
    targets: Sequence[Target]
    is_collapsed: bool = False


class TargetChoice(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a certificate's tab Installation. `client_guides` show how to call a service."""

    sections: Sequence[TargetSection]
    selected: Target
    is_for_device: bool
    obstacle: str
    guides: Sequence[Guide]
    client_guides: Sequence[Guide]


def list_target_sections() -> Sequence[TargetSection]:
    """Return all targets, grouped by how they get a certificate."""
    remote_targets = list_offered_targets(TargetGroup.REMOTE)
    appliances = [target for target in remote_targets if target.acmesh_hook]
    return [
        TargetSection("On a Linux host", list_offered_targets(TargetGroup.LOCAL)),
        TargetSection("On another system", [target for target in remote_targets if not target.acmesh_hook]),
        TargetSection("NAS, appliances and more", appliances, is_collapsed=True),
        TargetSection("With its own ACME client", list_offered_targets(TargetGroup.ACME), is_collapsed=True),
        _build_manual_section(),
    ]


def _build_manual_section() -> TargetSection:
    return TargetSection("Manually", list_offered_targets(TargetGroup.DOWNLOAD))


def build_target_choice(
    certificate: Certificate, target_id: str, *, may_enroll: bool, is_for_clients: bool, has_hosts: bool
) -> TargetChoice:
    """Return the targets for a certificate, and the selected target's setup. Raises InvalidRequest."""
    offers_install_command = may_enroll and certificate.is_key_on_server and not is_for_clients
    if not target_id and not has_hosts:
        if not certificate.is_key_on_server:
            target_id = _DEVICE_TARGET_ID
        elif is_for_clients:
            target_id = _LAPTOP_TARGET_ID
    if not target_id and not offers_install_command:
        target_id = _SCRIPT_TARGET_ID
    selected = require_target(target_id)
    return TargetChoice(
        sections=[_build_manual_section()] if is_for_clients else list_target_sections(),
        selected=selected,
        is_for_device=selected.id in {_DEVICE_TARGET_ID, _LAPTOP_TARGET_ID},
        obstacle=explain_obstacle(selected, certificate),
        guides=build_target_guides(selected, certificate),
        client_guides=build_target_guides(require_target(_CLIENT_TARGET_ID), certificate) if is_for_clients else (),
    )


def can_offer_sync(viewer: Viewer, certificate: Certificate, target: Target) -> bool:
    """Return True if a form can let the certificate's host get further certificates. Only web servers have sites."""
    issuers = current_services().hosts.sync_permissions.list_issuers(viewer.get_acting_token(certificate.owner))
    return target.id == DEFAULT_TARGET_ID and certificate.next_issuer in issuers


async def build_guides_with_token(certificate: Certificate, bearer: str, *, is_for_agent: bool) -> Sequence[Guide]:
    """Return the guides for a new token. An agent's secret rotates, so agents and scripts get only their own guides."""
    if not is_installable(certificate):
        return ()
    targets = [require_target(_AGENT_TARGET_ID if is_for_agent else _SCRIPT_TARGET_ID)]
    if await is_client_only_certificate(certificate):
        targets.append(require_target(_CLIENT_TARGET_ID))
    return [guide for target in targets for guide in build_target_guides(target, certificate, bearer)]
