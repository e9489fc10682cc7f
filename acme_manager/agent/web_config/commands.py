"""The commands that test a web server's configuration. `setup` runs them, and the agent's advice names them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from acme_manager.agent.web_config.haproxy_service import HAPROXY_CONFIG, find_service_config_paths

CADDY_CONFIG = Path("/etc/caddy/Caddyfile")

_FIXED_TEST_COMMANDS: Mapping[str, Sequence[str]] = {
    "nginx": ["nginx", "-t"],
    **{name: ["apachectl", "-t"] for name in ("apache", "apache2", "httpd")},
    "caddy": ["caddy", "validate", "--config", str(CADDY_CONFIG)],
}


def find_test_command(name: str) -> Sequence[str]:
    """Return the command for a value of `setup --web-server` or a systemd service; empty for other names."""
    if name == "haproxy":
        return build_haproxy_test_command(find_service_config_paths(HAPROXY_CONFIG))
    return _FIXED_TEST_COMMANDS.get(name, ())


def build_haproxy_test_command(paths: Iterable[Path]) -> Sequence[str]:
    """Return the command that tests these files and folders together."""
    return ["haproxy", "-c", *(word for path in paths for word in ("-f", str(path)))]
