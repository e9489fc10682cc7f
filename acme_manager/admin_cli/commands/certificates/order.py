"""`acme-manager certificate request`, `update`, `renew` and `cancel-order`: the commands for orders at a CA."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import Any

import click

from acme_manager.admin_cli.client import ORDER_TIMEOUT_SECONDS, ApiClient, JsonObject, Response
from acme_manager.admin_cli.command import command
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateNotFound,
    CertificateRef,
    certificate_argument,
    find_certificate,
    find_certificate_or_order,
    format_certificate_command,
    selection_options,
)
from acme_manager.admin_cli.commands.certificates.preflight import (
    MISSING_ROUTE_STATUSES,
    check_renewal,
    check_request,
    check_update,
    choose_dns_challenge,
    choose_issuer,
    prepare_request,
    print_check_report,
    print_notes_and_warnings,
    report_blockers,
    warn_about_risks,
)
from acme_manager.admin_cli.commands.certificates.rename import preview_rename, rename_for_update
from acme_manager.admin_cli.confirmation import (
    IRREVERSIBLE,
    allow_in_use_option,
    confirm_action,
    confirm_update,
    confirmation_options,
    describe_changes,
    end_if_dry_run,
    reject_lost_names,
    request_impacts,
)
from acme_manager.admin_cli.declarative.model import CERTIFICATE, NEW_CERTIFICATE_DEFAULTS
from acme_manager.admin_cli.durations import DAYS, convert_day_range
from acme_manager.admin_cli.errors import ApiError, CliError, ExitCode, InvalidInput, NoAccess
from acme_manager.admin_cli.files import read_input_file
from acme_manager.admin_cli.impact import DEFAULT_KEY_TYPE, describe_impact, is_noteworthy
from acme_manager.admin_cli.labels import edit_labels
from acme_manager.admin_cli.object_names import format_id, split_owner, split_owner_of_address
from acme_manager.admin_cli.options import (
    combine_options,
    edit_domains,
    list_option,
    new_key_type_option,
    omit_unset,
)
from acme_manager.admin_cli.output import (
    ask_yes_or_no,
    can_prompt,
    confirm,
    is_terminal,
    print_line,
    print_note,
    show_progress,
)
from acme_manager.admin_cli.session import Session
from acme_manager.admin_cli.text import format_command, format_time
from acme_manager.admin_cli.x509 import check_csr
from acme_manager.common.portable.labels import split_labels
from acme_manager.common.portable.object_ids import name_after_domain

_PROGRESS_INTERVAL_SECONDS = 0.5
_SPIFFE_SCHEME = "spiffe://"
_SETTING_FIELDS = ("csr", "renewal_note", *(field.api_key for field in CERTIFICATE.fields if field.key != "owner"))
_CLEARABLE_SETTINGS = ("csr", "days", "profile", "renewal-days", "dns-challenge", "http-challenge", "labels")
_ZERO_RENEWAL_DAYS_ADVICE = (
    "0 renews just before expiry, with little time for retries. To stop renewals, use 'certificate pause'."
)

_skip_checks_option = click.option(
    "--skip-checks", is_flag=True, help="Order even if a check finds a problem. Default without a terminal."
)
_setting_options = combine_options(
    new_key_type_option,
    click.option(
        "--csr",
        type=click.Path(readable=False),
        metavar="FILE",
        help="Your own certificate signing request, with exactly these names. The server then has no private key.",
    ),
    click.option("--dns-challenge", metavar="PROVIDER", help="Validate with DNS-01 at this provider; see 'dns show'."),
    click.option("--http-challenge", metavar="SOLVER", help="Validate with HTTP-01, such as with 'builtin'."),
    click.option("--days", type=DAYS, help="The lifetime, if the CA offers a choice."),
    click.option("--profile", metavar="PROFILE", help="One of the CA's certificate profiles."),
    click.option(
        "--renewal-days",
        type=convert_day_range,
        metavar="N|MIN-MAX",
        help=f"Renew this many days before expiry. {_ZERO_RENEWAL_DAYS_ADVICE}",
    ),
    click.option("--reuse-key/--no-reuse-key", default=None, help="Keep the private key at renewals."),
    click.option(
        "--bundle/--no-bundle",
        default=None,
        help="Include the chain in the file that agents install. Default for a new certificate.",
    ),
    list_option("--label", "labels", metavar="KEY=VALUE", help="Labels for searches and bulk operations."),
    click.option("--purpose", metavar="TEXT", help="Why you need the names, if they need an approval."),
)


@command(
    "request",
    examples="""
    acme-manager certificate request www.example.com example.com
    # A wildcard, which needs DNS-01. Check the request first
    acme-manager certificate request '*.example.com' example.com --name wildcard --dry-run
    acme-manager certificate request '*.example.com' example.com --name wildcard
    # A client certificate (mutual TLS) from the private CA; 'issuer list' shows the issuers
    acme-manager certificate request payments-worker --issuer private-client
    # With your own key
    acme-manager certificate request shop.example.com --csr shop.csr
    # A protected name, which needs an approval
    acme-manager certificate request api.pay.example.com --purpose 'New checkout'
    """,
)
@click.argument("domains", nargs=-1, required=True, metavar="DOMAIN...")
@click.option(
    "--issuer", metavar="ISSUER", help="The CA. Default: the default issuer, or the only one that suits the names."
)
@click.option("--owner", metavar="OWNER", help="Needed only if the server has several owners.")
@click.option("--name", metavar="NAME", help="An identifier that lets you change the issuer and domain later.")
@_setting_options
@click.option("--dry-run", is_flag=True, help="Check the names, DNS, CAA records and rate limits, and order nothing.")
@_skip_checks_option
@click.pass_obj
def request_certificate(
    session: Session,
    /,
    domains: tuple[str, ...],
    owner: str | None,
    purpose: str | None,
    dry_run: bool,
    skip_checks: bool,
    **settings: Any,
) -> int:
    """Request a server, wildcard or client certificate, and wait until it is issued.

    The server generates the private key unless you give a CSR, and renews the certificate automatically. Get the files
    with 'acme-manager certificate download'.

    If a name is protected, an approval request is sent, and the exit code is 5. The server issues the
    certificate as soon as the request is approved.
    """
    _reject_dry_run_without_checks(dry_run=dry_run, skip_checks=skip_checks)
    owner, primary_domain = split_owner_of_address(domains[0], owner)
    domains = (primary_domain, *domains[1:])
    if settings["name"]:
        owner, settings["name"] = split_owner(settings["name"], owner)
    client = session.client if owner else session.token_client
    if client.is_admin and owner == "":
        raise InvalidInput("--owner is empty", "Give a value, or omit the option.")
    body = {**NEW_CERTIFICATE_DEFAULTS, **_encode_names(domains), **_encode_settings(settings)}
    if body["domain"].startswith(_SPIFFE_SCHEME) and not body.get("name"):
        body["name"] = re.sub(r"/|\.{2,}", "-", body["domain"].removeprefix(_SPIFFE_SCHEME))  # as the web UI does
        print_note(f"A certificate for a SPIFFE ID needs a name: using --name {body['name']}.")
    _warn_about_zero_renewal_days(body)
    prepared = prepare_request(client, owner, body)
    body |= {field: prepared[field] for field in ("issuer", "dns_challenge") if prepared.get(field)}
    print_notes_and_warnings(prepared)
    # The server has made no choice, or is too old to choose.
    if "issuer" not in body:
        body["issuer"] = choose_issuer(client, owner, "--issuer")
    has_wildcard = any("*" in domain for domain in domains)
    if has_wildcard and not body.keys() & {"dns_challenge", "http_challenge"}:
        body["dns_challenge"] = choose_dns_challenge(client, body["issuer"])
        if body["dns_challenge"]:
            print_note(f"A wildcard needs DNS-01: using --dns-challenge {body['dns_challenge']}.")
    if prepared.get("lifetime"):
        may_ask = can_prompt() and not (dry_run or skip_checks or "days" in body)
        body |= _offer_longest_lifetime(client, prepared["lifetime"], may_ask=may_ask)
    if dry_run:
        return check_request(session, client, owner, body)
    warn_about_risks(prepared)
    report_blockers(prepared.get("blockers", []), stop=can_prompt() and not skip_checks)
    if prepared.get("warnings") and can_prompt():
        confirm("Order another certificate?", yes=skip_checks)
    query = {"owner": owner, "queue": True, "purpose": purpose}
    reference = CertificateRef.from_json({**body, "owner": owner or ""})
    with _follow_order(session, client, reference):
        response = client.request("POST", "/certificate", query=query, body=body, timeout_seconds=ORDER_TIMEOUT_SECONDS)
    return _print_order_result(session, response, "Issued")


@command(
    "update",
    examples="""
    acme-manager certificate update www.example.com --add-domain shop.example.com
    acme-manager certificate update www.example.com --key-type ec384 --revoke-old
    acme-manager certificate update www.example.com --add-label env=prod --remove-label stage
    """,
)
@certificate_argument
@list_option("--domain", "domains", metavar="DOMAIN", help="The complete new list of names, the primary name first.")
@list_option("--add-domain", "added_domains", metavar="DOMAIN", help="Add this name, and keep the other names.")
@list_option("--remove-domain", "removed_domains", metavar="DOMAIN", help="Remove this name.")
@click.option(
    "--new-issuer", metavar="ISSUER", help="Move to another CA. Without other changes, --issuer does the same."
)
@_setting_options
@list_option("--add-label", "added_labels", metavar="KEY=VALUE", help="Set this label, and keep the other labels.")
@list_option("--remove-label", "removed_labels", metavar="KEY", help="Remove this label.")
@click.option("--renewal-note", metavar="TEXT", help="How to obtain the next version of an imported certificate.")
@click.option("--clear", multiple=True, type=click.Choice(_CLEARABLE_SETTINGS), help="Reset a setting to its default.")
@click.option("--revoke-old", is_flag=True, help="Revoke the earlier versions once the new certificate is stored.")
@_skip_checks_option
@confirmation_options
@click.pass_obj
def update_certificate(
    session: Session, /, certificate: str, owner: str | None, issuer: str | None, purpose: str | None, **options: Any
) -> int:
    """Change the names or settings of a certificate.

    Settings that you omit stay as they are. The server orders a new certificate, unless only labels or renewal
    settings change. --domain and --label replace the whole current list. If the primary domain of a certificate
    without a name changes, the new domain becomes its name.

    An order gets the same checks as a new request. With --dry-run, the exit code is 4 if a check fails.
    """
    _reject_dry_run_without_checks(dry_run=session.is_dry_run, skip_checks=options["skip_checks"])
    client = session.client
    reference, new_issuer = _select_certificate_and_new_issuer(client, certificate, owner, issuer, options)
    stored = client.get("/certificate/metadata", reference.query)
    if not stored:
        raise CliError(f"the certificate {reference.label} does not exist")
    _warn_if_not_moved(reference, stored[0], issuer, new_issuer)
    changes = _encode_settings(options) | _encode_issuer_change(stored[0], new_issuer)
    changes.update(_encode_label_changes(stored[0].get("labels", ""), options))
    changes.update(_encode_name_changes(client, reference, stored[0], options))
    cleared = {name.replace("-", "_") for name in options["clear"]}
    if not changes and not cleared:
        raise InvalidInput("no change was given", "Run 'acme-manager certificate update --help' to see the settings.")
    may_ask = can_prompt() and not (options["yes"] or session.is_dry_run)
    target = _choose_id_after_update(client, reference, stored[0], changes, may_ask=may_ask)
    rename_impacts = []
    if target != reference:
        changes["name"] = target.name
        rename_impacts.append(preview_rename(client, reference, target))
    if "dns_challenge" in changes or "http_challenge" in changes:
        cleared |= {"dns_challenge", "http_challenge"}
    if "csr" in changes:
        cleared |= {"key_type", "reuse_key"}
    current_settings = {name: stored[0][name] for name in _SETTING_FIELDS if name in stored[0] and name not in cleared}
    differences = _describe_differences(stored[0], {**dict.fromkeys(cleared), **changes})
    impacts = []
    analyzed_fields = {"issuer", "move_to", "domain", "san", "key_type", "csr", "reuse_key"}
    if options["revoke_old"] or not analyzed_fields.isdisjoint({*changes, *cleared}):
        update = _describe_update(
            reference, {"domain": stored[0]["domain"], **current_settings, **changes}, revoke=options["revoke_old"]
        )
        update |= {field: changes[field] for field in ("issuer", "move_to") if field in changes}
        impacts = request_impacts(session, client, "update", certificate_updates=[update])
    if not stored[0].get("imported"):
        _warn_about_zero_renewal_days(changes)
    body = {**current_settings, **changes, "revoke": options["revoke_old"]}
    body |= _check_and_confirm_update(
        session, reference, body, options, differences=differences, impacts=impacts, rename_impacts=rename_impacts
    )
    with (
        rename_for_update(client, reference, target, str(stored[0].get("updated_at", 0))) as version,
        _follow_order(session, client, target),
    ):
        response = client.request(
            "PUT",
            "/certificate",
            query={"owner": reference.owner, "queue": True, "purpose": purpose},
            body=body,
            headers={"If-Match": f'"{version}"'},
            timeout_seconds=ORDER_TIMEOUT_SECONDS,
        )
    if "move_to" in body and response.status == HTTPStatus.OK and _get_next_issuer(response.json()) != body["move_to"]:
        raise CliError(
            f"{target.label} was not moved, because the server runs an older release",
            "Upgrade all nodes, or use 'acme-manager operation move'.",
        )
    exit_code = _print_order_result(session, response, "Updated")
    if "impact" in response.json():
        undo = format_certificate_command("update", target.id, "--add-domain", "DOMAIN")
        print_note(f"Warning: names were removed from a certificate in use. To add a name again: {undo}", "yellow")
    return exit_code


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
    with _follow_order(session, client, reference):
        response = client.request(
            "POST",
            "/certificate/renew",
            query={"owner": reference.owner},
            body={**reference.body, "allow_in_use": True} if is_confirmed else reference.body,
            timeout_seconds=ORDER_TIMEOUT_SECONDS,
        )
    exit_code = _print_order_result(session, response, "Renewed")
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
    session.client.request(
        "POST",
        "/certificate/cancel-order",
        query={"owner": reference.owner},
        body=reference.body,
        timeout_seconds=ORDER_TIMEOUT_SECONDS,
    )
    session.print_result({"id": reference.id}, f"Cancelled the order of {reference.label}.")


def _select_certificate_and_new_issuer(
    client: ApiClient, certificate: str, owner: str | None, issuer: str | None, options: dict[str, Any]
) -> tuple[CertificateRef, str | None]:
    """Return the certificate to update, and its new issuer. With other changes, --issuer selects the certificate."""
    settings = omit_unset(options).keys() - {"yes", "skip_checks", "revoke_old", "clear"}
    if not (settings or options["revoke_old"] or options["clear"]):
        return find_certificate(client, certificate, owner, None), issuer
    try:
        return find_certificate(client, certificate, owner, issuer), options["new_issuer"]
    except CertificateNotFound:
        if not issuer:
            raise
    reference = find_certificate(client, certificate, owner, None)
    raise CertificateNotFound(
        f"{reference.label} is not from the issuer '{issuer}'", f"To move the certificate, use --new-issuer {issuer}."
    )


def _warn_if_not_moved(
    reference: CertificateRef, stored: JsonObject, issuer: str | None, new_issuer: str | None
) -> None:
    """Warn if --issuer selected a moved certificate by its original issuer, which looks like a move back."""
    next_issuer = _get_next_issuer(stored)
    if issuer and new_issuer is None and issuer != next_issuer:
        print_note(
            f"Warning: {reference.label} stays with the issuer '{next_issuer}'. With other changes, --issuer only "
            f"selects the certificate. To move the certificate, use --new-issuer {issuer}."
        )


def _get_next_issuer(certificate: JsonObject) -> str:
    return str(certificate.get("moved_to") or certificate["issuer"])


def _encode_issuer_change(stored: JsonObject, issuer: str | None) -> JsonObject:
    """Return the request field for a new issuer. Only a move keeps an ID without a name, or undoes an earlier move."""
    if issuer is None:
        return {}
    if not issuer:
        raise InvalidInput("the new issuer is empty", "Give a value, or omit the option.")
    if issuer == stored["issuer"]:
        needs_move = bool(stored.get("moved_to")) and not (stored.get("imported") or issuer == "imported")
    else:
        needs_move = not stored.get("name")
    return {"move_to": issuer} if needs_move else {"issuer": issuer}


def _choose_id_after_update(
    client: ApiClient, reference: CertificateRef, stored: JsonObject, changes: JsonObject, *, may_ask: bool
) -> CertificateRef:
    """Return an ID with a name, if the update changes the primary domain in the ID. Raises InvalidInput."""
    domain = str(changes.get("domain", stored["domain"])).lower().removesuffix(".")
    spellings = {domain}
    with suppress(UnicodeError):
        spellings.add(domain.encode("idna").decode())
    old_domain = stored["domain"].lower().removesuffix(".")
    if old_domain in spellings or reference.name not in {"", name_after_domain(old_domain)}:
        return reference
    if not domain or "/" in domain:
        advice = f"Give a DNS name or an IP address instead of '{domain}'."
    elif stored.get("imported"):
        advice = "Import a certificate for the new domain."
    elif stored.get("csr"):
        advice = "Change the domain in the configuration of the agent or script that has the key."
    elif not client.is_admin:
        advice = "Use an admin API key, or request a new certificate."
    else:
        renamed = CertificateRef(reference.owner, name=name_after_domain(domain))
        return _offer_rename(reference, renamed, may_ask=may_ask) if reference.name else renamed
    if reference.name:
        return reference
    raise InvalidInput(f"the primary domain of {reference.label} can't change", advice)


def _offer_rename(current: CertificateRef, renamed: CertificateRef, *, may_ask: bool) -> CertificateRef:
    """Return the ID for a certificate that is named after its old primary domain. Scripts may rely on that name."""
    if may_ask:
        question = f"Also rename {current.label} to {renamed.name}? Scripts then need the new name."
        return renamed if ask_yes_or_no(question, default=True) else current
    rename = format_certificate_command("rename", current.id, renamed.name)
    print_note(f"Note: the certificate keeps the name {current.name}. To change the name too, run: {rename}")
    return current


def _describe_differences(current: JsonObject, changes: JsonObject) -> list[str]:
    """Return one line for each changed setting, with a placeholder for the text of a CSR."""
    if "move_to" in changes:
        current = {**current, "issuer": _get_next_issuer(current)}
        changes = {"issuer" if field == "move_to" else field: value for field, value in changes.items()}
    if changes.get("csr"):
        changes = {**changes, "csr": "(a CSR)" if changes["csr"] == current.get("csr") else "(a new CSR)"}
    if current.get("csr"):
        current = {**current, "csr": "(a CSR)"}
    elif not (current.get("key_type") or current.get("imported")):
        current = {**current, "key_type": DEFAULT_KEY_TYPE}
    return describe_changes(current, changes)


def _confirm_renewal(client: ApiClient, reference: CertificateRef, *, allow_in_use: bool) -> bool:
    """Show a renewal's impact, and return True if the user accepts the impact. Raises CliError to stop the renewal."""
    try:
        report = check_renewal(client, reference, preflight=False)
    except ApiError as error:
        if error.status not in MISSING_ROUTE_STATUSES:
            raise
        return False  # an older server has no version check
    if report["impact"] is None:
        return False
    if not (allow_in_use or can_prompt()):
        edit = format_certificate_command("update", reference.id, "--add-domain", ",".join(report["lost_names"]))
        reject_lost_names(report, f"To keep the names, run: {edit}")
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


