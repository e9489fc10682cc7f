"""Runs the server's checks before an order, prints their results, and chooses the issuer and the challenge."""

from __future__ import annotations

from http import HTTPStatus

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateRef,
)
from acme_manager.admin_cli.local_io.output import (
    print_json,
    print_line,
    print_note,
    show_progress,
)
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ExitCode, InvalidInput
from acme_manager.admin_cli.parsing.options import (
    omit_unset,
)
from acme_manager.admin_cli.resources.impact import describe_impact
from acme_manager.admin_cli.resources.preflight import print_findings


def check_renewal(client: ApiClient, reference: CertificateRef, *, preflight: bool) -> JsonObject:
    """Return the server's report on a renewal, without ordering."""
    body = {**reference.body, "preflight": preflight}
    return dict(client.request("POST", "/certificate/renew/check", query={"owner": reference.owner}, body=body).json())


def prepare_request(client: ApiClient, owner: str | None, body: JsonObject) -> JsonObject:
    """Return the server's choices and blockers for a request; nothing if the server refuses."""
    try:
        with show_progress("Checking the request"):
            return dict(client.request("POST", "/certificate/prepare", query={"owner": owner}, body=body).json())
    except ApiError as error:
        if error.status == HTTPStatus.UNAUTHORIZED:
            raise
        return {}  # the request itself reports the error, and records it in the audit log


def check_update(
    session: Session, reference: CertificateRef, body: JsonObject, *, must_be_valid: bool = False
) -> tuple[list[JsonObject], JsonObject]:
    """Return the findings, and the request field for a challenge that the server has chosen.

    The findings are the results of all checks for a dry run, and otherwise only the faults that block the order.
    """
    try:
        with show_progress("Checking the update"):
            response = session.client.request(
                "POST",
                "/certificate/update/check",
                query={"owner": reference.owner},
                body={**body, "blockers_only": not session.is_dry_run},
            )
    except ApiError as error:
        if must_be_valid:
            raise
        if not session.is_dry_run:
            return [], {}  # the update itself reports the error, and records it in the audit log
        if error.status != HTTPStatus.FORBIDDEN:
            raise
        # A read-only caller can still show the changes.
        print_note(f"Warning: the server did not run the preflight checks: {error.message}", "yellow")
        return [], {}
    report = response.json()
    warn_about_risks(report)
    return list(report["findings"]), omit_unset({"dns_challenge": report.get("dns_challenge")})


def warn_about_risks(report: JsonObject) -> None:
    """Print each risk of a report, with its fix."""
    for risk in report.get("risks", ()):
        print_note(f"Warning: {risk['detail']}", "yellow")
        print_note(f"Fix: {risk['remedy']}")


def print_notes_and_warnings(prepared: JsonObject) -> None:
    """Print the notes and warnings of a prepared request."""
    for note in prepared.get("notes", ()):
        print_note(f"Note: {note}.")
    for warning in prepared.get("warnings", ()):
        print_note(f"Warning: {warning}", "yellow")


def report_blockers(blockers: list[JsonObject], *, stop: bool) -> None:
    """Warn about failed checks, or with `stop`, raise CliError."""
    if blockers and stop:
        fixes = [f"Fix: {blocker['remedy']}" for blocker in blockers if blocker.get("remedy")]
        raise CliError(
            "\n".join(blocker["detail"] for blocker in blockers),
            "\n".join([*fixes, "Nothing was ordered. To order anyway, add --skip-checks."]),
        )
    for blocker in blockers:
        print_note(f"Warning: {blocker['detail']}", "yellow")
        if blocker.get("command"):
            print_note(f"Fix: {blocker['remedy']}")


def choose_issuer(client: ApiClient, owner: str | None, option: str) -> str:
    """Return the default issuer, or else the only issuer that the caller may use. Raises InvalidInput."""
    issuers = client.get("/certificates/options", {"owner": owner})["issuers"]
    if len(issuers) == 1:
        return str(issuers[0]["name"])
    for issuer in issuers:
        if issuer.get("default"):
            print_note(f"Using the default issuer: {option} {issuer['name']}.")
            return str(issuer["name"])
    advice = "Add one of these options:"
    for issuer in issuers:
        description = issuer["description"] or ("private CA" if issuer.get("is_private_ca") else "")
        advice += f"\n  {option} {issuer['name']}: {description}".removesuffix(": ")
    if client.is_admin:
        advice += "\nTo choose once for all requests, run 'acme-manager issuer set-default ISSUER'."
    if not issuers and client.is_admin:
        raise InvalidInput("there is no issuer", "To add one, see 'acme-manager issuer create --help'.")
    raise InvalidInput("no issuer was given", advice if issuers else "Ask an administrator to allow an issuer.")


def choose_dns_challenge(client: ApiClient, issuer_name: str) -> str:
    """Return the only usable DNS provider for a wildcard, or nothing unless the issuer uses HTTP-01.

    Raises InvalidInput.
    """
    setup = client.get("/dns")
    if not any(issuer["name"] == issuer_name and issuer["http_challenge"] for issuer in setup["issuers"]):
        return ""
    if any(credentials["zones"] for credentials in setup["credentials"]):
        return "auto"  # the server selects the credentials by zone
    choices = [credentials["name"] for credentials in setup["credentials"]]
    choices += [provider["name"] for provider in setup["providers"] if provider["ready"] and not provider["alias_of"]]
    choices += [
        plugin["name"] for plugin in setup["plugins"] if plugin["type"] == "dns" and not plugin["missing_variables"]
    ]
    if len(choices) == 1:
        return str(choices[0])
    advice = (
        "Configure a DNS provider with 'acme-manager dns create NAME --provider PROVIDER --zone DOMAIN' (needs "
        "administrator rights)."
    )
    if choices:
        advice = f"Add --dns-challenge with one of: {', '.join(choices)}."
    raise InvalidInput("a wildcard needs DNS-01, but this issuer uses HTTP-01", advice)


def check_request(session: Session, client: ApiClient, owner: str | None, body: JsonObject) -> int:
    """Run and print all checks of a request, and return the exit code."""
    with show_progress("Checking the request"):
        report = client.request("POST", "/certificate/check", query={"owner": owner}, body=body).json()
    return print_check_report(session, report, "The request would fail.")


def print_check_report(session: Session, report: JsonObject, failure_summary: str) -> int:
    """Print the results of a dry run, and return the exit code."""
    if session.json:
        print_json(report)
    else:
        print_findings(report["findings"])
        if report.get("impact"):
            for line in describe_impact({**report["impact"], "warnings": ()}):  # the table has the warnings
                print_line(line)
        print_line("No check failed. Nothing was ordered." if report["ok"] else failure_summary)
    return ExitCode.SUCCESS if report["ok"] else ExitCode.NEEDS_ATTENTION
