"""Configuration snippets with which a host serves a certificate."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from textwrap import indent
from typing import Any

import msgspec
import yaml

from acme_manager.domain.certificates.certificate import AGENT_SETTINGS, Certificate

AGENT_CERTIFICATE_FOLDER = "/var/lib/acme-manager-client/certificates/"
CLIENT_CERT_FILE = "/etc/acme-manager/client.crt"
CLIENT_KEY_FILE = "/etc/acme-manager/client.key"
"""Where instructions expect a host's client certificate, if the server requires one."""
UPGRADE_SCRIPT_PATH = "/install/agent/upgrade"


class WebServerSnippet(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration with which a server reads the agent's files. `lines` has a placeholder for each of `files`.

    `more` has additional settings for the certificate's entry in the agent's configuration, `common` those for its
    `common` section.
    """

    name: str
    where: str
    lines: str
    files: tuple[str, ...] = (".fullchain.pem", ".key")
    service: str
    more: dict[str, object] = msgspec.field(default_factory=lambda: {"formats": ["fullchain"]})
    common: dict[str, object] = {}
    note: str = ""


NGINX = WebServerSnippet(
    name="nginx",
    where="the server block in /etc/nginx",
    lines="listen 443 ssl;\nlisten [::]:443 ssl; # leave this out if the host has no IPv6\n"
    "ssl_certificate {0};\nssl_certificate_key {1};",
    service="nginx",
)
APACHE = WebServerSnippet(
    name="Apache",
    where="the <VirtualHost *:443> in /etc/apache2",
    lines="SSLEngine on\nSSLCertificateFile {0}\nSSLCertificateKeyFile {1}",
    service="apache2",
    note="On Red Hat systems, the configuration directory is /etc/httpd and the service is httpd.",
)
HAPROXY = WebServerSnippet(
    name="HAProxy",
    where="the frontend in /etc/haproxy/haproxy.cfg",
    lines="bind :::443 v4v6 ssl crt {0} # if the host has no IPv6, :443 instead of :::443 v4v6",
    files=(".combined.pem",),
    service="haproxy",
    more={"formats": ["combined"]},
)
CADDY = WebServerSnippet(
    name="Caddy",
    where="the site in /etc/caddy/Caddyfile",
    lines="tls {0} {1}",
    service="caddy",
    more={"formats": ["fullchain"], "owner": "caddy"},
    common={"certificate_dir_perm": "0711"},
)


def build_agent_config_entry(certificate: Certificate) -> dict[str, Any]:
    """Return a certificate's entry in `client-config.yml`.

    The entry has all settings that an agent compares, so that an agent that may order does not reorder the certificate.
    """
    settings = {name: getattr(certificate, name) for name in AGENT_SETTINGS}
    return {name: value for name, value in settings.items() if value}


def format_config_entry_as_yaml(entry: Mapping[str, Any]) -> str:
    """Return an entry as YAML, indented as in the manual, so that entries from all sources fit into one file."""
    return indent(yaml.safe_dump([dict(entry)], sort_keys=False, allow_unicode=True), "  ")


def get_entry_file_stem(entry: Mapping[str, Any]) -> str:
    """Return the base name that the agent gives to the files of an entry."""
    return str(entry.get("install") or entry.get("name") or f"{entry['issuer']}/{entry['domain']}")


def list_certificate_file_paths(
    server: WebServerSnippet, entry: Mapping[str, Any], folder: str = AGENT_CERTIFICATE_FOLDER
) -> Sequence[str]:
    """Return the files that a server reads."""
    return [f"{folder}{get_entry_file_stem(entry)}{extension}" for extension in server.files]


class SetupStep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One step of setup instructions: lines for a shell, or for the place in `where`, which is usually a file."""

    text: str
    where: str = ""