def _encode_name_changes(
    client: ApiClient, reference: CertificateRef, stored: JsonObject, options: dict[str, Any]
) -> JsonObject:
    """Return the request fields for --domain, --add-domain and --remove-domain."""
    if not (options["added_domains"] or options["removed_domains"]):
        return _encode_names(options["domains"]) if options["domains"] else {}
    if options["domains"]:
        raise click.UsageError("use --add-domain and --remove-domain without --domain")
    current = [stored["domain"], *stored.get("san", "").replace(",", " ").split()]
    absent = [domain for domain in options["removed_domains"] if domain.lower() not in map(str.lower, current)]
    refused = _select_domains_of_failed_edit(client, reference, absent) if absent else []
    domains = edit_domains([*current, *refused], options["added_domains"], options["removed_domains"])
    if refused:
        print_note(f"Note: the edit with {', '.join(refused)} has failed, so none of its changes were applied.")
    return _encode_names(tuple(domains))


def _select_domains_of_failed_edit(client: ApiClient, reference: CertificateRef, domains: list[str]) -> list[str]:
    """Return the domains that the error of the last edit names. The server does not keep a failed edit's settings."""
    attempts = client.get("/certificate/attempts", reference.query)
    if not attempts or attempts[0].get("reason") != "requested":
        return []
    words = re.findall(r"[\w.-]*\w", attempts[0].get("error", "").lower())
    named = {word.removeprefix("_acme-challenge").lstrip(".") for word in words}
    return [domain for domain in domains if domain.lower().removeprefix("*.") in named]


