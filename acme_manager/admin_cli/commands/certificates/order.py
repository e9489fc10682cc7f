"""Shows the progress and the result of an order, and implements `acme-manager certificate cancel-order`."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, ApiClient, JsonObject, Response
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateRef,
    certificate_argument,
    find_certificate_or_order,
    format_certificate_command,
)
from acme_manager.admin_cli.local_io.output import (
    is_terminal,
    print_note,
    show_progress,
)
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ExitCode
from acme_manager.admin_cli.messages.text import format_command, format_time
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
)

_PROGRESS_INTERVAL_SECONDS = 0.5


@command("cancel-order", examples="acme-manager certificate cancel-order www.example.com")
@certificate_argument
@confirmation_options
@click.pass_obj
def cancel_order(session: Session, /, yes: bool, **selection: Any) -> None:
    """Cancel a running order, and remove its challenge records.

    The current version stays, and is still renewed.
    """
    reference = find_certificate_or_order(session.client, **selection)
    if session.is_dry_run:
        attempts = session.client.get("/certificate/attempts", reference.query)
        if not attempts or attempts[0]["outcome"] != "running":
            raise CliError(f"{reference.label} has no running order")
    confirm_action(session, f"Cancel the order of {reference.label}", yes=yes)
    cancel_running_order(session.client, reference)
    session.print_result({"id": reference.id}, f"Cancelled the order of {reference.label}.")


def cancel_running_order(client: ApiClient, reference: CertificateRef) -> None:
    """Cancel a certificate's order, and wait for its cleanup."""
    client.request(
        "POST",
        "/certificate/cancel-order",
        query={"owner": reference.owner},
        body=reference.body,
        timeout_seconds=ORDER_TIMEOUT_SECONDS,
    )


class WaitingForHost(CliError):
    """An order continues on the server once the host that holds the key has sent a CSR."""


def describe_csr_wait(wait: JsonObject) -> str:
    """Return what an order waits for, given the `csr_wait` of its attempt."""
    host = f"the host {wait['host']}" if wait["host"] else "the certificate's host"
    return f"a CSR from {host} for {wait['names']} ({wait['key_type']})"


def describe_csr_outlook(wait: JsonObject) -> str:
    """Return the sentence that says when an order continues, given the `csr_wait` of its attempt."""
    if wait["refusal"]:
        return f"The order can't continue, because the server has refused the host's CSR: {wait['refusal']}."
    return "The order continues automatically at the next run of the host's agent."


@contextmanager
def explain_csr_wait(reference: CertificateRef) -> Iterator[None]:
    """Raise WaitingForHost if the block's request has left an order that waits for a host."""
    try:
        yield
    except ApiError as error:
        wait = error.problem.get("csr_wait")
        if not wait:
            raise
        raise WaitingForHost(
            f"the order of {reference.label} is pending: it waits for {describe_csr_wait(wait)}",
            f"{describe_csr_outlook(wait)} To cancel the order, run: "
            f"{format_certificate_command('cancel-order', reference.id)}",
            exit_code=ExitCode.NEEDS_ATTENTION,
        ) from None


@contextmanager
def follow_order(session: Session, client: ApiClient, reference: CertificateRef) -> Iterator[None]:
    """Show the steps of a certificate's order on a terminal, while the block waits. Raises WaitingForHost."""
    with explain_csr_wait(reference), _show_order_steps(session, client, reference):
        yield


@contextmanager
def _show_order_steps(session: Session, client: ApiClient, reference: CertificateRef) -> Iterator[None]:
    if not is_terminal(sys.stderr):
        yield
        return
    description = f"Ordering {reference.name or reference.domain}"
    finished = threading.Event()
    observer = session.create_client(client.context)

    def observe() -> None:
        while not finished.wait(_PROGRESS_INTERVAL_SECONDS):
            with suppress(CliError):  # the order has not started, or the token can't read
                attempts = observer.get("/certificate/attempts", reference.query)
                if attempts and attempts[0]["outcome"] == "running" and attempts[0]["steps"]:
                    update(f"{description}: {attempts[0]['steps'][-1]['step']}", 0, 0)

    with show_progress(description) as update:
        threading.Thread(target=observe, daemon=True).start()
        try:
            yield
        finally:
            finished.set()


def print_order_result(session: Session, response: Response, verb: str) -> int:
    """Print the new certificate or the pending approval, and return the exit code."""
    record = response.json()
    if response.status == 202:
        approvals = format_command("approval", "approve", *record["approval_ids"])
        session.print_result(
            record,
            f"Pending approval: another team protects a name of {record['certificate']['id']}.\n"
            f"The certificate is issued automatically once that team or an administrator runs: {approvals}",
        )
        return ExitCode.APPROVAL_PENDING
    record.pop("private_key", None)  # only `download` outputs keys, so that none ends up in the log of a CI job
    certificate_id = CertificateRef.from_json(record).id
    session.print_result(
        {"id": certificate_id, **record},
        f"{verb} {format_id(certificate_id)}, valid until {format_time(record['expires'])}.",
    )
    if "lifetime_notice" in record:
        print_note(record["lifetime_notice"])
    for warning in record.get("warnings", ()):
        print_note(f"Warning: {warning}", "yellow")
    return ExitCode.SUCCESS
