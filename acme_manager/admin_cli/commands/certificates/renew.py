"""`acme-manager certificate renew`: renews certificates on demand."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, ApiClient
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateRef,
    find_certificate,
    format_certificate_command,
    selection_options,
)
from acme_manager.admin_cli.commands.certificates.order import follow_order, print_order_result
from acme_manager.admin_cli.commands.certificates.preflight import (
    check_renewal,
    print_check_report,
)
from acme_manager.admin_cli.local_io.output import (
    can_prompt,
    confirm,
    print_line,
    print_note,
    show_progress,
)
from acme_manager.admin_cli.messages.errors import CliError, ExitCode, InvalidInput, NoAccess
from acme_manager.admin_cli.messages.text import format_command
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.prompts.confirmation import (
    allow_in_use_option,
    reject_lost_names,
)
from acme_manager.admin_cli.resources.impact import describe_impact


@command(
    "renew",
    examples="""
    acme-manager certificate renew www.example.com shop.example.com
    # Test the renewal, and order nothing
    acme-manager certificate renew www.example.com --dry-run
    """,
)
@click.argument("certificates", nargs=-1, required=True, metavar="CERTIFICATE...")
@selection_options
@click.option("--dry-run", is_flag=True, help="Test the renewal without an order. The exit code is 4 if a check fails.")
@allow_in_use_option
@click.pass_obj
def renew_certificate(
    session: Session, /, certificates: tuple[str, ...], dry_run: bool, allow_in_use: bool, **selection: Any
) -> int:
    """Renew one or more certificates now.

    If names in use would be lost, or fewer clients would trust the new certificate, the command shows the impact and
    asks for confirmation.

    The old certificate stays valid. If the key has leaked, use 'replace-key' instead. To renew many certificates, use
    'acme-manager operation renew'.
    """
    if dry_run and allow_in_use:
        raise click.UsageError("a dry run reports every problem: use --dry-run without --allow-in-use")
    if session.json and len(certificates) > 1:
        raise InvalidInput("--json takes one certificate", "For several, use 'acme-manager operation renew'.")
    references = [find_certificate(session.client, certificate, **selection) for certificate in certificates]
    if len(references) == 1:
        return _renew(session, references[0], dry_run=dry_run, allow_in_use=allow_in_use)
    exit_codes = []
    for reference in dict.fromkeys(references):
        print_line(f"{reference.label}:")
        try:
            exit_codes.append(_renew(session, reference, dry_run=dry_run, allow_in_use=allow_in_use))
        except NoAccess:
            raise
        except CliError as error:
            error.show()
            exit_codes.append(error.exit_code)
    return next(filter(None, exit_codes), ExitCode.SUCCESS)


def _renew(session: Session, reference: CertificateRef, *, dry_run: bool, allow_in_use: bool) -> int:
    client = session.client
    if dry_run:
        with show_progress("Checking the renewal"):
            report = check_renewal(client, reference, preflight=True)
        return print_check_report(session, report, "A check failed. Nothing was ordered.")
    is_confirmed = _confirm_renewal(client, reference, allow_in_use=allow_in_use)
    with follow_order(session, client, reference):
        response = client.request(
            "POST",
            "/certificate/renew",
            query={"owner": reference.owner},
            body={**reference.body, "allow_in_use": True} if is_confirmed else reference.body,
            timeout_seconds=ORDER_TIMEOUT_SECONDS,
        )
    exit_code = print_order_result(session, response, "Renewed")
    if exit_code == ExitCode.SUCCESS and not session.json and _has_reused_validation(client, reference):
        test_command = format_command("certificate", "renew", format_id(reference.id), "--dry-run")
        print_note(f"The CA reused an earlier validation, so the challenge was not tested. To test it: {test_command}")
    return exit_code


def _has_reused_validation(client: ApiClient, reference: CertificateRef) -> bool:
    with suppress(CliError):  # the token may be unable to read
        attempts = client.get("/certificate/attempts", reference.query)
        steps = {step["step"] for attempt in attempts[:1] for step in attempt["steps"]}
        if "validated" in steps and "challenge presented" not in steps:
            challenge: str = client.get("/certificates/details", reference.query)["challenge"]
            return challenge not in {"", "http: none"}  # such a CA never validates
    return False


def _confirm_renewal(client: ApiClient, reference: CertificateRef, *, allow_in_use: bool) -> bool:
    """Show a renewal's impact, and return True if the user accepts the impact. Raises CliError to stop the renewal."""
    report = check_renewal(client, reference, preflight=False)
    if report["impact"] is None:
        return False
    if not (allow_in_use or can_prompt()):
        edit = format_certificate_command("update", reference.id, "--add-domain", ",".join(report["lost_names"]))
        reject_lost_names(report["lost_names"], report["impact"], f"To keep the names, run: {edit}")
    if not report["needs_confirmation"]:
        if not allow_in_use:
            return False  # the CA may have been repaired; otherwise the renewal reports the flaw
        print_note("The CA's last certificate was refused. --allow-in-use accepts a certificate with this impact:")
    for line in describe_impact(report["impact"]):
        print_note(line)
    if not (allow_in_use or can_prompt()):
        raise CliError(
            f"clients may reject the next version of {reference.label}. Nothing was ordered.",
            "Check the issuer's configuration. To continue anyway, add --allow-in-use.",
        )
    confirm(f"Renew {reference.label} anyway?", yes=allow_in_use)
    return True
