"""`acme-manager approval`: approval requests for names that a team protects."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    list_readable_ids,
    select_certificate,
)
from acme_manager.admin_cli.local_io.output import Columns, print_fields, print_json, print_section
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import format_time, format_time_with_distance
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.options import limit_option
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    require_listed,
)

_COLUMNS: Columns = {
    "ID": "id",
    "Name": "name",
    "Requested by": "owner",
    "Approvers": "teams",
    "Status": "status",
    "Purpose": "purpose",
}

group = Group(
    "approval",
    help="""Approve or deny requests for protected names.

    To ask for another team's name, run 'acme-manager certificate request' with --purpose.
    """,
    examples="""
    acme-manager approval list --status pending
    acme-manager approval approve 9b2f61c07a4d
    """,
)
_ids_argument = click.argument("request_ids", nargs=-1, required=True, metavar="ID...")
_reason_option = click.option("--reason", help="An explanation for the requester and the audit log.")


@group.command("list", examples="acme-manager approval list --status pending")
@click.option(
    "--status",
    type=click.Choice(["pending", "approved", "denied", "withdrawn", "not_required"]),
    help="Only requests with this status.",
)
@limit_option
@click.pass_obj
def list_requests(session: Session, status: str | None, limit: int | None) -> None:
    """List the approval requests that you have sent or can decide."""
    requests = session.client.get_all("/approvals", {"status": status}, limit=limit)
    session.print_list(requests, _COLUMNS, empty="No approval requests.")


@group.command("show", examples="acme-manager approval show 9b2f61c07a4d")
@click.argument("request_id", metavar="ID")
@click.pass_obj
def show_request(session: Session, request_id: str) -> None:
    """Show an approval request with each team's decision."""
    request = session.client.get(build_path("approvals", request_id))
    if session.json:
        print_json(request)
        return
    print_fields(
        [
            ("Name", request["name"]),
            ("Issuer", request["issuer"] or "all"),
            ("Status", request["status"]),
            ("Owner", request["owner"]),
            ("Requester", request["requester"]),
            ("Requested", format_time_with_distance(request["requested_at"])),
            ("Purpose", request["purpose"]),
            ("Approvers", request["teams"]),
        ]
    )
    columns: Columns = {
        "Team": "team",
        "Status": "status",
        "By": "by",
        "At": lambda entry: format_time(entry["at"]),
        "Reason": lambda entry: entry.get("reason", ""),
    }
    print_section("Decisions", request["decisions"], columns)


@group.command("approve", examples="acme-manager approval approve 9b2f61c07a4d")
@_ids_argument
@click.pass_obj
def approve(session: Session, request_ids: tuple[str, ...]) -> None:
    """Approve requests. Certificates that wait for the approval are then issued automatically."""
    _decide(session, request_ids, "approve")


@group.command("deny", examples="acme-manager approval deny 9b2f61c07a4d --reason 'Use checkout.example.com'")
@_ids_argument
@_reason_option
@confirmation_options
@click.pass_obj
def deny(session: Session, request_ids: tuple[str, ...], reason: str | None, yes: bool) -> None:
    """Deny requests."""
    confirm_action(
        session,
        f"Deny {', '.join(request_ids)}",
        yes=yes,
        warning="The requester can't ask again for 30 days.",
        objects=_describe_requests(session, request_ids),
    )
    _decide(session, request_ids, "deny", reason)


@group.command("withdraw", examples="acme-manager approval withdraw 9b2f61c07a4d")
@_ids_argument
@_reason_option
@confirmation_options
@click.pass_obj
def withdraw(session: Session, request_ids: tuple[str, ...], reason: str | None, yes: bool) -> None:
    """Withdraw your own pending request, or your team's approval. Issued certificates stay valid."""
    confirm_action(
        session, f"Withdraw {', '.join(request_ids)}", yes=yes, objects=_describe_requests(session, request_ids)
    )
    _decide(session, request_ids, "withdraw", reason)


def _describe_requests(session: Session, request_ids: tuple[str, ...]) -> list[str]:
    requests = [session.client.get(build_path("approvals", request_id)) for request_id in request_ids]
    return [f"The request of '{request['owner']}' for {request['name']} ({request['status']})" for request in requests]


def _decide(session: Session, request_ids: tuple[str, ...], action: str, reason: str | None = None) -> None:
    body = {"reason": reason} if reason else None
    requests = [session.client.post(build_path("approvals", request_id, action), body) for request_id in request_ids]
    lines = [
        f"The request of '{request['owner']}' for {request['name']} is {request['status']}." for request in requests
    ]
    session.print_result(requests, "\n".join(lines))


@group.command("list-queued", examples="acme-manager approval list-queued")
@click.pass_obj
def list_queued_certificates(session: Session) -> None:
    """List the certificates that wait for an approval, or could not be issued after it."""
    columns: Columns = {
        "Certificate": lambda queued: queued["certificate"]["id"],
        "Approval requests": "approval_ids",
        "Error": "error",
    }
    session.print_list(session.client.get_all("/approvals/queued"), columns, empty="No certificates are waiting.")


@group.command("cancel", examples="acme-manager approval cancel checkout/letsencrypt/api.pay.example.com")
@click.argument("certificate")
@confirmation_options
@click.pass_obj
def cancel_queued_certificate(session: Session, certificate: str, yes: bool) -> None:
    """Remove a waiting certificate from the queue, so that it is not issued after the approval."""
    reference = select_certificate(list_readable_ids(session.client, "/approvals/queued", {}), certificate)
    if reference is None:
        raise InvalidInput(f"no request for '{certificate}' is waiting", "Run 'acme-manager approval list-queued'.")
    if session.is_dry_run:
        certificates = [queued["certificate"] for queued in session.client.get_all("/approvals/queued")]
        require_listed(certificates, "id", reference.id, f"no request for {reference.label} is waiting")
    confirm_action(session, f"Cancel the request for {reference.label}", yes=yes)
    session.client.delete("/approvals/queued", reference.query)
    session.print_result({"id": reference.id}, f"Canceled the request for {reference.label}.")
