"""Inspects the running processes of a web server."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from acme_manager.agent.hooks.rejected_reloads import find_reload_error
from acme_manager.agent.host.listeners import (
    TcpListener,
    find_tcp_listeners,
    list_worker_processes,
    measure_seconds_since_reload,
)
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.verification.web_servers import RUNNING_CONFIGS, WebServerConfig
from acme_manager.agent.web_config.model import ServerSites, WebConfigUnreadable
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.hosts.service_snippets import APACHE


def list_listening_addresses(programs: Collection[str]) -> Collection[tuple[str, int]]:
    """Return the addresses and ports to which these programs have bound their sockets."""
    return {(listener.bound_address, listener.port) for listener in _find_listeners(programs)}


def list_running_config_files(programs: Collection[str]) -> Sequence[Sequence[Path]]:
    """Return the files that verification reads for each instance of a web server, beginning with its main file.

    Instances in other network namespaces, and instances whose configuration is unknown, are left out.
    """
    configs = dict.fromkeys(_read_running_configs(programs).values())
    return [config.files.accessed_paths for config in configs if config.files.accessed_paths]


def require_main_file_in_use(server: WebServerDriver) -> None:
    """Raise WebConfigUnreadable if the web server runs, but no instance reads the files that would be edited."""
    instances = list_running_config_files(server.process_names)
    main_file = server.locate_main_file()
    real_paths = (os.path.realpath(path) for paths in instances for path in paths)
    if instances and os.path.realpath(main_file) not in real_paths:
        raise WebConfigUnreadable(
            f"{server.kind.name} runs with {instances[0][0]}, but the install command can only change {main_file}"
        )


def find_loaded_sites(server: WebServerDriver) -> ServerSites | None:
    """Return the sites of a running web server, or None if a reload may load changes that were made earlier.

    No file or folder of the configuration, and no certificate file, may have changed since the workers have started.
    """
    main_file = server.locate_main_file()
    configs = {
        listener: config
        for listener, config in _read_running_configs(server.process_names).items()
        if config.server_sites and config.server_sites.main_file == main_file
    }
    if len(set(configs.values())) != 1:
        return None
    (config,) = set(configs.values())
    if server.kind is APACHE and not _is_pid_file_newer(config):
        return None
    return None if _has_changed_since_reload(config, configs) else config.server_sites


def has_unloaded_edits(server: WebServerDriver, ports: Collection[int]) -> bool:
    """Return True if the files of the instance at these ports have changed since its workers have started."""
    configs = _read_running_configs(server.process_names)
    return any(
        _has_changed_since_reload(config, [listener])
        for listener, config in configs.items()
        if listener.port in ports and config.files.accessed_paths
    )


def list_accepting_workers(server: WebServerDriver, ports: Collection[int]) -> set[tuple[int, int]]:
    """Return the PID and start time of each worker that accepts connections at these ports."""
    return {worker for listener in _find_listeners_at(server, ports) for worker in list_worker_processes(listener)}


def explain_ignored_reload(server: WebServerDriver, ports: Collection[int], reload_unix_time: float) -> str:
    """Return the message for a reload that has replaced no worker at these ports, with the error from the logs."""
    errors = (find_reload_error(listener, reload_unix_time) for listener in _find_listeners_at(server, ports))
    error = next(filter(None, errors), "")
    if error:
        return f"{server.kind.name} has rejected the reload: {error}"
    return f"{server.kind.name} has not loaded its files after the reload, and keeps its old workers: see its error log"


def _has_changed_since_reload(config: WebServerConfig, listeners: Collection[TcpListener]) -> bool:
    change_time = max(map(_read_change_time, config.files.accessed_paths))
    reload_time = SystemClock().now().timestamp() - max(map(measure_seconds_since_reload, listeners))
    return change_time >= reload_time


def _is_pid_file_newer(config: WebServerConfig) -> bool:
    """Return True if Apache has written its PID file, as at each reload, after the last change to its configuration.

    The age of the workers is not enough, because Apache also replaces workers without a reload.
    """
    pid_file = config.server_sites.pid_file if config.server_sites else None
    try:
        reload_time = pid_file.stat().st_mtime if pid_file else 0.0
    except OSError:
        return False
    return max(map(_read_change_time, config.files.accessed_paths)) < reload_time


def _find_listeners(programs: Collection[str]) -> Sequence[TcpListener]:
    return [listener for listener in find_tcp_listeners() if listener.program in programs and not listener.network]


def _find_listeners_at(server: WebServerDriver, ports: Collection[int]) -> Sequence[TcpListener]:
    return [listener for listener in _find_listeners(server.process_names) if listener.port in ports]


def _read_running_configs(programs: Collection[str]) -> Mapping[TcpListener, WebServerConfig]:
    return RUNNING_CONFIGS.read_configs(_find_listeners(programs))


def _read_change_time(path: Path) -> float:
    """Return the Unix time of the last change to a file or its link, or else to the folder that lacks the file."""
    try:
        return max(path.stat().st_ctime, path.lstat().st_ctime)
    except OSError:
        return _read_change_time(path.parent)
