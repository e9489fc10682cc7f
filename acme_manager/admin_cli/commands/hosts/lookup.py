"""Finds the host that a command's argument names."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.parsing.object_names import split_owner
from acme_manager.admin_cli.parsing.options import (
    combine_options,
)

host_argument = combine_options(
    click.argument("name", metavar="HOST"),
    click.option("--owner", metavar="OWNER", help="The owner, if several owners have a host with this name."),
)


def _list_hosts_with_name(client: ApiClient, owner: str | None, name: str) -> list[JsonObject]:
    return [host for host in client.get_all("/hosts", {"q": name, "owner": owner}) if host["name"] == name]


def find_host(client: ApiClient, name: str, owner: str | None) -> JsonObject:
    """Return the only host with this name. Raises CliError."""
    hosts = _list_hosts_with_name(client, owner, name)  # an agent chooses its name, which may contain a slash
    named_owner, short_name = split_owner(name)
    if named_owner and owner in {None, named_owner}:
        hosts += _list_hosts_with_name(client, named_owner, short_name)
    if not hosts:
        raise CliError(
            f"there is no host '{name}' that has sent a report",
            "Run 'acme-manager host list' to see the hosts. With --unreported, it lists the hosts that have never "
            "reported: revoke the token of such a host with 'acme-manager token revoke ID'.",
        )
    if len(hosts) > 1:
        owners = ", ".join(host["owner"] for host in hosts)
        raise InvalidInput(f"several owners have a host '{name}'", f"Add --owner with one of: {owners}.")
    return hosts[0]
