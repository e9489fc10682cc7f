"""Runs a mock for a manual trial: `python -m tests.support.servers.dns_mocks godaddy example.com FOLDER`.

The mock prints the environment for the server, and the command that adds the credentials. It publishes its records
to a name server of its own, or with `--dev-data` to the name server of a development server, which may start later.
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import json
import shlex
import signal
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import dns.tsig
import trio

from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS
from acme_manager.server.dev.run import TSIG_ALGORITHM, TSIG_KEY
from acme_manager.server.dev.zone import run_dev_nameserver
from tests.support.program import LOOPBACK
from tests.support.servers.dns_mocks.base import DnsApiMock, publish_txt
from tests.support.servers.dns_mocks.proxy import serve_mock
from tests.support.servers.dns_mocks.registry import MOCKS


async def publish_to_dev_server(dev_data: Path, zone: str, name: str, values: Sequence[str]) -> None:
    state = json.loads((dev_data / "state.json").read_text())
    key = dns.tsig.Key(TSIG_KEY, state["tsig_secret"], TSIG_ALGORITHM)
    await publish_txt((LOOPBACK, state["dns_port"]), key, zone, name, values)


def write_secrets(provider: str, mock: DnsApiMock, folder: Path) -> str:
    """Write the mock's secrets to files, and return the command that adds the credentials."""
    command = ["acme-manager", "dns", "create", "mock", "--provider", provider, "--zone", mock.zone]
    for field in DNS_PROVIDER_FORMS[provider].fields:
        if field.secret:
            (folder / field.name).write_text(mock.fields[field.name])
            command += ["--secret-file", f"{field.name}={folder / field.name}"]
        else:
            command += ["--set", f"{field.name}={mock.fields[field.name]}"]
    return shlex.join(command)


async def run_mock(provider: str, zone: str, folder: Path, dev_data: Path | None) -> None:
    async with AsyncExitStack() as stack:
        signals = stack.enter_context(trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM))
        if dev_data:
            publisher = partial(publish_to_dev_server, dev_data)
        else:
            key = dns.tsig.Key("mock", b"mock")
            server = await stack.enter_async_context(run_dev_nameserver(key))
            publisher = partial(publish_txt, server, key)
            print(f"# name server: {server[0]}:{server[1]}")
        mock = MOCKS[provider](zone, publisher)
        proxy = await stack.enter_async_context(serve_mock(mock, folder))
        print("export", shlex.join(f"{name}={value}" for name, value in proxy.environ.items()))
        print(write_secrets(provider, mock, folder), flush=True)
        await anext(signals)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("provider", choices=MOCKS)
    parser.add_argument("zone", help="a name with two labels")
    parser.add_argument("folder", type=Path, help="receives the CA certificate and the secrets")
    parser.add_argument("--dev-data", type=Path, help="the --dev.data folder of a development server")
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    trio.run(run_mock, arguments.provider, arguments.zone, arguments.folder.absolute(), arguments.dev_data)
