"""`acme-manager certificate replace-key`, `revoke`, `delete` and `restore`."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.api.waiting import poll
from acme_manager.admin_cli.commands.access.token import find_token_id
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateRef,
    certificate_argument,
    find_certificate,
    find_deleted_certificate,
    format_certificate_command,
)
from acme_manager.admin_cli.commands.certificates.order import WaitingForHost, describe_csr_outlook, describe_csr_wait
from acme_manager.admin_cli.local_io.output import print_note, show_progress
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ExitCode, InvalidInput
from acme_manager.admin_cli.messages.text import describe_new_key_access, format_command
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.parsing.options import list_option, no_wait_option, reason_option
from acme_manager.admin_cli.prompts.confirmation import (
    IRREVERSIBLE,
    confirm_action,
    confirmation_options,
    request_impacts,
    require_existing,
)
from acme_manager.admin_cli.resources.deleted_certificates import find_deleted_certificates
from acme_manager.admin_cli.resources.impact import get_previewed_revocation

_REVOCATION_GRACE_SECONDS = 120
_DEPLOYMENT_TIMEOUT_SECONDS = 30.0  # a connected agent needs a few seconds
_CSR_TIMEOUT_SECONDS = 15.0
_NEXT_STEP_BY_KEY_SOURCE = {
    "server": "The server generates the new key.",
    "agent": "The host's agent generates the new key.",
    "host": "The host's agent generates the new key. Without an agent, run "
    "'acme-manager certificate update CERTIFICATE --csr FILE'.",
    "acme_client": "The ACME client has to renew with a new key.",
}


@command(
    "replace-key",
    examples="""
    acme-manager certificate replace-key www.example.com
    # If a token has leaked together with the key
    acme-manager certificate replace-key www.example.com --revoke-token shop-ci
    """,
)
@certificate_argument
@reason_option(default="keyCompromise")
@list_option("--revoke-token", "token_ids", metavar="TOKEN", help="First revoke this token. For administrators.")
@click.option("--revoke-now", is_flag=True, help="Revoke without waiting for the host that holds the key.")
@no_wait_option
@confirmation_options
@click.pass_obj
def replace_key(
    session: Session, /, reason: str, token_ids: list[str], revoke_now: bool, no_wait: bool, yes: bool, **selection: Any
) -> int:
    """Replace a leaked private key, and revoke the old certificate.

    The server first issues a certificate with a new key. Hosts have the revoked certificate until their agents install
    the new certificate: within seconds if connected, or else at their next run. A host whose token you revoke needs a
    new install command. Files that you have downloaded must be downloaded again.

    If the server generates the key or asks a host for a CSR, the command waits. If that host has not answered after 15
    seconds, or hosts still have the revoked certificate after 30 seconds, the command names them, and exits with 4.
    """
    client = session.client
    reference = find_certificate(client, **selection)
    objects = {"certificates": [reference.id]}
    if token_ids:
        token_ids = [find_token_id(client, token) for token in token_ids]
        objects["end_tokens"] = list(dict.fromkeys(token_ids))
    impacts = request_impacts(session, client, "replace", **objects)
    require_existing(session, impacts[:1])
    confirm_action(
        session,
        f"Replace the key of {reference.label}, and revoke the old certificate",
        yes=yes,
        warning=f"The host serves a revoked certificate until its agent runs. {IRREVERSIBLE}"
        if revoke_now
        else IRREVERSIBLE,
        objects=[f"Revoke the token {token_id}" for token_id in token_ids],
        impacts=impacts,
    )
    earlier_attempts = client.get("/certificates/details", reference.query)["attempts"]
    body = {**reference.query, "reason": reason, "end_tokens": token_ids}
    if revoke_now:
        body["revoke_now"] = True
    result = client.post("/certificate/replace-key", body)
    for token in result.get("readers", ()):
        print_note(describe_new_key_access(token, "the new key"))
    if result.get("imported"):
        session.print_result(
            result,
            f"{reference.label} is imported, so its key is not replaced yet. Run "
            "'acme-manager certificate csr CERTIFICATE', import the new certificate, and revoke the old certificate at "
            "its CA.",
        )
        return ExitCode.NEEDS_ATTENTION
    _warn_about_imported_versions(session, reference)
    if revoke_now:
        session.print_result(
            result,
            f"Revoked the certificate {result['old_serial']} of {reference.label}. The host gets a certificate with a "
            "new key at the next run of its agent. A host that was removed, or whose token is revoked, first needs a "
            "new install command from 'acme-manager host add'.",
        )
        return ExitCode.SUCCESS
    key_source = "agent" if result.get("awaits_csr") else result["key_generated_by"]
    if no_wait or key_source not in {"server", "agent"}:
        session.print_result(
            result,
            f"Started to replace the key of {reference.label}. {_NEXT_STEP_BY_KEY_SOURCE[key_source]}\n"
            "The old certificate stays valid until the new certificate is issued.",
        )
        return ExitCode.SUCCESS
    details = _wait_for_key_replacement(session, reference, result["old_serial"], earlier_attempts)
    return _report_key_replacement(session, reference, result, details, has_revoked_tokens=bool(token_ids))


def _report_key_replacement(
    session: Session, reference: CertificateRef, result: JsonObject, details: JsonObject, *, has_revoked_tokens: bool
) -> int:
    """Wait for the deployment of the new version, print the result, and return the exit code."""
    warnings = details.get("warnings", [])
    if not warnings and details["status"] == "untrusted":  # some flaws show only in comparison with the old version
        warnings = [details["message"]]
    hosts = _wait_for_hosts(session, reference, result["old_serial"], details)
    session.print_result(
        {**result, "new_serial": details["serial"], "hosts_with_revoked": hosts, "warnings": warnings},
        f"Replaced the key of {reference.label}, and revoked the old certificate {result['old_serial']}.",
    )
    for warning in warnings:
        print_note(f"Warning: {warning}", "yellow")
    if not hosts:
        return ExitCode.SUCCESS
    print_note(f"These hosts still have the revoked certificate and its key: {', '.join(hosts)}.")
    if has_revoked_tokens:
        add_host = format_command("host", "add", reference.label)
        print_note(f"A host whose token is revoked needs a new install command. To create one, run: {add_host}")
    print_note(f"Run or repair their agents, then check: {format_certificate_command('show', reference.id)}")
    return ExitCode.NEEDS_ATTENTION


def _warn_about_imported_versions(session: Session, reference: CertificateRef) -> None:
    """Name the valid versions from before a switch to automatic renewal, which the server can't revoke."""
    versions = session.client.get("/certificates/details", reference.query)["versions"]
    serials = {
        version["serial"] for version in versions if version.get("valid") and version.get("issuer") == "imported"
    }
    for serial in sorted(serials):
        print_note(f"Warning: the imported version {serial} stays valid until you revoke it at its CA.", "yellow")


