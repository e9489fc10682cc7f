"""The commands for imported certificates: `import`, `csr`, `list-csrs`, `cancel-csr` and `automate`."""

from __future__ import annotations

import base64
from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateNotFound,
    CertificateRef,
    find_certificate,
    list_readable_ids,
    select_certificate,
)
from acme_manager.admin_cli.commands.certificates.preflight import choose_issuer
from acme_manager.admin_cli.commands.certificates.update import check_automation
from acme_manager.admin_cli.declarative.model import NEW_CERTIFICATE_DEFAULTS
from acme_manager.admin_cli.local_io.files import read_input_file
from acme_manager.admin_cli.local_io.output import Columns, can_prompt, print_note, read_secret, show_progress
from acme_manager.admin_cli.messages.errors import ApiError, CliError, InvalidInput
from acme_manager.admin_cli.messages.text import format_command, format_relative_time, format_time
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.durations import convert_day_range
from acme_manager.admin_cli.parsing.object_names import format_id, format_owner, split_owner
from acme_manager.admin_cli.parsing.options import limit_option, list_option, new_key_type_option, omit_unset
from acme_manager.admin_cli.prompts.confirmation import (
    IRREVERSIBLE,
    allow_in_use_option,
    confirm_action,
    confirmation_options,
    describe_changes,
    end_if_dry_run,
    reject_lost_names,
    request_impacts,
)
from acme_manager.admin_cli.resources.impact import is_noteworthy

_IMPORTED_ISSUER = "imported"
_CSR_COLUMNS: Columns = {
    "ID": lambda csr: format_id(csr["id"]),
    "Names": "names",
    "Key on": "key_source",
    "Created": lambda csr: format_relative_time(csr["created_at"]),
}

_owner_option = click.option("--owner", metavar="OWNER", help="The owner, if several certificates match.")


def _require_text(value: str) -> str:
    """Refuse an empty shell variable, with which the files would replace another certificate."""
    if not value.strip():
        raise ValueError("a value is empty. Give a value, or omit the option")
    return value


@command(
    "import",
    examples="""
    acme-manager certificate import shop.pfx --name shop
    acme-manager certificate import shop.key chain.p7b shop.cer --name shop --renewal-note 'Order in the CA portal'
    # The CA's answer to 'certificate csr' needs no key and no name
    acme-manager certificate import download.zip
    # Go back to an earlier version, whose key the server still has
    acme-manager certificate import last-year.crt chain.p7b --name shop
    """,
)
@click.argument("file_names", nargs=-1, required=True, type=click.Path(readable=False), metavar="FILE...")
@click.option("--owner", metavar="OWNER", help="Needed only if the server has several owners.")
@click.option(
    "--name",
    type=_require_text,
    metavar="NAME",
    help="The certificate to create or renew. Default: the matching pending CSR, or else an ID with the domain.",
)
@click.option(
    "--domain",
    type=_require_text,
    metavar="DOMAIN",
    help="The primary name, if it is not the certificate's common name.",
)
@click.option(
    "--password-file",
    type=click.Path(readable=False),
    metavar="FILE",
    help="Read the password of a PKCS#12 file or a key from this file, or from standard input with '-'.",
)
@click.option(
    "--renewal-days",
    type=convert_day_range,
    metavar="N",
    help="Start reminders this many days before expiry. The default is a third of the lifetime, at most 45.",
)
@click.option("--renewal-note", metavar="TEXT", help="How to obtain the next certificate. Reminders include the note.")
@click.option(
    "--bundle/--no-bundle",
    default=None,
    help="Include the chain in the file that agents install. Default for a new certificate.",
)
@list_option("--label", "labels", metavar="KEY=VALUE", help="Labels for searches and bulk operations.")
@allow_in_use_option
@confirmation_options
@click.pass_obj
def import_certificate(
    session: Session,
    /,
    file_names: tuple[str, ...],
    owner: str | None,
    password_file: str | None,
    yes: bool,
    **settings: Any,
) -> None:
    """Import a purchased certificate, or its next version.

    Give the certificate, its chain and its private key in any order, as PEM, DER, PKCS#7, PKCS#12 or ZIP files. The
    files are sent to the server. The command asks for confirmation if, for example, names would be dropped. If
    hosts or clients use these names, or may not trust the new CA, --yes also needs --allow-in-use.
    """
    if settings["name"]:
        owner, settings["name"] = split_owner(settings["name"], owner)
    client = session.client if owner else session.token_client
    allow_in_use = settings.pop("allow_in_use")
    body = {
        **omit_unset(settings),
        "labels": ",".join(settings["labels"] or ()),
        "files": [{"name": name, "base64": base64.b64encode(read_input_file(name)).decode()} for name in file_names],
        "password": read_secret("Password of the file", password_file, "--password-file") if password_file else "",
        "allow_in_use": allow_in_use,
    }
    try:
        preview = _post(client, "/certificate/import", owner, {**body, "preview": True})
    except ApiError as error:
        if password_file or not _is_about_password(error):
            raise
        if not can_prompt():
            raise InvalidInput(error.message, "Add --password-file FILE.") from None
        body["password"] = read_secret("Password of the file", None, "--password-file")
        preview = _post(client, "/certificate/import", owner, {**body, "preview": True})

    body = _choose_defaults(preview) | body
    action = f"Import {format_id(preview['id'])}, valid until {format_time(preview['settings']['expires'])}"
    warnings = [f"Warning: {warning}" for warning in preview["warnings"]]
    impact = preview.get("impact")
    impacts = [impact] if impact and impact["in_use"] else []
    for notice in preview["notices"]:
        print_note(f"Note: {notice}.")
    end_if_dry_run(session, action, objects=[f"Names: {', '.join(preview['names'])}", *warnings], impacts=impacts)
    if not allow_in_use and (yes or not can_prompt()):
        reject_lost_names(preview.get("lost_names", ()), preview.get("impact") or {}, "Check the files and --name.")
    if warnings:
        confirm_action(session, action, yes=yes, objects=warnings, impacts=impacts)
    if not yes and impact and impact.get("needs_confirmation"):
        body["allow_in_use"] = True  # the person has confirmed the harm, which is among the warnings
    result = _post(client, "/certificate/import", owner, {**body, "accept_warnings": bool(warnings)})
    expires = format_time(result["settings"]["expires"])
    session.print_result(result, f"Imported {format_id(result['id'])}, valid until {expires}.")
    if result["previous_needs_revocation"]:
        print_note("The previous certificate is still valid: revoke it at its CA now.", "yellow")


