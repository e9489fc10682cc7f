"""The commands that test a web server's configuration. `setup` runs them, and the agent's advice names them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

HAPROXY_CONFIG = Path("/etc/haproxy/haproxy.cfg")
CADDY_CONFIG = Path("/etc/caddy/Caddyfile")

CONFIG_TEST_COMMANDS: Mapping[str, Sequence[str]] = {
    "nginx": ["nginx", "-t"],
    **{name: ["apachectl", "-t"] for name in ("apache", "apache2", "httpd")},
    "haproxy": ["haproxy", "-c", "-f", str(HAPROXY_CONFIG)],
    "caddy": ["caddy", "validate", "--config", str(CADDY_CONFIG)],
}
"""By the value of `setup --web-server`, and by the name of the systemd service."""
