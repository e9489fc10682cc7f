"""Builds the hook that reloads a web server, and recognizes the hooks of earlier install commands."""

from __future__ import annotations

import re
import shlex

from acme_manager.agent.host.agent_program import locate_agent_program
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS, get_web_server_name
from acme_manager.common.installation.host_commands import SYSTEMD_RUNTIME_DIR


def build_reload_hook(server: WebServerDriver) -> str:
    """Return the entry's `post_cmd_run`. Without systemd, each reload has to check who can write the program's files.

    A signal is no substitute: Caddy, and HAProxy without a master process, can't reload certificates on a signal.
    """
    if SYSTEMD_RUNTIME_DIR.is_dir():
        return shlex.join(server.build_reload_command())
    # The single dash stays: hooks are compared as text, also by an older agent after a rollback.
    return shlex.join([str(locate_agent_program()), "setup", f"-reload={get_web_server_name(server)}"])


def find_reloaded_web_server(hook: str) -> WebServerDriver | None:
    """Return the web server for which an install command writes this hook; None for any other hook."""
    for name, server in WEB_SERVERS.items():
        systemd_hooks = {f"systemctl reload {unit}" for unit in server.process_names}
        if hook in systemd_hooks or re.fullmatch(rf"/\S+ setup --?reload={name}", hook):
            return server
    return None


def is_superseded_hook(hook: str, server: WebServerDriver) -> bool:
    """Return True if the setup of `server` replaces a hook. Another running web server keeps its hook."""
    reloaded = find_reloaded_web_server(hook)
    if reloaded is None or hook == build_reload_hook(server):
        return False
    return reloaded is server or not reloaded.is_running
