"""The paths that users' scripts rely on. If a file moves, leave a link at its listed path."""

from __future__ import annotations

# Relative to config/ in a checkout, and to share/acme-manager in an installed wheel.
CONFIG_FILES = (
    "agent.lock",
    "build.lock",
    "destinations.lock",
    "dev-server.lock",
    "embedded.lock",
    "lego.lock",
    "lexicon.lock",
    "server.lock",
    "alerts.yml",
    "dashboard.json",
    "example.yml",
    "example-client.yml",
    "resources.schema.json",
    "vault-policy.hcl",
    "containers/Containerfile",
    "containers/compose.yaml",
    "helm/acme-manager/Chart.yaml",
    "kubernetes/acme-manager.yaml",
    "kubernetes/agent.yaml",
    "systemd/acme-manager.service",
    "systemd/acme-manager-client.service",
    "systemd/acme-manager-client-sync.service",
    "systemd/acme-manager-client-relay.service",
    "systemd/acme-manager-client-relay.socket",
    "systemd/acme-manager-client-relay-public.socket",
    "systemd/acme-manager-backup.service",
    "systemd/acme-manager-backup.timer",
)
# Relative to /usr/share/PACKAGE, in the packages and the images.
FILES_BY_PACKAGE = {
    "acme-manager-server": ("example.yml", "vault-policy.hcl", "alerts.yml", "dashboard.json"),
    "acme-manager-client": ("example-client.yml",),
}
# Relative to scripts/.
COMMANDS = (
    "bench",
    "check",
    "dev-cluster",
    "dns-providers",
    "docs",
    "lock",
    "quickstart",
    "release",
    "screenshots",
    "simulate",
    "test",
)
