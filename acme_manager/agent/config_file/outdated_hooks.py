"""Warns about the restart hooks of release 0.4.0, which also start a service that was stopped."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.config.services import LocalService, list_local_services
from acme_manager.common.config.schema import SettingError
from acme_manager.domain.targets.restart_hooks import correct_outdated_hook


def describe_outdated_hook(service: LocalService) -> str:
    """Return a warning with the command that corrects an export's hook; empty if the hook needs no correction."""
    if not (service.export and correct_outdated_hook(service.hook)):
        return ""
    return (
        f"a renewal starts {service.name} even if you have stopped that service. To correct the hook, run "
        f"`sudo acme-manager-client service update {shlex.quote(service.name)} --reload-command=default --yes`"
    )


def find_outdated_hooks(config: AgentConfig) -> Iterator[SettingError]:
    """Yield a configuration warning for each outdated hook."""
    for service in list_local_services(config):
        warning = describe_outdated_hook(service)
        if warning:
            entry_index = config.certificates.index(service.certificate)
            index = service.certificate.exports.index(service.export)
            yield ("certificate", entry_index, "exports", index, "post_cmd_run"), warning
