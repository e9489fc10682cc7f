"""Derives the relay's settings from the agent's, and keeps them current. Runs in the agent, never in the relay."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.relay.settings import RelaySettings, read_relay_settings
from acme_manager.common.net.proxy_config import get_proxy_variables
from acme_manager.common.portable.server_url import API_PATH
from acme_manager.common.util.files import open_for_atomic_replace
from acme_manager.common.util.pki_files import PkiFile, to_pem


def derive_relay_settings(flags: AgentFlags, urls: Sequence[str], environ: Mapping[str, str]) -> RelaySettings:
    """Return an agent's connection settings without any secret. Raises OSError and ValueError for the CA file."""
    uses_ca_file = flags.tls_ca_file and not (flags.tls_pinned_key or flags.tls_skip_verify)
    return RelaySettings(
        agent_config=os.path.realpath(flags.config_path),
        urls=tuple(dict.fromkeys(url.removesuffix(API_PATH) for url in urls)),
        pinned_keys=flags.tls_pinned_key,
        ca_certificates=to_pem(PkiFile.read(flags.tls_ca_file).require_certificates()) if uses_ca_file else "",
        verifies_tls=not flags.tls_skip_verify,
        proxy_variables={name: value for name, value in get_proxy_variables(environ).items() if "@" not in value},
    )


def write_relay_settings(file: Path, settings: RelaySettings) -> None:
    """Replace the settings with a file that every user can read. Raises OSError."""
    with open_for_atomic_replace(file) as stream:
        os.fchmod(stream.fileno(), 0o644)
        stream.write(msgspec.json.format(msgspec.json.encode(settings)) + b"\n")


def update_relay_settings(file: Path, flags: AgentFlags, urls: Sequence[str], environ: Mapping[str, str]) -> None:
    """Rewrite outdated or damaged settings, unless they belong to another agent. Raises OSError and ValueError."""
    settings = derive_relay_settings(flags, urls, environ)
    try:
        published = read_relay_settings(file)
    except (FileNotFoundError, ValueError):
        published = None
    if published is None or (published != settings and published.agent_config == settings.agent_config):
        write_relay_settings(file, settings)
