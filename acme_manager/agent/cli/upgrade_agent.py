"""`acme-manager-client upgrade`: installs the agent package that the server offers, if it is newer.

The server's upgrade script does the work, so that agents from before this command can be upgraded in the same way. The
script contains the package's checksum, and is only accepted from a server that has been verified by TLS.
"""

from __future__ import annotations

import os
import re
import sys
from typing import NoReturn
from urllib.parse import urlsplit

import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.common.errors import InputRejected
from acme_manager.common.portable.no_proxy import is_loopback

_SHELL = "/bin/sh"
_PIN_DIGEST = re.compile(r"[A-Za-z0-9+/]{43}(?==)")


class UpgradeRefused(InputRejected):
    """The upgrade can't be run safely; the message says what to change."""


def exec_upgrade_script(runner: AgentRunner) -> NoReturn:
    """Replace this process by the upgrade script, which replaces this program's files. Raises AcmeManagerError."""
    if os.geteuid() != 0:
        raise UpgradeRefused("only root can upgrade the agent: run `sudo acme-manager-client upgrade`")
    script = trio.run(fetch_upgrade_script, runner)
    environ = dict(runner.environ)
    environ.pop("SUDO_USER", None)  # the agent's proxy settings apply, not those of the user's shell
    if runner.flags.tls_ca_file:
        environ["CURL_CA_BUNDLE"] = runner.flags.tls_ca_file
    sys.stdout.flush()
    os.execve(_SHELL, [_SHELL, "-c", script, "upgrade", *_build_upgrade_script_flags(runner.flags)], environ)  # noqa: S606


async def fetch_upgrade_script(runner: AgentRunner) -> str:
    """Return the upgrade script from a verified server. Raises UpgradeRefused, and the errors of the API client."""
    common = CommonSection()
    access = await trio.to_thread.run_sync(runner.load_server_credentials, common)
    if not access.verifies_tls:
        raise UpgradeRefused(
            "upgrade refused because the server is unverified (its TLS certificate is not checked): replace "
            "--client.tls-skip-verify with --client.tls-pinned-key or --client.tls-ca-file"
        )
    for url in map(urlsplit, access.urls):
        if url.scheme != "https" and not is_loopback(url.hostname or ""):
            raise UpgradeRefused(f"upgrade refused without TLS: use https:// for {url.hostname} in the server URL")
    async with runner.open_server_client(common) as server_client:
        return await server_client.fetch_upgrade_script()


def _build_upgrade_script_flags(flags: AgentFlags) -> list[str]:
    """Return the flags with which the script's download uses the agent's TLS settings."""
    pins = ";".join(f"sha256//{digest}=" for digest in _PIN_DIGEST.findall(flags.tls_pinned_key))  # in curl's syntax
    values = {"tls-pinned-key": pins, "tls-cert-file": flags.client_cert_file, "tls-key-file": flags.client_key_file}
    words = [f"--client.{name}={value}" for name, value in values.items() if value]
    return [*words, "--dry-run"] if flags.dry_run else words
