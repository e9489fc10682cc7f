"""Plans `acme-manager-client run-hooks`, which tests the deploy hooks before a renewal depends on them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.hooks.command import HookCommand
from acme_manager.agent.state.model import LocalDeploymentState, group_deployments_by_command


class HookTrial(msgspec.Struct, frozen=True, kw_only=True):
    """The commands to run, in order, and the reason for skipping each other certificate, by its identity."""

    identities_by_command: Mapping[HookCommand, Sequence[str]]
    skip_reasons: Mapping[str, str]


def plan_hook_trial(config: AgentConfig, identities: Sequence[str]) -> HookTrial:
    """Return the commands that would follow a renewal of these certificates. Blocks."""
    common = config.common
    own_commands = {identity: entry.post_cmd_run for identity, entry in config.certificates_by_identity.items()}
    export_commands = {
        entry.identity: [export.post_cmd_run for export in entry.exports if export.post_cmd_run]
        for entry in config.certificates
    }
    skip_reasons = {}
    for identity in identities:
        if not (own_commands.get(identity) or export_commands.get(identity) or common.post_cmd_run):
            skip_reasons[identity] = "no post_cmd_run is configured"
        elif not common.cmd_enabled:
            skip_reasons[identity] = "cmd_enabled is not set"
        elif common.certificate_dir is None or not get_certificate_paths(common, identity).certificate.exists():
            skip_reasons[identity] = "the certificate is not installed"
    deployments = {identity: LocalDeploymentState() for identity in identities if identity not in skip_reasons}
    hooks_by_command = group_deployments_by_command(deployments, own_commands, common.post_cmd_run)
    identities_by_command = {
        HookCommand(text=text, timeout=common.post_cmd_timeout, shell=common.cmd_shell): list(hooks_by_identity)
        for text, hooks_by_identity in hooks_by_command.items()
        if text and hooks_by_identity
    }
    for identity in deployments:
        for text in export_commands.get(identity, ()):
            command = HookCommand(text=text, timeout=common.post_cmd_timeout, shell=common.cmd_shell)
            if identity not in identities_by_command.setdefault(command, []):
                identities_by_command[command].append(identity)
    return HookTrial(identities_by_command=identities_by_command, skip_reasons=skip_reasons)
