"""Lists and disables the modules of Debian's Apache."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.setup.web_servers.change import read_text_losslessly
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command

_SERVER_ROOT = Path("/etc/apache2")
_SSL_ENGINE_ON = re.compile(r"^[ \t]*SSLEngine[ \t]+on\b", re.MULTILINE | re.IGNORECASE)


def list_enabled_apache_modules() -> set[str]:
    """Return the modules that `a2enmod` has enabled."""
    return {load_file.stem for load_file in _SERVER_ROOT.glob("mods-enabled/*.load")}


def disable_apache_modules(names: Collection[str]) -> None:
    """Disable these modules, unless other modules depend on them."""
    for name in (*names, *names):  # twice, because the modules may depend on each other
        with suppress(HostCommandFailed):
            run_host_command(["a2dismod", "-q", name])


def has_apache_tls_site() -> bool:
    """Return True if an enabled site needs the TLS module."""
    files = filter(Path.is_file, _SERVER_ROOT.glob("sites-enabled/*"))
    return any(_SSL_ENGINE_ON.search(read_text_losslessly(file)) for file in files)
