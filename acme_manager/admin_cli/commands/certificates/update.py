"""`acme-manager certificate update`: changes a certificate's names, settings or issuer."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateNotFound,
    CertificateRef,
    certificate_argument,
    find_certificate,
    format_certificate_command,
)
from acme_manager.admin_cli.commands.certificates.order import follow_order, print_order_result
from acme_manager.admin_cli.commands.certificates.preflight import (
    check_update,
    report_blockers,
)
from acme_manager.admin_cli.commands.certificates.settings import (
    CLEARABLE_SETTINGS,
    SETTING_FIELDS,
    encode_names,
    encode_settings,
    reject_dry_run_without_checks,
    setting_options,
    skip_checks_option,
    warn_about_zero_renewal_days,
)
from acme_manager.admin_cli.local_io.output import (
    ask_yes_or_no,
    can_prompt,
    print_note,
)
from acme_manager.admin_cli.messages.errors import CliError, ExitCode, InvalidInput
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.options import edit_domains, list_option, omit_unset
from acme_manager.admin_cli.prompts.confirmation import (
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
from acme_manager.admin_cli.resources.impact import DEFAULT_KEY_TYPE, is_noteworthy
from acme_manager.admin_cli.resources.labels import edit_labels
from acme_manager.common.portable.labels import split_labels
from acme_manager.common.portable.object_ids import name_after_domain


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
@setting_options
@list_option("--add-label", "added_labels", metavar="KEY=VALUE", help="Set this label, and keep the other labels.")
@list_option("--remove-label", "removed_labels", metavar="KEY", help="Remove this label.")
@click.option("--renewal-note", metavar="TEXT", help="How to obtain the next version of an imported certificate.")
@click.option("--clear", multiple=True, type=click.Choice(CLEARABLE_SETTINGS), help="Reset a setting to its default.")
@click.option("--revoke-old", is_flag=True, help="Revoke the earlier versions once the new certificate is stored.")
@skip_checks_option
@allow_in_use_option
@confirmation_options
@click.pass_obj
def update_certificate(
    session: Session, /, certificate: str, owner: str | None, issuer: str | None, purpose: str | None, **options: Any
) -> int:
    """Change the names or settings of a certificate.

    Settings that you omit stay as they are. The server orders a new certificate, unless only labels or renewal
    settings change. --domain and --label replace the whole current list. If the primary domain of a certificate
    without a name changes, the new domain becomes its name once the new certificate is issued.

    An order gets the same checks as a new request. With --dry-run, the exit code is 4 if a check fails.

    The command asks for confirmation if a name in use would be lost, or if a host or client may reject the new
    certificate or can't use it. With --yes, or without a terminal, the command then needs --allow-in-use.
    """
    reject_dry_run_without_checks(dry_run=session.is_dry_run, skip_checks=options["skip_checks"])
    client = session.client
    reference, new_issuer = _select_certificate_and_new_issuer(client, certificate, owner, issuer, options)
    stored = client.get("/certificate/metadata", reference.query)
    if not stored:
        raise CliError(f"the certificate {reference.label} does not exist")
    if stored[0].get("key_token"):
        del stored[0]["csr"]  # not a setting: the server asks the key's holder for each CSR
    _warn_if_not_moved(reference, stored[0], issuer, new_issuer)
    changes = encode_settings(options) | _encode_issuer_change(stored[0], new_issuer)
    changes.update(_encode_label_changes(stored[0].get("labels", ""), options))
    changes.update(_encode_name_changes(client, reference, stored[0], options))
    cleared = {name.replace("-", "_") for name in options["clear"]}
    if not changes and not cleared:
        raise InvalidInput("no change was given", "Run 'acme-manager certificate update --help' to see the settings.")
    may_ask = can_prompt() and not (options["yes"] or session.is_dry_run)
    target = _choose_id_after_update(client, reference, stored[0], changes, may_ask=may_ask)
    rename_impacts = []
    move = {}
    if target != reference:
        move["moved_from"] = reference.id
        changes["name"] = target.name
        rename_impacts = request_impacts(session, client, "rename", certificates=[reference.id])
    if "dns_challenge" in changes or "http_challenge" in changes:
        cleared |= {"dns_challenge", "http_challenge"}
    if "csr" in changes:
        cleared |= {"key_type", "reuse_key"}
    current_settings = {name: stored[0][name] for name in SETTING_FIELDS if name in stored[0] and name not in cleared}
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
        warn_about_zero_renewal_days(changes)
    body = {**current_settings, **changes, **move, "revoke": options["revoke_old"]}
    body |= _check_and_confirm_update(
        session, reference, body, options, differences=differences, impacts=impacts, rename_impacts=rename_impacts
    )
    with follow_order(session, client, reference):
        response = client.request(
            "PUT",
            "/certificate",
            query={"owner": reference.owner, "queue": True, "purpose": purpose},
            body=body,
            headers={"If-Match": f'"{stored[0].get("updated_at", 0)}"'},
            timeout_seconds=ORDER_TIMEOUT_SECONDS,
        )
    exit_code = print_order_result(session, response, "Updated")
    _report_side_effects(target, response.json(), revoke_old=options["revoke_old"])
    return exit_code


def _report_side_effects(target: CertificateRef, updated: JsonObject, *, revoke_old: bool) -> None:
    """Warn about removed names, and raise CliError if versions that were to be revoked are still valid."""
    if "impact" in updated:
        undo = format_certificate_command("update", target.id, "--add-domain", "DOMAIN")
        print_note(f"Warning: names were removed from a certificate in use. To add a name again: {undo}", "yellow")
    if revoke_old and "still_valid" in updated:
        raise CliError(
            f"{target.label} is updated, but not all earlier versions are revoked: {updated['still_valid']}",
            f"To see the versions and any errors, run: {format_certificate_command('show', target.id)}",
            exit_code=ExitCode.NEEDS_ATTENTION,
        )


def _select_certificate_and_new_issuer(
    client: ApiClient, certificate: str, owner: str | None, issuer: str | None, options: dict[str, Any]
) -> tuple[CertificateRef, str | None]:
    """Return the certificate to update, and its new issuer. With other changes, --issuer selects the certificate."""
    settings = omit_unset(options).keys() - {"yes", "allow_in_use", "skip_checks", "revoke_old", "clear"}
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
    elif reference.name and not client.is_admin:
        return reference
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


def _encode_name_changes(
    client: ApiClient, reference: CertificateRef, stored: JsonObject, options: dict[str, Any]
) -> JsonObject:
    """Return the request fields for --domain, --add-domain and --remove-domain."""
    if not (options["added_domains"] or options["removed_domains"]):
        return encode_names(options["domains"]) if options["domains"] else {}
    if options["domains"]:
        raise click.UsageError("use --add-domain and --remove-domain without --domain")
    current = [stored["domain"], *stored.get("san", "").replace(",", " ").split()]
    absent = [domain for domain in options["removed_domains"] if domain.lower() not in map(str.lower, current)]
    refused = _select_domains_of_failed_edit(client, reference, absent) if absent else []
    domains = edit_domains([*current, *refused], options["added_domains"], options["removed_domains"])
    if refused:
        print_note(f"Note: the edit with {', '.join(refused)} has failed, so none of its changes were applied.")
    return encode_names(tuple(domains))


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
    """Return the fields to add to the request: the server's choice of a challenge, and the confirmation.

    A dry run ends here. Raises CliError if the update must not be sent.
    """
    checked = {**body, "choose_challenge": "dns-challenge" not in options["clear"]}
    findings, choice = check_update(session, reference, checked, must_be_valid="moved_from" in body)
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
    may_ask = can_prompt() and not options["yes"]
    if not (options["allow_in_use"] or may_ask):
        for impact in impacts:
            reject_lost_names(
                impact.get("lost_names", ()), impact, "Remove the names from their sites and endpoints first."
            )
    if options["revoke_old"] or rename_losses:
        confirm_action(session, action, yes=options["yes"], warning=warning, objects=differences, impacts=impacts)
    else:
        confirm_update(session, action, yes=options["yes"], objects=differences, impacts=impacts)
    if options["allow_in_use"] or (may_ask and any(impact["in_use"] for impact in impacts)):
        return {**choice, "allow_in_use": True}
    return choice


def check_automation(
    session: Session, reference: CertificateRef, stored: JsonObject, settings: JsonObject
) -> tuple[list[JsonObject], JsonObject]:
    """Check the switch of an imported certificate to automatic renewal, with the results of `check_update`."""
    cleared = {"renewal_note", "renewal_days"}
    if "dns_challenge" in settings or "http_challenge" in settings:
        cleared |= {"dns_challenge", "http_challenge"}
    body = {name: stored[name] for name in SETTING_FIELDS if name in stored and name not in cleared}
    body |= {**settings, "moved_from": reference.id, "choose_challenge": True}
    findings, choice = check_update(session, reference, body)
    if not session.is_dry_run:
        report_blockers(findings, stop=False)
    return findings, choice
