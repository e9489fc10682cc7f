"""Finds the reasons why a web server that serves an installed certificate may not start again."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import attrs

from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.monitoring.manual_steps import Topic, build_general_step
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.agent.web_config.client_folders import find_client_references
from acme_manager.agent.web_config.commands import find_test_command
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode
from acme_manager.domain.text.name_lists import format_truncated_name_list


def find_restart_risks(servers: Mapping[WebServerConfig, TcpListener], certificate_dir: Path) -> list[ManualStep]:
    """Return the steps for web servers, which are given by their configuration and any of their listeners. Blocks."""
    return [step for config, listener in servers.items() for step in _find_risks(config, listener, certificate_dir)]


def _find_risks(config: WebServerConfig, listener: TcpListener, certificate_dir: Path) -> Iterator[ManualStep]:
    if config.load_error:
        yield _build_load_error_step(config.load_error, listener)
    if config.server_sites is None or listener.service.container:  # a container has no folder of this host's clients
        return
    references = find_client_references(config.server_sites, lambda file: file.is_relative_to(certificate_dir))
    if references:
        paths = format_truncated_name_list(sorted({str(reference.path) for reference in references}))
        message = (
            f"{listener} won't start once the old ACME client's folder is deleted, as by `apt purge certbot`. To "
            "switch the sites to copies of the files, run `sudo acme-manager-client setup --copy-tls-options`. The "
            f"sites still need {paths}"
        )
        yield build_general_step(Topic.NEEDS_CLIENT_FOLDER, message, str(listener))


def _build_load_error_step(load_error: str, listener: TcpListener) -> ManualStep:
    message = (
        f"{listener} won't survive a restart, and can't load renewed certificates, because its configuration no longer "
        f"loads: {load_error}. Keep the web server running, and restore the file or correct the configuration"
    )
    test_command = find_test_command(listener.program)
    if test_command and not listener.service.container:
        message += f". `sudo {' '.join(test_command)}` shows the next error"
    step = build_general_step(Topic.WEB_SERVER_BROKEN, message, str(listener))
    return attrs.evolve(step, code=ManualStepCode.WEB_SERVER_BROKEN)
