"""The public part of the agent's connection settings, in a file that the agent writes and the relay reads."""

from __future__ import annotations

import ssl
from pathlib import Path

import msgspec

from acme_manager.agent.relay.activation import RELAY_FOLDER
from acme_manager.agent.server.pinning import build_pinned_tls_context, parse_pinned_keys
from acme_manager.common.net.tls import create_client_tls_context, create_unverified_tls_context, normalize_verify_flags

SETTINGS_FILE = RELAY_FOLDER / "settings.json"


class RelaySettings(msgspec.Struct, frozen=True, kw_only=True):
    """How the relay reaches and verifies the servers. Every user of the host can read these values."""

    agent_config: str  # only the agent with this configuration file updates the settings
    urls: tuple[str, ...]  # without the API's path
    pinned_keys: str = ""
    ca_certificates: str = ""  # as PEM, because the relay may be unable to read the agent's CA file
    verifies_tls: bool = True
    proxy_variables: dict[str, str] = {}

    def build_tls_context(self) -> ssl.SSLContext:
        """Return a context that verifies the servers as the agent does. Raises ValueError and OSError."""
        if not self.verifies_tls:
            return create_unverified_tls_context()
        if self.pinned_keys:
            return build_pinned_tls_context(parse_pinned_keys(self.pinned_keys))
        if self.ca_certificates:
            return normalize_verify_flags(ssl.create_default_context(cadata=self.ca_certificates))
        return create_client_tls_context()


def read_relay_settings(file: Path) -> RelaySettings:
    """Return the published settings. Raises OSError and ValueError."""
    return msgspec.json.decode(file.read_bytes(), type=RelaySettings)