@command(
    "csr",
    examples="""
    # For the next purchase
    acme-manager certificate csr shop > shop.csr
    # For a new certificate
    acme-manager certificate csr shop.example.com --key-type rsa3072 --subject 'O=Example Inc,C=US'
    """,
)
@click.argument("certificate")
@_owner_option
@list_option("--domain", "domains", metavar="DOMAIN", help="The complete list of names, the primary name first.")
@new_key_type_option
@click.option("--subject", metavar="DN", help="Further subject attributes, such as 'O=Example Inc,C=US'.")
@click.pass_obj
def print_csr(
    session: Session, /, certificate: str, owner: str | None, domains: tuple[str, ...], **settings: Any
) -> None:
    """Print the certificate signing request (CSR) for a certificate that you will import.

    For a new certificate, give its domain, or a name and --domain. The server generates and keeps the key, unless a
    host's agent has the key. The command prints the same CSR until you import its certificate, or cancel the CSR.
    """
    if owner == "":
        raise InvalidInput("--owner is empty", "Give a value, or omit the option.")
    client = session.client
    try:
        reference = _find_csr_subject(client, certificate, owner, has_domains=bool(domains))
    except CertificateNotFound:
        if domains:
            reference = CertificateRef(owner or "", name=certificate)
        elif "." in certificate:
            reference = CertificateRef(owner or "", _IMPORTED_ISSUER, certificate)
        else:
            raise
        if not owner:
            client = session.token_client  # as for the import
    body = {**_identify(reference), **omit_unset(settings)}
    if domains:
        if reference.domain not in {"", domains[0]}:
            raise InvalidInput(f"{reference.label} has no name, so the first domain must be {reference.domain}")
        body |= {"domain": domains[0], "san": ",".join(domains[1:] or domains)}
    result = _post(client, "/csrs", reference.owner, body)
    session.print_result(result, result["csr"].rstrip())
    owner = format_owner(CertificateRef.from_id(result["id"]).owner)
    options = ["--name", reference.name] if reference.name else ["--domain", reference.domain]
    if owner:
        options = ["--owner", owner, *options]
    import_command = format_command("certificate", "import", "FILE", *options)
    print_note(f"Send the CSR to the CA. Then run: {import_command}")


@command("list-csrs", examples="acme-manager certificate list-csrs")
@limit_option
@click.pass_obj
def list_csrs(session: Session, limit: int | None) -> None:
    """List the CSRs that wait for their certificates to be imported."""
    session.print_list(session.client.get_all("/csrs", limit=limit), _CSR_COLUMNS, empty="No pending CSRs.")


@command("cancel-csr", examples="acme-manager certificate cancel-csr shop")
@click.argument("certificate")
@_owner_option
@confirmation_options
@click.pass_obj
def cancel_csr(session: Session, certificate: str, owner: str | None, yes: bool) -> None:
    """Cancel a pending CSR, and destroy the key that the server has generated for it."""
    client = session.client
    reference = _find_csr_subject(client, certificate, owner)
    query = {"owner": reference.owner}
    client.request("POST", "/csrs/cancel", query=query, body={**_identify(reference), "preview": True})
    warning = f"A certificate for this CSR can no longer be imported. {IRREVERSIBLE}"
    confirm_action(session, f"Cancel the CSR of {reference.label}", yes=yes, warning=warning)
    client.request("POST", "/csrs/cancel", query=query, body=_identify(reference))
    session.print_result({"id": reference.id}, f"Canceled the CSR of {reference.label}.")


