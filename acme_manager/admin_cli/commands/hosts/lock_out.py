"""`acme-manager host lock-out`."""

from __future__ import annotations

from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.hosts.lookup import find_host, host_argument
from acme_manager.admin_cli.local_io.output import (
    confirm,
    print_note,
)
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import (
    format_command,
    format_count,
)
from acme_manager.admin_cli.parsing.command import Command
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.parsing.options import (
    reason_option,
)
from acme_manager.admin_cli.prompts.confirmation import (
    confirmation_options,
)
from acme_manager.admin_cli.resources.impact import describe_impact, is_noteworthy


@click.command(
    "lock-out",
    cls=Command,
    examples="""
    acme-manager host lock-out worker-1 --dry-run
    acme-manager host lock-out worker-1
    """,
)
@host_argument
@reason_option(default="keyCompromise")
@click.option("--revoke-shared-tokens", is_flag=True, help="Also revoke tokens that other hosts use.")
@confirmation_options
@click.pass_obj
def lock_out_host(session: Session, /, name: str, owner: str | None, yes: bool, **options: Any) -> None:
    """Lock out a compromised host: revoke its tokens and its certificates."""
    client = session.admin_client
    host = find_host(client, name, owner)
    body = {"owner": host["owner"], "host": host["name"], **options}
    plan = client.post("/hosts/lock-out", {**body, "preview": True})
    if session.is_dry_run:
        session.print_result(plan, f"{_describe_lock_out(plan)}\nNothing was changed.")
        return
    print_note(_describe_lock_out(plan))
    if any(token["shared_with"] for token in plan["tokens"]) and not options["revoke_shared_tokens"]:
        raise InvalidInput(
            f"other hosts share a token with {name}, and would lose access too",
            "Nothing was changed. Add --revoke-shared-tokens, and then give the other hosts a new token.",
        )
    confirm(f"Lock out {name}? This can't be undone.", yes=yes)
    result = client.post("/hosts/lock-out", body)
    lines = [f"Revoked {format_count(len(result['tokens']), 'token')} of {name}."]
    lines += [
        f"To follow the revocation of its certificates, run: {format_command('operation', 'wait', operation_id)}"
        for operation_id in result["operations"]
    ]
    session.print_result(result, "\n".join(lines))


def _describe_lock_out(plan: JsonObject) -> str:
    steps = [(f"Revoke the token {token['id']}", token["shared_with"]) for token in plan["tokens"]]
    for certificate in plan["certificates"]:
        action = "Replace the key of" if certificate["action"] == "replace" else "Revoke and delete"
        if certificate.get("deleted"):
            action = "Revoke the deleted certificate"
        if certificate.get("imported"):
            action = "Not revoked: ask the CA to revoke the imported certificate"
        steps.append((f"{action} {format_id(certificate['key'])}", certificate["shared_with"]))
    lines = [f"{step}, which {', '.join(hosts)} also use" if hosts else step for step, hosts in steps]
    lines += [
        f"Not revoked: {format_id(key)}, which the host's token has requested, but no host reports"
        for key in plan.get("not_revoked", ())
    ]
    lines += [
        f"Cancel the pending CSR of {format_id(key)}. If a CA has received the CSR, cancel that order yourself"
        for key in plan.get("canceled_csrs", ())
    ]
    impact = plan.get("impact")
    if impact and (is_noteworthy(impact) or impact["usage_unknown"]):
        lines += describe_impact(impact)
    return "\n".join(lines)
