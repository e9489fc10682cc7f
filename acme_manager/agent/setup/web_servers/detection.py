"""Lists the supported web servers, and finds those of this host."""

from __future__ import annotations

from collections.abc import Mapping

from acme_manager.agent.setup.web_servers import apache, caddy, haproxy, nginx
from acme_manager.agent.setup.web_servers.change import WebServerDriver

NO_WEB_SERVER = "none"
WEB_SERVERS: Mapping[str, WebServerDriver] = {
    "nginx": nginx.WEB_SERVER,
    "apache": apache.WEB_SERVER,
    "haproxy": haproxy.WEB_SERVER,
    "caddy": caddy.WEB_SERVER,
}


def detect_web_servers() -> Mapping[str, WebServerDriver]:
    """Return the web servers that run on this host or, if none is running, the installed web servers."""
    installed = {name: server for name, server in WEB_SERVERS.items() if server.is_installed}
    return {name: server for name, server in installed.items() if server.is_running} or installed


def get_web_server_name(server: WebServerDriver | None) -> str:
    """Return a web server's value for `--web-server`; empty for None."""
    return next((name for name, candidate in WEB_SERVERS.items() if candidate is server), "")