def _wait_for_hosts(session: Session, reference: CertificateRef, old_serial: str, replaced: JsonObject) -> list[str]:
    """Give agents time to deploy the new certificate, and return the hosts that still have an earlier version."""
    serials = {old_serial, *(version["serial"] for version in replaced["versions"] if version.get("serial"))}
    earlier_serials = serials - {replaced["serial"]}
    hosts: list[str] = []
    with show_progress(f"Waiting for the hosts of {reference.label}"):
        for _ in poll(_DEPLOYMENT_TIMEOUT_SECONDS):
            deployments = session.client.get("/certificates/details", reference.query)["deployments"]
            hosts = [
                deployment["host"] for deployment in deployments if _has_revoked_version(deployment, earlier_serials)
            ]
            if not hosts:
                break
    return hosts


def _has_revoked_version(deployment: JsonObject, earlier_serials: set[str]) -> bool:
    """Compare the serial numbers too, because the node that answers may not know of the revocations yet."""
    serials = {deployment["installed_serial"], deployment["served_serial"]}
    return bool(deployment.get("revoked") or serials & earlier_serials)


def _wait_for_key_replacement(
    session: Session, reference: CertificateRef, old_serial: str, earlier_attempts: list[JsonObject]
) -> JsonObject:
    """Return the new details once the old version is revoked. Polls the certificate, which a token can read too."""
    known_attempts = {attempt["began"] for attempt in earlier_attempts}
    reason = "the timeout has passed"
    with show_progress(f"Replacing the key of {reference.label}"):
        for elapsed_seconds in poll(session.timeout_seconds or ORDER_TIMEOUT_SECONDS):
            details = session.client.get("/certificates/details", reference.query)
            old_versions = [version for version in details["versions"] if version.get("serial") == old_serial]
            is_revoked = not details["storage_error"] and not any(version.get("valid") for version in old_versions)
            if details["serial"] != old_serial and is_revoked:
                return dict(details)
            csr_wait = details["attempts"][0].get("csr_wait") if details["attempts"] else None
            if csr_wait and elapsed_seconds >= _CSR_TIMEOUT_SECONDS:
                raise WaitingForHost(
                    f"the old certificate of {reference.label} is still valid: the server waits for "
                    f"{describe_csr_wait(csr_wait)}",
                    f"{describe_csr_outlook(csr_wait)} To revoke without waiting, run: "
                    f"{format_certificate_command('replace-key', reference.id, '--revoke-now')}",
                    exit_code=ExitCode.NEEDS_ATTENTION,
                )
            errors = [attempt.get("error") for attempt in details["attempts"] if attempt["began"] not in known_attempts]
            if elapsed_seconds > _REVOCATION_GRACE_SECONDS:  # at first, the reason is only that it is in progress
                errors += [version.get("unrevoked") for version in old_versions]
            if any(errors):
                reason = next(filter(None, errors))
                break
    raise CliError(
        f"the old certificate of {reference.label} is still valid: {reason}",
        f"The server keeps trying. To see the state, run: {format_certificate_command('show', reference.id)}",
        exit_code=ExitCode.NEEDS_ATTENTION,
    )