def _encode_label_changes(current: str, options: dict[str, Any]) -> JsonObject:
    """Return the request field for --add-label and --remove-label. Warn about the labels that --label drops."""
    if options["added_labels"] or options["removed_labels"]:
        if options["labels"] or "labels" in options["clear"]:
            raise click.UsageError("use --add-label and --remove-label without --label and --clear labels")
        return {"labels": edit_labels(current, options["added_labels"], options["removed_labels"])}
    dropped = sorted(split_labels(current).keys() - split_labels(",".join(options["labels"])).keys())
    if options["labels"] and dropped:
        print_note(
            f"Warning: --label replaces all labels, and removes: {', '.join(dropped)}. --add-label keeps labels.",
            "yellow",
        )
    return {}


def _describe_update(reference: CertificateRef, settings: JsonObject, *, revoke: bool) -> JsonObject:
    """Return a certificate's new settings, as the impact analysis takes them."""
    update: JsonObject = {
        "id": reference.id,
        "names": [settings["domain"], *filter(None, settings.get("san", "").split(","))],
    }
    if settings.get("csr"):
        update["csr"] = settings["csr"]
    else:
        update["key_type"] = settings.get("key_type") or DEFAULT_KEY_TYPE
    if settings.get("reuse_key") is False:
        update["reuse_key"] = False
    if revoke:
        update["revocation_reason"] = "superseded"
    return update


