"""The commands of `acme-manager host` that change an enrolled host's permission, keys, deployments or agent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.move_key import OLD_KEYS_NOTE
from acme_manager.admin_cli.commands.hosts.lookup import find_host, host_argument
from acme_manager.admin_cli.local_io.output import (
    print_note,
)
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import (
    format_count,
)
from acme_manager.admin_cli.parsing.command import Command
from acme_manager.admin_cli.parsing.object_names import format_id, format_with_owner
from acme_manager.admin_cli.parsing.options import (
    list_option,
)
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    dry_run_option,
    end_if_dry_run,
)
from acme_manager.admin_cli.prompts.sync_permission import (
    allow_sync_option,
    describe_host_permission,
    list_grant_fields,
)


@click.command(
    "update",
    cls=Command,
    examples="""
    acme-manager host update web-3 --allow-sync
    acme-manager host update web-3 --allow-sync --issuer letsencrypt
    acme-manager host update web-3 --grant-name '*.example.com' --grant-zone customers.example.com
    acme-manager host update web-3 --no-allow-sync
    """,
)
@host_argument
@allow_sync_option("")
@list_option("--grant-name", "grant_names", metavar="NAME", help="Grant the host this exact name or wildcard.")
@list_option("--grant-zone", "grant_zones", metavar="ZONE", help="Grant the host this domain and the names below it.")
@list_option("--withdraw-name", "withdraw_names", metavar="NAME", help="Withdraw a granted name.")
@list_option("--withdraw-zone", "withdraw_zones", metavar="ZONE", help="Withdraw a granted zone.")
@click.option(
    "--issuer", metavar="ISSUER", help="The issuer for --allow-sync and grants, if there are several issuers."
)
@dry_run_option
@click.pass_obj
def update_host(
    session: Session, /, name: str, owner: str | None, allow_sync: bool | None, issuer: str | None, **grants: list[str]
) -> None:
    """Change which certificates a host may get for its own sites.

    With --allow-sync, `acme-manager-client sync` on the host needs no confirmation for the names that point to the
    host. The issuer must be an ACME CA with the built-in HTTP-01 responder. --no-allow-sync also ends all grants.

    For granted names and zones, the host needs no proof, and may use DNS-01. A zone covers no name that another host
    has, and at a public CA no name without a public address. The owner's limits and approvals always apply.
    """
    grants = {field: values for field, values in grants.items() if values}
    if allow_sync is None and not grants:
        raise InvalidInput("no change was given", "Add --allow-sync, --no-allow-sync, --grant-name or --grant-zone.")
    if allow_sync is False and grants:
        raise InvalidInput("--no-allow-sync withdraws all grants", "Omit --no-allow-sync, or the names and zones.")
    if issuer and not (allow_sync or "grant_names" in grants or "grant_zones" in grants):
        raise InvalidInput("--issuer applies only to --allow-sync, --grant-name and --grant-zone", "Omit --issuer.")
    client = session.admin_client
    host = find_host(client, name, owner)
    path = build_path("hosts", host["owner"], host["name"])
    end_if_dry_run(session, _describe_update(format_with_owner(host["name"], host["owner"]), allow_sync, grants))
    body = {"allow_sync": allow_sync, "issuer": issuer or "", **grants}
    client.request("PUT", f"{path}/sync-permission", body=body)
    updated = client.get(path)
    lines = [f"Updated the host {name}. Sync: {describe_host_permission(updated)}."]
    lines += [f"{label}: {value}" for label, value in list_grant_fields(updated.get("grants")) if value]
    session.print_result(updated, "\n".join(lines))


def _describe_update(host: str, allow_sync: bool | None, grants: Mapping[str, Sequence[str]]) -> str:
    changes = [f"{field.replace('_', ' the ')} {', '.join(values)}" for field, values in sorted(grants.items())]
    if allow_sync is None:
        return f"Update {host}: {'; '.join(changes)}"
    verb = "Allow" if allow_sync else "No longer allow"
    return "; ".join([f"{verb} {host} to get certificates for its sites", *changes])


@click.command(
    "move-keys", cls=Command, examples="acme-manager host move-keys web-3 --dry-run\nacme-manager host move-keys web-3"
)
@host_argument
@confirmation_options
@click.pass_obj
def move_host_keys(session: Session, name: str, owner: str | None, yes: bool) -> None:
    """Reissue a host's certificates with keys that the host generates.

    The command skips wildcards, pinned keys, certificates that anything else uses, and orders beyond the rate limits.
    It also ends the effect of --server-keys. Earlier versions and backups keep their keys.

    The orders wait for the next run of the host's agent. To see the progress, repeat the command with --dry-run.
    """
    client = session.admin_client
    host = find_host(client, name, owner)
    path = build_path("hosts", host["owner"], host["name"], "move-keys")
    plan = client.request("POST", path, body={"preview": True}, timeout_seconds=ORDER_TIMEOUT_SECONDS).json()
    if plan["ordered"] or host["server_keys"] or session.is_dry_run:
        objects = list(map(format_id, plan["ordered"]))
        if session.is_dry_run or not yes:  # otherwise the result has the same lines
            objects += _describe_other_keys(plan)
        if host["server_keys"]:
            objects.append("New certificates no longer get keys from the server.")
        action = f"Move {format_count(len(plan['ordered']), 'key')} to {format_with_owner(host['name'], host['owner'])}"
        confirm_action(session, action, yes=yes, warning=OLD_KEYS_NOTE, objects=objects)
        result = client.request("POST", path, body={}, timeout_seconds=ORDER_TIMEOUT_SECONDS).json()
    else:
        result = plan
    summary = f"Started {format_count(len(result['ordered']), 'order')} for keys on {name}. {OLD_KEYS_NOTE}"
    session.print_result(result, "\n".join([summary, *_describe_other_keys(result)]))


def _describe_other_keys(moves: JsonObject) -> list[str]:
    """Return the lines about the keys for which `host move-keys` starts no order."""
    lines = [f"Skipped {format_id(skipped['id'])}: {skipped['reason']}" for skipped in moves["skipped"]]
    if moves["in_progress"]:
        lines.append(f"In progress: {format_count(len(moves['in_progress']), 'key')}")
    if moves["on_host"]:
        lines.append(f"Already on the host: {format_count(len(moves['on_host']), 'key')}")
    return lines


@click.command("redeploy", cls=Command, examples="acme-manager host redeploy firewall")
@host_argument
@click.pass_obj
def redeploy_host(session: Session, name: str, owner: str | None) -> None:
    """Deploy the certificates of a destination, such as an appliance, again.

    The command is only for destinations. On its own host, an agent installs new and missing certificates automatically.
    """
    host = find_host(session.client, name, owner)
    session.client.post(build_path("hosts", host["owner"], host["name"], "redeploy"))
    session.print_result({"owner": host["owner"], "name": host["name"]}, f"Asked the agent to deploy to {name} again.")


@click.command("upgrade", cls=Command, examples="acme-manager host upgrade")
@click.pass_obj
def print_upgrade_command(session: Session) -> None:
    """Print the command that upgrades the agent on a host."""
    upgrade = session.client.get("/hosts/upgrade")
    if not upgrade["command"]:
        raise CliError(
            "the server offers no agent packages", "Install the package acme-manager-client-packages on all nodes."
        )
    print_note(f"Run this command on each host to install version {upgrade['version']}:")
    session.print_result(upgrade, upgrade["command"])
