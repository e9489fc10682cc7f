"""Plans `acme-manager-client run-hooks`, which tests the deploy hooks before a renewal depends on them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import trio

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.hooks.command import HookCommand
from acme_manager.agent.operations.selection import select_certificates_by_name
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.state.local_deployments import build_due_deployment, group_deployments_by_command
from acme_manager.agent.state.matching import complete_install_entries
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.state.state_file import open_state_file


class HookTrial(msgspec.Struct, frozen=True, kw_only=True):
    """The commands to run, in order, and the reason for skipping each other certificate, by its identity."""

    identities_by_command: Mapping[HookCommand, Sequence[str]]
    skip_reasons: Mapping[str, str]


async def plan_hook_trial(runner: AgentRunner, names: Sequence[str]) -> HookTrial:
    """Return the commands for the named certificates, or for all. Raises ConfigInvalid and NotFound."""
    config = (await trio.to_thread.run_sync(runner.load_config)).config
    entries = (await open_state_file(config.common, read_only=True)).entries
    config = complete_install_entries(config, entries, {})
    candidates = dict(entries) if config.installs_all else {}
    for identity, entry in config.certificates_by_identity.items():
        candidates[identity] = CertificateStateEntry(issuer=entry.issuer, domain=entry.domain, name=entry.name)
    identities = list(select_certificates_by_name(candidates, names) if names else candidates)
    return await trio.to_thread.run_sync(_find_hook_commands, config, identities)


def _find_hook_commands(config: AgentConfig, identities: Sequence[str]) -> HookTrial:
    """Return the commands that would follow a renewal of these certificates. Blocks."""
    common = config.common
    services = {service.key: service for service in list_local_services(config)}
    identities_with_hook = {service.identity for service in services.values() if service.hook}
    skip_reasons = {}
    for identity in identities:
        if not (identity in identities_with_hook or common.post_cmd_run):
            skip_reasons[identity] = "no post_cmd_run is configured"
        elif not common.cmd_enabled:
            skip_reasons[identity] = "cmd_enabled is not set"
        elif common.certificate_dir is None or not get_certificate_paths(common, identity).certificate.exists():
            skip_reasons[identity] = "the certificate is not installed"
    identity_by_key = {identity: identity for identity in identities if identity not in skip_reasons}
    identity_by_key |= {
        key: service.identity for key, service in services.items() if service.identity in identity_by_key
    }
    deployments = {key: build_due_deployment(key) for key in identity_by_key}
    own_commands = {key: service.hook for key, service in services.items()}
    identities_by_command = {}
    for text, hooks_by_key in group_deployments_by_command(deployments, own_commands, common.post_cmd_run).items():
        if text and hooks_by_key:
            command = HookCommand(text=text, timeout=common.post_cmd_timeout, shell=common.cmd_shell)
            identities_by_command[command] = list(dict.fromkeys(identity_by_key[key] for key in hooks_by_key))
    return HookTrial(identities_by_command=identities_by_command, skip_reasons=skip_reasons)