@command(
    "revoke",
    examples="""
    acme-manager certificate revoke old.example.com --reason cessationOfOperation
    acme-manager certificate revoke www.example.com --earlier-versions
    """,
)
@certificate_argument
@reason_option()
@click.option("--earlier-versions", is_flag=True, help="Revoke only the replaced versions, and keep the certificate.")
@click.option("--deletion-id", metavar="ID", help="Revoke only this deleted certificate, as in 'list-deleted'.")
@confirmation_options
@click.pass_obj
def revoke_certificate(
    session: Session,
    /,
    reason: str | None,
    earlier_versions: bool,
    deletion_id: str | None,
    yes: bool,
    **selection: Any,
) -> None:
    """Revoke a certificate at its CA, and delete it.

    If the key has leaked and the service must keep running, use 'replace-key' instead. An agent with a valid token
    requests a new certificate: to prevent that, use 'acme-manager host lock-out'. To revoke a certificate that is
    already deleted, add --deletion-id.
    """
    if earlier_versions and deletion_id is not None:
        raise InvalidInput("--earlier-versions takes no --deletion-id", "Remove one of the two options.")
    if earlier_versions and reason:
        raise InvalidInput("--earlier-versions takes no --reason", "For a leaked key, use 'replace-key'.")
    client = session.client
    find = find_certificate if deletion_id is None else find_deleted_certificate
    reference = find(client, **selection)
    if deletion_id is not None:
        subject = f"the deleted certificate {reference.label} (deletion ID {deletion_id})"
        confirm_action(session, f"Revoke {subject}", yes=yes, warning=IRREVERSIBLE)
        body = {**reference.body, "deletion_id": deletion_id, "reason": reason or ""}
        client.request(
            "POST",
            "/certificate/revoke-deleted",
            query={"owner": reference.owner},
            body=body,
            timeout_seconds=ORDER_TIMEOUT_SECONDS,
        )
        session.print_result({"id": reference.id, "deletion_id": deletion_id}, f"Revoked {subject}.")
        return
    if earlier_versions:
        impacts = request_impacts(session, client, "revoke_earlier", certificates=[reference.id])
        require_existing(session, impacts)
        action = f"Revoke the earlier versions of {reference.label}"
        confirm_action(session, action, yes=yes, warning=IRREVERSIBLE, impacts=impacts)
        response = client.request(
            "POST",
            "/certificate/revoke-earlier",
            query={"owner": reference.owner},
            body=reference.body,
            timeout_seconds=ORDER_TIMEOUT_SECONDS,
        )
        if response.headers.get("still-valid"):
            raise CliError(
                f"not all earlier versions of {reference.label} were revoked: {response.headers['still-valid']}",
                f"To see the versions and any errors, run: {format_certificate_command('show', reference.id)}",
                exit_code=ExitCode.NEEDS_ATTENTION,
            )
        session.print_result({"id": reference.id}, f"Revoked the earlier versions of {reference.label}.")
        return
    impacts = request_impacts(session, client, "revoke", certificates=[reference.id])
    missing = [
        f"The server has no current certificate {reference.label}. If it was deleted, its valid versions are revoked."
        for impact in impacts
        if not impact["exists"]
    ]
    action = f"Revoke and delete {reference.label}"
    confirm_action(session, action, yes=yes, warning=IRREVERSIBLE, objects=missing, impacts=impacts)
    query = {**reference.query, "revoke": True, "reason": reason}
    response = client.request("DELETE", reference.path, query=query, timeout_seconds=ORDER_TIMEOUT_SECONDS)
    still_valid = response.headers.get("still-valid", "")
    session.print_result({"id": reference.id, "still_valid": still_valid}, f"Revoked and deleted {reference.label}.")
    _require_all_revoked(reference, still_valid)


