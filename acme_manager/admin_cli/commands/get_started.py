"""`acme-manager get-started`: the checklist of a new installation."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import Columns, print_json, print_note
from acme_manager.admin_cli.messages.text import format_command
from acme_manager.admin_cli.parsing.command import command

_COMMANDS_BY_STEP = {
    "issuer": "acme-manager issuer create letsencrypt --ca letsencrypt --contact EMAIL",
    "dns": "acme-manager dns create NAME --provider PROVIDER --zone DOMAIN",
    "certificate": "acme-manager certificate request DOMAIN",
    "host": "acme-manager host add DOMAIN",
    "notifications": "acme-manager receiver create NAME --type slack",
    "heartbeat": "acme-manager-server init --heartbeat",
    "backup": "acme-manager-server backup-schedule --folder=/mnt/NAME",
}
_STEP = click.Choice([*_COMMANDS_BY_STEP])


def _suggest_command(step: JsonObject) -> str | None:
    if step.get("failing"):
        return format_command(step["step"], "update", step["failing"])
    return _COMMANDS_BY_STEP.get(step["step"]) if step["status"] == "open" else None


_COLUMNS: Columns = {
    "Step": "step",
    "Status": lambda step: step["status"].replace("_", " "),
    "Command": _suggest_command,
}


@command(
    "get-started",
    examples="""
    acme-manager get-started
    acme-manager get-started --dismiss dns
    """,
)
@click.option(
    "--dismiss",
    multiple=True,
    type=_STEP,
    help="Dismiss this step, also in the web UI. Dismiss 'backup' if you back up another way, and 'heartbeat' if you "
    "monitor the server another way.",
)
@click.option("--restore", multiple=True, type=_STEP, help="Show this dismissed step again.")
@click.pass_obj
def get_started(session: Session, dismiss: tuple[str, ...], restore: tuple[str, ...]) -> None:
    """Show the steps from a new server to a verified host, with their commands. For administrators."""
    if dismiss and restore:
        raise click.UsageError("give either --dismiss or --restore")
    if dismiss or restore:
        checklist = session.admin_client.post("/get-started", {"steps": dismiss or restore, "dismissed": bool(dismiss)})
    else:
        checklist = session.admin_client.get("/get-started")
    if session.json:
        print_json(checklist)
        return
    session.print_list(checklist["steps"], _COLUMNS, empty="")
    open_steps = [f"{step['title']}. {step['description']}" for step in checklist["steps"] if step["status"] == "open"]
    print_note(f"Next: {open_steps[0]}" if open_steps else "No step is left.")
    if any(step["step"] == "certificate" and step["status"] == "open" for step in checklist["steps"]):
        print_note(
            "Do you have certificates already? Once there is an issuer, 'acme-manager host add' migrates a host from "
            "certbot, acme.sh or lego. 'acme-manager endpoint import FILE' monitors a list of other sites and devices."
        )