@command("automate", examples="acme-manager certificate automate shop --new-issuer letsencrypt")
@click.argument("certificate")
@_owner_option
@click.option(
    "--new-issuer", "issuer", metavar="ISSUER", help="The CA. Default: the default issuer, or the only issuer."
)
@click.option("--dns-challenge", metavar="PROVIDER", help="Validate with DNS-01 at this provider; see 'dns show'.")
@click.option("--http-challenge", metavar="SOLVER", help="Validate with HTTP-01, such as with 'builtin'.")
@allow_in_use_option
@confirmation_options
@click.pass_obj
def automate_renewal(
    session: Session, /, certificate: str, owner: str | None, yes: bool, allow_in_use: bool, **settings: Any
) -> None:
    """Switch an imported certificate to automatic renewal.

    The server orders a certificate for the same names now. Its hosts need no change. If the order fails, the imported
    certificate stays. With --dry-run, the exit code is 4 if a check fails.

    If the certificate is in use, and its clients may not trust the new CA, --yes also needs --allow-in-use.
    """
    reference = find_certificate(session.client, certificate, owner, None)
    client = session.client
    if settings["issuer"] is None:
        settings["issuer"] = choose_issuer(client, reference.owner, "--new-issuer")
    issuer = settings["issuer"]
    records = client.get("/certificate/metadata", reference.query)
    if not records:
        raise CliError(f"the certificate {reference.label} does not exist")
    stored = records[0]
    if session.is_dry_run and not stored.get("imported"):
        raise InvalidInput(f"{reference.label} is not an imported certificate")
    findings, choice = check_automation(session, reference, stored, omit_unset(settings))
    update = {"id": reference.id, "names": [stored["domain"], stored.get("san", "")], "issuer": issuer}
    impacts = list(filter(is_noteworthy, request_impacts(session, client, "update", certificate_updates=[update])))
    action = f"Replace {reference.label} with a certificate from {issuer}"
    warning = "Its clients must trust that CA."
    changes = describe_changes({}, choice)
    end_if_dry_run(session, action, warning=warning, objects=changes, impacts=impacts, findings=findings)
    confirm_action(session, action, yes=yes, warning=warning, objects=changes, impacts=impacts)
    body = {**_identify(reference), **omit_unset(settings), **choice}
    if (allow_in_use or not yes) and any(impact.get("needs_confirmation") for impact in impacts):
        body["allow_in_use"] = True
    with show_progress(f"Ordering from {issuer}"):
        record = _post(session.client, "/certificate/automate", reference.owner, body)
    session.print_result(
        {"id": reference.id, **record},
        f"{reference.label} is now renewed automatically by {issuer}, "
        f"and valid until {format_time(record['expires'])}.",
    )
    print_note(
        "The imported version stays valid: to go back, import its files again. If its key has leaked, revoke that "
        "version at its CA."
    )


def _find_csr_subject(
    client: ApiClient, certificate: str, owner: str | None, *, has_domains: bool = False
) -> CertificateRef:
    """Return an existing certificate, or a certificate that has only a pending CSR. Raises CliError."""
    owner, name = split_owner(certificate, owner)
    if name == certificate:
        try:
            return find_certificate(client, certificate, owner, None)
        except CertificateNotFound:
            pending = select_certificate(list_readable_ids(client, "/csrs", {}), certificate, owner)
            if pending is None:
                raise
            return pending
    reference = CertificateRef.from_id(certificate)
    if has_domains or "." not in reference.name:
        return reference
    ids = [*list_readable_ids(client, "/certificates", reference.query), *list_readable_ids(client, "/csrs", {})]
    if reference.id in ids:
        return reference
    existing = find_certificate(client, certificate, owner, None)
    return CertificateRef(reference.owner, _IMPORTED_ISSUER, name) if existing == reference else existing


def _identify(reference: CertificateRef) -> JsonObject:
    """Return the fields that name an imported certificate. Raises InvalidInput."""
    if reference.name:
        return {"name": reference.name}
    if reference.issuer != _IMPORTED_ISSUER:
        raise InvalidInput(
            f"{reference.label} is not an imported certificate", "For a new certificate, give a new name and --domain."
        )
    return {"domain": reference.domain}


def _post(client: ApiClient, path: str, owner: str | None, body: JsonObject) -> Any:
    return client.request("POST", path, query={"owner": owner}, body=body, timeout_seconds=ORDER_TIMEOUT_SECONDS).json()


def _choose_defaults(preview: JsonObject) -> JsonObject:
    """Return `bundle` for a new certificate, unless an agent has requested the certificate with its own settings."""
    is_new = "impact" in preview and preview["impact"] is None
    return dict(NEW_CERTIFICATE_DEFAULTS) if is_new and not preview["settings"].get("csr") else {}


def _is_about_password(error: ApiError) -> bool:
    return any(complaint.get("pointer") == "#/password" for complaint in error.problem.get("complaints", ()))