def _require_all_revoked(reference: CertificateRef, still_valid: str) -> None:
    """Raise CliError if the response to a deletion with revocation has the header `Still-Valid`."""
    if still_valid:
        raise CliError(
            f"not all versions of {reference.label} were revoked: {still_valid}",
            f"To see the reason, run: {format_command('alert', 'list')}",
            exit_code=ExitCode.NEEDS_ATTENTION,
        )


@command("delete", examples="acme-manager certificate delete old.example.com")
@certificate_argument
@click.option("--no-revoke", is_flag=True, help="Leave a client certificate valid until it expires.")
@confirmation_options
@click.pass_obj
def delete_certificate(session: Session, /, no_revoke: bool, yes: bool, **selection: Any) -> None:
    """Delete a certificate, so that it is no longer renewed.

    A private CA's certificate that can log in as a client is also revoked. Other certificates stay valid.

    A deleted certificate can't be downloaded. 'acme-manager certificate list-deleted' shows how long it can be
    restored. To stop only the renewals, run 'acme-manager certificate pause' instead.
    """
    client = session.client
    reference = find_certificate(client, **selection)
    preview_options = {"no_revoke": True} if no_revoke else {}
    impacts = request_impacts(session, client, "delete", certificates=[reference.id], **preview_options)
    require_existing(session, impacts)
    revoke = False if no_revoke else get_previewed_revocation(next(iter(impacts), None))
    action = f"Delete {reference.label}, and stop renewing it"
    warning = ""
    if revoke:
        action = f"Revoke and delete the client certificate {reference.label}"
        warning = "Its access ends, and a restore has to issue a new version."
    elif revoke is None:
        warning = "A client certificate of a private CA is also revoked."
    confirm_action(session, action, yes=yes, warning=warning, impacts=impacts)
    query = reference.query if revoke is None else {**reference.query, "revoke": str(revoke).lower()}
    response = client.request("DELETE", reference.path, query=query, timeout_seconds=ORDER_TIMEOUT_SECONDS)
    still_valid = response.headers.get("still-valid", "")
    restore_command = format_certificate_command("restore", reference.id)
    message = f"Deleted {reference.label}. To undo this, run: {restore_command}"
    if revoke:
        message = f"Revoked and deleted {reference.label}. To issue a new version, run: {restore_command}"
    session.print_result({"id": reference.id, "still_valid": still_valid}, message)
    if revoke:
        _require_all_revoked(reference, still_valid)


