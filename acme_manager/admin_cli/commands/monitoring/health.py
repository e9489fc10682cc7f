"""`acme-manager health`: the certificates and hosts that have an outage or are at risk."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import Columns
from acme_manager.admin_cli.messages.text import format_relative_time
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.options import limit_option
from acme_manager.admin_cli.resources.status import format_health, merge_status_columns


def _describe_reasons(problem: JsonObject) -> str:
    """Return the reasons as sentences, starting with an exposed key."""
    reasons = sorted(problem["health"]["reasons"], key=lambda reason: reason["code"] != "key_disclosed")
    return " ".join(reason["message"].removesuffix(".") + "." for reason in reasons)


_COLUMNS: Columns = {
    "Name": "title",
    "Kind": "kind",
    "Owner": "owner",
    "Health": format_health,
    "Outage": lambda problem: format_relative_time(problem["health"]["outage_at"]),
    "Reasons": _describe_reasons,
}


@command(
    "health",
    examples="""
    acme-manager health
    acme-manager health --level outage --json
    """,
)
@click.option("--level", type=click.Choice(["outage", "at_risk"]), help="Only this health level.")
@limit_option
@click.pass_obj
def health(session: Session, level: str | None, limit: int | None) -> None:
    """List everything that has an outage or is at risk.

    The list includes discovered certificates, and starts with the earliest outage. For an exit code that monitoring can
    use, run 'acme-manager status'.
    """
    problems = session.client.get_all("/health", {"level": level}, limit=limit)
    session.print_list(
        problems, merge_status_columns(_COLUMNS), empty="No matches." if level else "No known outage or risk."
    )
