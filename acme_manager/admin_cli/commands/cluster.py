"""`acme-manager cluster`: the nodes and their storage."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.monitoring.status import describe_cluster_health
from acme_manager.admin_cli.local_io.output import (
    Colored,
    Columns,
    print_fields,
    print_json,
    print_line,
    print_note,
    print_section,
    show_progress,
)
from acme_manager.admin_cli.messages.errors import ApiError
from acme_manager.admin_cli.messages.text import format_count, format_time, format_time_with_distance
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    require_listed,
)

_STORAGE_SCAN_TIMEOUT_SECONDS = 300.0
_NODE_COLUMNS = {
    "Node": "name",
    "State": "state",
    "Voter": "voter",
    "Leader": "leader",
    "Version": "version",
    "URL": "url",
}
_RESTORE_CHANGES = {
    "back": "deleted, now back",
    "reverted": "changed, now reverted",
    "lost": "created, now lost",
}

group = Group(
    "cluster",
    help="Show the cluster's nodes, and maintain the cluster and its storage.",
    examples="""
    acme-manager cluster show
    acme-manager cluster remove-node node3
    """,
)


@group.command("show", examples="acme-manager cluster show")
@click.pass_obj
def show_cluster(session: Session) -> None:
    """Show all nodes, as the node that responds sees them."""
    cluster = session.client.get("/cluster")
    if session.json:
        print_json(cluster)
        return
    failed_checks = {part: error for part, error in cluster["checks"].items() if error not in {"", "ok"}}
    print_fields(
        [
            ("Cluster", describe_cluster_health(cluster)),
            ("Responding node", cluster["node"]),
            ("Leader since", format_time_with_distance(cluster["leader_since"])),
            ("Configuration", Colored("differs between nodes" if cluster["configurations_differ"] else None, "yellow")),
            *((part, Colored(error, "red")) for part, error in failed_checks.items()),
        ]
    )
    print_section("Nodes", cluster["nodes"], _NODE_COLUMNS)


@group.command("remove-node", examples="acme-manager cluster remove-node node3")
@click.argument("name", metavar="NODE")
@confirmation_options
@click.pass_obj
def remove_node(session: Session, name: str, yes: bool) -> None:
    """Remove a stopped node that will not come back, so that it no longer counts as a voter."""
    if session.is_dry_run:
        require_listed(session.admin_client.get("/cluster")["nodes"], "name", name, f"the cluster has no node {name}")
    confirm_action(session, f"Remove the node {name} from the cluster", yes=yes)
    session.admin_client.delete(build_path("cluster", "nodes", name))
    session.print_result({"name": name}, f"Removed the node {name}.")


@group.command("resync", examples="acme-manager cluster resync")
@click.pass_obj
def resync(session: Session) -> None:
    """Make the nodes reread storage, after a manual change in Vault or OpenBao."""
    with show_progress("Reading storage"):
        result = session.admin_client.post("/operations/resync", timeout_seconds=_STORAGE_SCAN_TIMEOUT_SECONDS)
    lines = [
        f"Read {format_count(result[f'{noun}s'], noun)}: {result[f'{noun}s_changed']['count']} changed, "
        f"{result[f'{noun}s_gone']['count']} gone."
        for noun in ("certificate", "token")
    ]
    session.print_result(result, "\n".join(lines))


@group.command("accept-storage", examples="acme-manager cluster accept-storage")
@confirmation_options
@click.pass_obj
def accept_storage(session: Session, yes: bool) -> None:
    """Make the cluster use the storage of the responding node, after an intended change of storage."""
    warning = "The cluster loses every certificate and token that is not there."
    url = session.admin_client.pin_to_reachable_node()  # each node may have a different storage
    differences = _list_storage_differences(session)
    confirm_action(session, f"Accept the storage of the node at {url}", yes=yes, warning=warning, objects=differences)
    result = session.admin_client.post("/operations/accept-storage", timeout_seconds=_STORAGE_SCAN_TIMEOUT_SECONDS)
    session.print_result(result, "The cluster now uses this node's storage.")


def _list_storage_differences(session: Session) -> list[str]:
    """Return what accepting the node's storage would lose or change. Only a dry run fails without that list."""
    try:
        with show_progress("Reading storage"):
            response = session.admin_client.request(
                "GET", "/operations/accept-storage", timeout_seconds=_STORAGE_SCAN_TIMEOUT_SECONDS
            )
    except ApiError as error:
        if session.is_dry_run:
            raise
        print_note(f"Warning: the server could not tell what would be lost: {error.message}", "yellow")
        return []
    preview = response.json()
    lines = []
    for difference, label in (("gone", "Lost"), ("changed", "Different or new in that storage")):
        for noun in ("certificate", "token"):
            entries = preview[f"{noun}s_{difference}"]
            lines += [f"{label}: {noun} {key}" for key in entries["keys"]]
            unlisted_count = entries["count"] - len(entries["keys"])
            if unlisted_count:
                lines.append(f"{label}: {format_count(unlisted_count, f'more {noun}')}")
    return lines or ["That storage has every certificate and token that the node knows."]