@command(
    "restore",
    examples="""
    acme-manager certificate list-deleted
    acme-manager certificate restore www.example.com
    # If another certificate has taken the ID
    acme-manager certificate restore www --deletion-id 3f9c1e7a5b2d8c40 --new-name www-old
    """,
)
@certificate_argument
@click.option(
    "--deletion-id", metavar="ID", help="As in 'list-deleted'. Default: the last deleted certificate with the ID."
)
@click.option("--new-name", metavar="NAME", help="Restore the certificate under this name.")
@click.pass_obj
def restore_certificate(session: Session, /, deletion_id: str | None, new_name: str | None, **selection: Any) -> None:
    """Restore a deleted certificate, and its private key if the server generated the key.

    A revoked client certificate of a private CA gets a new version, which the client has to install. That needs the
    scope create too. Other revoked certificates can't be restored.
    """
    reference = find_deleted_certificate(session.client, **selection)
    options = {"deletion_id": deletion_id, "new_name": new_name}
    body = {**reference.body, **{field: value for field, value in options.items() if value}}
    is_revoked = not session.json and _find_deletion(session, reference, deletion_id).get("revoked")
    try:
        record = session.client.request(
            "POST",
            "/certificate/restore",
            query={"owner": reference.owner},
            body=body,
            timeout_seconds=ORDER_TIMEOUT_SECONDS,
        ).json()
    except ApiError as error:
        if error.status not in {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT}:
            raise
        raise _explain_failed_restore(session, reference, deletion_id, error) from None
    record.pop("private_key", None)
    restored_id = f"{reference.owner}/{new_name}" if new_name else reference.id
    session.print_result({"id": restored_id, **record}, f"Restored {format_id(restored_id)}.")
    if not (deletion_id or session.json) and find_deleted_certificates(session.client, reference.id):
        print_note(
            f"Several deleted certificates had this ID. The last one was restored, for {record['domain']}. To see the "
            f"others, run: {format_command('certificate', 'list-deleted', reference.label)}"
        )
    if is_revoked:
        print_note("The certificate was revoked, so a new version was issued. Install that version on the client.")
    elif record.get("csr") and not record.get("key_token") and not session.json:
        print_note(
            "The private key was not restored, because the server never had it (CSR). If an agent requested the "
            "certificate, put the entry back into its configuration: the agent installs the key that it has retained."
        )


def _find_deletion(session: Session, reference: CertificateRef, deletion_id: str | None) -> JsonObject:
    """Return the entry of the deleted certificate that a restore selects; empty if there is none."""
    entries = find_deleted_certificates(session.client, reference.id)
    return next((entry for entry in entries if not deletion_id or entry.get("deletion_id") == deletion_id), {})


def _explain_failed_restore(
    session: Session, reference: CertificateRef, deletion_id: str | None, error: ApiError
) -> CliError:
    """Return the server's error, with the reason or the remedy that the list of deleted certificates has."""
    selected = _find_deletion(session, reference, deletion_id)
    if error.status == HTTPStatus.CONFLICT:
        if not selected.get("id_taken"):
            return error
        arguments = (reference.id, "--deletion-id", selected["deletion_id"], "--new-name", "NAME")
        return CliError(error.message, f"Run: {format_certificate_command('restore', *arguments)}")
    reason = selected.get("not_restorable_reason")
    return CliError(
        f"{reference.label} can't be restored. {reason}" if reason else error.message,
        f"To see the deleted certificates, run: {format_command('certificate', 'list-deleted')}",
    )