def _encode_names(domains: tuple[str, ...]) -> JsonObject:
    primary, *others = (name.strip() for text in domains for name in text.split(","))
    return {"domain": primary, "san": ",".join(others)}


def _encode_settings(options: dict[str, Any]) -> JsonObject:
    """Return the request fields for the settings that the command line has."""
    fields = {name: value for name, value in omit_unset(options).items() if name in _SETTING_FIELDS}
    if "labels" in fields:
        fields["labels"] = ",".join(fields["labels"])
    if "csr" in fields:
        fields["csr"] = _read_csr(fields["csr"])
    return fields


def _read_csr(file_name: str) -> str:
    """Return a CSR file in base64. A file with a private key is refused, so that the key never leaves this host."""
    import base64

    content = read_input_file(file_name)
    if b"PRIVATE KEY" in content:
        raise InvalidInput(f"{file_name} contains a private key", "Nothing was sent. Give a file with only the CSR.")
    try:
        check_csr(content)
    except ValueError:
        raise InvalidInput(f"{file_name} is not a certificate signing request in PEM or DER format") from None
    return base64.b64encode(content).decode()


def _check_and_confirm_update(
    session: Session,
    reference: CertificateRef,
    body: JsonObject,
    options: dict[str, Any],
    *,
    differences: list[str],
    impacts: list[JsonObject],
    rename_impacts: list[JsonObject],
) -> JsonObject:
    """Return the server's choice of a challenge, if the update may be sent. A dry run ends here. Raises CliError."""
    checked = {**body, "choose_challenge": "dns-challenge" not in options["clear"]}
    if rename_impacts:
        checked["moved_from"] = reference.id
    findings, choice = check_update(session, reference, checked, must_be_valid=bool(rename_impacts))
    differences = [*differences, *describe_changes({}, choice)]
    rename_losses = list(filter(is_noteworthy, rename_impacts))
    impacts = [*impacts, *rename_losses]
    action = f"Update {reference.label}"
    warning = ""
    if options["revoke_old"]:
        action += ", and revoke its earlier versions"
        warning = IRREVERSIBLE
    end_if_dry_run(session, action, warning=warning, objects=differences, impacts=impacts, findings=findings)
    report_blockers(findings, stop=can_prompt() and not options["skip_checks"])
    if options["revoke_old"] or rename_losses:
        confirm_action(session, action, yes=options["yes"], warning=warning, objects=differences, impacts=impacts)
    else:
        confirm_update(session, action, yes=options["yes"], objects=differences, impacts=impacts)
    return choice