@group.command("preview-cleanup", examples="acme-manager cluster preview-cleanup")
@click.pass_obj
def preview_cleanup(session: Session) -> None:
    """Show which old certificate versions the storage cleanup would revoke or destroy."""
    with show_progress("Reading storage"):
        response = session.admin_client.request(
            "GET", "/operations/cleanup", timeout_seconds=_STORAGE_SCAN_TIMEOUT_SECONDS
        )
    preview = response.json()
    if session.json:
        print_json(preview)
        return
    print_fields([("Cleanup enabled", preview["enabled"]), ("Versions", preview["totals"])])
    columns = {"Action": "action", "Secret": "secret", "Version": "version", "Reason": "reason"}
    print_section("Actions", preview["actions"], columns)
    if not preview["complete"]:
        print_note("The list of actions is truncated. The totals are complete.")


@group.command(
    "review-restore",
    examples="""
    acme-manager cluster review-restore
    acme-manager cluster review-restore --complete
    """,
)
@click.option("--complete", is_flag=True, help="End the alert, and let the certificates on hold be replaced.")
@confirmation_options
@click.pass_obj
def review_restore(session: Session, complete: bool, yes: bool) -> None:
    """List the tokens and settings that a restore may have brought back."""
    review = session.admin_client.get("/restore-review")
    if not complete:
        session.print_details(review, _print_restore_review)
        return
    tokens = format_count(len(review["tokens"]), "token")
    held = format_count(len(review["held_certificates"]), "certificate")
    confirm_action(
        session,
        "Complete the review",
        yes=yes,
        warning=f"That keeps {tokens} from before the restore valid, and releases {held}.",
        objects=[
            *(f"Keep the token {token['id']}" for token in review["tokens"]),
            *(f"Release {key}" for key in review["held_certificates"]),
            *(f"Keep the user {name} suspended" for name in review["suspended_users"]),
        ],
    )
    session.admin_client.post("/restore-review/complete")
    session.print_result(review, "Completed the review of the restore.")
    _print_suspended_users(review)


def _print_suspended_users(review: JsonObject) -> None:
    names = review["suspended_users"]
    if names:
        print_note(
            f"The restore has suspended these users, and made them viewers: {', '.join(names)}. Remove the users who "
            "have left. For the others, run 'acme-manager user reinvite NAME', and for administrators also "
            "'acme-manager user update NAME --role administrator'."
        )


def _print_restore_review(review: JsonObject) -> None:
    print_line(f"Storage was restored at {format_time(review['restored_at'])}.")
    columns: Columns = {
        "ID": "id",
        "Owner": "owner",
        "Description": "label",
        "Created by": "created_by",
        "Used since": lambda token: "yes" if token["used_since"] else "no",
        "ACME accounts": "acme_accounts",
        "Certificates on hold": "held_certificates",
    }
    print_section("Tokens from before the restore", review["tokens"], columns)
    print_section("Deleted teams that are back", [{"owner": owner} for owner in review["teams"]], {"Owner": "owner"})
    entries = [
        {"kind": listed["kind"], "name": name, "change": _RESTORE_CHANGES.get(listed["change"], "unknown")}
        for listed in review["entries"]
        for name in listed["names"] + ([f"and {listed['omitted']} more"] if listed["omitted"] else [])
    ]
    print_section("Entries to check", entries, {"Kind": "kind", "Name": "name", "Since the backup": "change"})
    held_certificates = [{"id": certificate_id} for certificate_id in review["held_certificates"]]
    print_section("On hold, because they were revoked after the backup", held_certificates, {"Certificate": "id"})
    print_section(
        "Revoked, but not in the backup: check that the tokens of their hosts are revoked",
        [{"serial": serial} for serial in review["unknown_serials"]],
        {"Serial number": "serial"},
    )
    _print_suspended_users(review)
    print_note(
        "Repeat every change since the backup, starting with revocations and token rotations. Repeat edits of "
        "certificates before you renew them. Where changes are unknown, lost entries are not listed. "
        "Then add --complete."
    )
