"""Inspects the running processes of a web server."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from pathlib import Path

from acme_manager.agent.host.listeners import find_tcp_listeners
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.verification.web_servers import WebServerConfigCache
from acme_manager.agent.web_config.model import WebConfigUnreadable


def list_listening_addresses(programs: Collection[str]) -> Collection[tuple[str, int]]:
    """Return the addresses and ports to which these programs have bound their sockets."""
    listeners = (listener for listener in find_tcp_listeners() if listener.program in programs and not listener.network)
    return {(listener.bound_address, listener.port) for listener in listeners}


def list_running_config_files(programs: Collection[str]) -> Sequence[Sequence[Path]]:
    """Return the files that verification reads for each instance of a web server, beginning with its main file.

    Instances in other network namespaces, and instances whose configuration is unknown, are left out.
    """
    listeners = [listener for listener in find_tcp_listeners() if listener.program in programs and not listener.network]
    configs = dict.fromkeys(WebServerConfigCache().read_configs(listeners).values())
    return [config.files.accessed_paths for config in configs if config.files.accessed_paths]


def require_main_file_in_use(server: WebServerDriver) -> None:
    """Raise WebConfigUnreadable if the web server runs, but no instance reads the files that would be edited."""
    instances = list_running_config_files(server.process_names)
    main_file = server.locate_main_file()
    if instances and os.path.realpath(main_file) not in {
        os.path.realpath(path) for paths in instances for path in paths
    }:
        raise WebConfigUnreadable(
            f"{server.kind.name} runs with {instances[0][0]}, but the install command can only change {main_file}"
        )