def check_automation(
    session: Session, reference: CertificateRef, stored: JsonObject, settings: JsonObject
) -> tuple[list[JsonObject], JsonObject]:
    """Check the switch of an imported certificate to automatic renewal, with the results of `check_update`."""
    cleared = {"renewal_note", "renewal_days"}
    if "dns_challenge" in settings or "http_challenge" in settings:
        cleared |= {"dns_challenge", "http_challenge"}
    body = {name: stored[name] for name in _SETTING_FIELDS if name in stored and name not in cleared}
    body |= {**settings, "moved_from": reference.id, "choose_challenge": True}
    findings, choice = check_update(session, reference, body)
    if not session.is_dry_run:
        report_blockers(findings, stop=False)
    return findings, choice


def _offer_longest_lifetime(client: ApiClient, offer: JsonObject, *, may_ask: bool) -> JsonObject:
    """Say how long the certificate will last. Return the request field for a longer lifetime that the user accepts."""
    print_note(offer["message"])
    if offer["settings_page"]:
        print_note(f"The issuer's lifetime settings: {client.context.urls[0]}/ui/{offer['settings_page']}")
    days = offer["longer_days"]
    if not days:
        return {}
    if not may_ask:
        print_note(f"For the issuer's maximum, use --days {days} with 'certificate request' or 'certificate update'.")
        return {}
    return {"days": days} if ask_yes_or_no(f"Use the issuer's maximum of {days} days?", default=False) else {}


def _reject_dry_run_without_checks(*, dry_run: bool, skip_checks: bool) -> None:
    if dry_run and skip_checks:
        raise click.UsageError("a dry run reports every problem: use --dry-run without --skip-checks")


def _warn_about_zero_renewal_days(settings: JsonObject) -> None:
    if re.fullmatch(r"0+(-0+)?", settings.get("renewal_days", "")):
        print_note(f"Warning: --renewal-days {_ZERO_RENEWAL_DAYS_ADVICE}", "yellow")


@contextmanager
def _follow_order(session: Session, client: ApiClient, reference: CertificateRef) -> Iterator[None]:
    """Show the steps of a certificate's order on a terminal, while the block waits for the response."""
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


def _print_order_result(session: Session, response: Response, verb: str) -> int:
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
