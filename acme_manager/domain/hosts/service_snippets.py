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
    instruction: str  # what a user does with `lines`
    lines: str  # without a port, which may be the reason for the manual edit
    files: tuple[str, ...] = (".fullchain.pem", ".key")
    more: dict[str, object] = msgspec.field(default_factory=lambda: {"formats": ["fullchain"]})
    common: dict[str, object] = {}


NGINX = WebServerSnippet(
    name="nginx",
    instruction="Put these lines into the name's `server` block for TLS, in place of its certificate and key",
    lines="ssl_certificate {0};\nssl_certificate_key {1};",
)
APACHE = WebServerSnippet(
    name="Apache",
    instruction="Enable mod_ssl with `a2enmod ssl`, or on Red Hat, `dnf install mod_ssl`.\n"
    "Remove SSLCertificateChainFile from the name's <VirtualHost> for TLS, or Apache sends the old chain.\n"
    "If that directive is set globally, move it into the other virtual hosts that need it.\n"
    "Put these lines into the name's virtual host, in place of its certificate and key",
    lines="SSLEngine on\nSSLCertificateFile {0}\nSSLCertificateKeyFile {1}",
)
HAPROXY = WebServerSnippet(
    name="HAProxy",
    instruction="With a crt-list or crt-store, put the file below there, in place of the name's certificate.\n"
    "Otherwise, put this option into the `bind` line with `ssl`, in place of the name's `crt` option",
    lines="crt {0}",  # a comment here would disable the options after it, such as `verify required`
    files=(".combined.pem",),
    more={"formats": ["combined"]},
)
CADDY = WebServerSnippet(
    name="Caddy",
    instruction="Put this line into the name's site, in place of any `tls` line. Keep a block that follows `tls`",
    lines="tls {0} {1}",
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
    program: str = ""  # that the lines configure, if a host may use only some of a target's programs
