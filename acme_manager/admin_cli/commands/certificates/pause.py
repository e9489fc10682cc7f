"""`acme-manager certificate pause` and `resume`."""

from __future__ import annotations

from typing import Any

import click

from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    certificate_argument,
    find_certificate,
    format_certificate_command,
)
from acme_manager.admin_cli.parsing.command import command


@command("pause", examples="acme-manager certificate pause www.example.com")
@certificate_argument
@click.pass_obj
def pause_renewal(session: Session, /, **selection: Any) -> None:
    """Stop renewing a certificate automatically, until you resume.

    The certificate stays in use, and an alert warns before it expires. A revoked certificate is still replaced.
    """
    reference = find_certificate(session.client, **selection)
    session.client.request("POST", "/certificate/pause", query={"owner": reference.owner}, body=reference.body)
    undo = format_certificate_command("resume", reference.id)
    message = f"Paused the automatic renewal of {reference.label}. To undo, run: {undo}"
    session.print_result({"id": reference.id, "renewal_paused": True}, message)


@command("resume", examples="acme-manager certificate resume www.example.com")
@certificate_argument
@click.pass_obj
def resume_renewal(session: Session, /, **selection: Any) -> None:
    """Renew a paused certificate automatically again.

    A renewal that is due starts at once.
    """
    reference = find_certificate(session.client, **selection)
    session.client.request("POST", "/certificate/resume", query={"owner": reference.owner}, body=reference.body)
    message = f"Resumed the automatic renewal of {reference.label}."
    session.print_result({"id": reference.id, "renewal_paused": False}, message)
