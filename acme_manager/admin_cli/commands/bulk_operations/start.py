"""The commands of `acme-manager operation` that preview and start a bulk operation."""

from __future__ import annotations

from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.access.token import find_token_id
from acme_manager.admin_cli.commands.bulk_operations.progress import wait_for_operation
from acme_manager.admin_cli.local_io.files import read_text_file
from acme_manager.admin_cli.local_io.output import confirm, print_json, print_line, print_note, show_progress
from acme_manager.admin_cli.messages.errors import ExitCode, InvalidInput
from acme_manager.admin_cli.messages.text import (
    describe_new_key_access,
    format_command,
    format_count,
    format_duration,
    format_value,
)
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.durations import DAYS
from acme_manager.admin_cli.parsing.object_names import format_id, format_owner
from acme_manager.admin_cli.parsing.options import (
    combine_options,
    list_option,
    no_wait_option,
    normalize_new_key_type,
    omit_unset,
    parse_time_option,
    reason_option,
)
from acme_manager.admin_cli.prompts.confirmation import (
    allow_in_use_option,
    confirmation_options,
)
from acme_manager.admin_cli.resources.impact import describe_impact
from acme_manager.common.portable.key_types import normalize_key_type

_MAX_CERTIFICATES_IN_PROMPT = 20
_FILTER_FIELDS = ("all", "names", "owners", "issuers", "labels", "key_types", "serials", "issued_before", "ari")

_selection_options = combine_options(
    list_option(
        "--name", "names", metavar="PATTERN", help="Select by any domain or the name, such as '*.example.com'."
    ),
    list_option("--owner", "owners", metavar="OWNER", help="Select by owner. '!anna' excludes the owner anna."),
    list_option("--issuer", "issuers", metavar="ISSUER", help="Select by issuer."),
    list_option("--label", "labels", metavar="KEY[=VALUE]", help="Select by label. All labels must match."),
    list_option("--key-type", "key_types", metavar="TYPE", help="Select by key type, such as rsa2048."),
    list_option("--serial", "serials", metavar="HEX", help="Select by serial number."),
    click.option("--serial-file", type=click.Path(readable=False), metavar="FILE", help="Read serials from this file."),
    click.option(
        "--issued-before", metavar="TIME", callback=parse_time_option, help="Select by date or time of issue."
    ),
    click.option("--ari", is_flag=True, help="Select the certificates that their CA wants renewed early."),
    click.option("--all", is_flag=True, help="Select all certificates."),
    confirmation_options,
)


@command("renew", examples="acme-manager operation renew --name '*.shop.example.com'")
@_selection_options
@no_wait_option
@click.pass_obj
def renew(session: Session, /, **options: Any) -> int:
    """Renew the selected certificates now."""
    return _start_operation(session, "renew", "Renew {}?", options)


@command(
    "replace",
    examples="""
    # Many keys have leaked
    acme-manager operation replace --name '*.shop.example.com' --revoke-old --reason keyCompromise
    # A CA has announced a mass revocation
    acme-manager operation replace --ari
    acme-manager operation replace --key-type rsa2048 --new-key-type ec256 --days 7
    """,
)
@_selection_options
@click.option(
    "--revoke-old", "revoke", is_flag=True, help="Revoke each old certificate once the new certificate is stored."
)
@reason_option()
@list_option("--revoke-token", "end_tokens", metavar="TOKEN", help="With keyCompromise, first revoke this token.")
@click.option("--same-key", is_flag=True, help="With keyCompromise, let hosts keep the keys that they generated.")
@click.option("--new-key-type", type=normalize_new_key_type, metavar="TYPE", help="The type of the new keys.")
@click.option("--days", type=DAYS, help="Spread the work over this many days.")
@click.option("--drill", "share", type=click.IntRange(1, 100), metavar="PERCENT", help="Run a drill on this share.")
@click.option("--any-time", is_flag=True, help="With --days or --drill, also work outside maintenance windows.")
@no_wait_option
@click.pass_obj
def replace(session: Session, /, **options: Any) -> int:
    """Reissue the selected certificates with new keys.

    A certificate with 'reuse_key' keeps its key, unless the key has leaked or its type changes.
    """
    options["end_tokens"] = [find_token_id(session.admin_client, token) for token in options["end_tokens"]]
    question = "Replace {}, and revoke the old certificates?" if options["revoke"] else "Replace {}?"
    return _start_operation(session, "replace", question, options)


@command("revoke", examples="acme-manager operation revoke --label project=legacy --reason cessationOfOperation")
@_selection_options
@reason_option()
@no_wait_option
@click.pass_obj
def revoke(session: Session, /, **options: Any) -> int:
    """Revoke and delete the selected certificates."""
    return _start_operation(session, "revoke", "Revoke and delete {}? This can't be undone.", options)


@command("move", examples="acme-manager operation move --issuer old --new-issuer new")
@click.option(
    "--new-issuer", "to", required=True, metavar="ISSUER", help="The issuer for these certificates and their renewals."
)
@_selection_options
@allow_in_use_option
@no_wait_option
@click.pass_obj
def move(session: Session, /, **options: Any) -> int:
    """Migrate the selected certificates to another CA.

    If certificates are in use, and their clients may not trust the new CA, --yes also needs --allow-in-use.
    """
    return _start_operation(session, "move", "Reissue {} from the new issuer?", options)


@command("transfer", examples="acme-manager operation transfer --owner anna --new-owner web")
@click.option("--new-owner", "to", required=True, metavar="OWNER", help="The new owner.")
@_selection_options
@click.pass_obj
def transfer(session: Session, /, **options: Any) -> int:
    """Transfer the selected certificates, with their private keys, to another owner."""
    return _apply_change(session, "transfer", "Transfer {}? The current owners lose access.", options)


@command("label", examples="acme-manager operation label --all --add-label env=prod --remove-label stage")
@list_option("--add-label", "add", metavar="KEY=VALUE", help="Set this label.")
@list_option("--remove-label", "remove", metavar="KEY", help="Remove this label.")
@_selection_options
@click.pass_obj
def label(session: Session, /, **options: Any) -> int:
    """Change the labels of the selected certificates."""
    return _apply_change(session, "labels", "Change the labels of {}?", options)


COMMANDS = (renew, replace, revoke, move, transfer, label)


def _build_body(options: dict[str, Any]) -> JsonObject:
    body = {
        name: value for name, value in options.items() if name not in {"yes", "no_wait", "serial_file", "allow_in_use"}
    }
    body["key_types"] = [normalize_key_type(key_type) for key_type in options["key_types"]]
    if options["serial_file"] is not None:
        serials = read_text_file(options["serial_file"]).replace(",", " ").split()
        if not serials:
            raise InvalidInput(f"{options['serial_file']} contains no serial numbers")
        body["serials"] = [*options["serials"], *serials]
    if not any(body[name] for name in _FILTER_FIELDS):
        raise InvalidInput("no certificates are selected", "Add a filter such as --name or --owner, or add --all.")
    return {name: value for name, value in omit_unset(body).items() if value is not False}


def _start_operation(session: Session, kind: str, question: str, options: dict[str, Any]) -> int:
    client = session.admin_client
    path = f"/operations/{kind}"
    body = _build_body(options)
    with show_progress("Preparing the preview"):
        preview = client.post(path, {**body, "preview": True}, timeout_seconds=ORDER_TIMEOUT_SECONDS)
    if session.is_dry_run or not (preview["total"] or options["ari"]):  # ARI selects only once the CAs are queried
        session.print_result(preview, f"{_describe_preview(preview, limit=None)}\nNothing was changed.")
        return ExitCode.SUCCESS if session.is_dry_run else ExitCode.FAILED
    print_note(_describe_preview(preview, limit=_MAX_CERTIFICATES_IN_PROMPT))
    confirm(question.format(format_count(preview["total"], "certificate")), yes=options["yes"])
    if preview.get("needs_confirmation") and (options["allow_in_use"] or not options["yes"]):
        body["allow_in_use"] = True
    operation = client.post(path, _bind_to_preview(body, preview, options), timeout_seconds=ORDER_TIMEOUT_SECONDS)
    if options["no_wait"] or "days" in body or "share" in body:
        follow = format_command("operation", "wait", operation["id"])
        session.print_result(operation, f"Started the bulk operation. To follow it, run: {follow}")
        return ExitCode.SUCCESS
    print_note(f"Started the bulk operation {operation['id']}.")
    return wait_for_operation(session, operation["id"])


def _bind_to_preview(body: JsonObject, preview: JsonObject, options: dict[str, Any]) -> JsonObject:
    """Return a request that acts only on the certificates that the user has confirmed. `--yes` confirms the filters."""
    if options["yes"] or not preview.get("selection"):
        return body
    return {**body, "selection": preview["selection"]}


def _list_certificates(preview: JsonObject, limit: int | None) -> list[str]:
    """Return a line for each certificate, up to a limit."""
    certificate_ids = preview["certificates"]
    lines = [f"  {format_id(certificate_id)}" for certificate_id in certificate_ids[:limit]]
    if len(lines) < len(certificate_ids):
        lines.append(f"  and {len(certificate_ids) - len(lines)} more, which --dry-run lists")
    return lines


def _describe_preview(preview: JsonObject, *, limit: int | None) -> str:
    lines = [f"Selected: {format_count(preview['total'], 'certificate')}", *_list_certificates(preview, limit)]
    if preview["total"]:
        if any(map(format_owner, preview["owners"])):
            lines.append(f"By owner: {format_value(preview['owners'])}")
        lines.append(f"Estimated duration: {format_duration(preview['seconds'])}")
        if preview.get("impact"):
            lines += describe_impact(preview["impact"])
    lines += [f"Warning: {warning}" for warning in preview["warnings"]]
    lines += [f"Not possible for {format_id(failure['key'])}: {failure['error']}" for failure in preview["unable"]]
    lines += [describe_new_key_access(token, "the new keys") for token in preview["readers"]]
    return "\n".join(lines)


def _apply_change(session: Session, route: str, question: str, options: dict[str, Any]) -> int:
    """Preview and apply a change that orders no certificates. A large selection takes several requests."""
    client = session.admin_client
    path = f"/operations/{route}"
    body = _build_body(options)
    result = client.post(path, {**body, "preview": True})
    total = result["changed"]
    impact_lines = describe_impact(result["impact"]) if total and result.get("impact") else []
    is_applied = total > 0 and not session.is_dry_run
    if is_applied:
        for line in (*_list_certificates(result, _MAX_CERTIFICATES_IN_PROMPT), *impact_lines):
            print_note(line)
        confirm(question.format(format_count(total, "certificate")), yes=options["yes"])
        changed = 0
        next_body = _bind_to_preview(body, result, options)
        with show_progress("Changing certificates") as update:
            while True:
                result = client.post(path, next_body, timeout_seconds=ORDER_TIMEOUT_SECONDS)
                next_body = body  # the changes may have removed certificates from the selection
                changed += result["changed"]
                update("Changing certificates", changed, total)
                if not result["left"] or not result["changed"]:
                    break
        result["changed"] = changed
    if session.json:
        print_json(result)
    else:
        verb = "Would change" if session.is_dry_run else "Changed"
        print_line(f"{verb} {format_count(result['changed'], 'certificate')}.")
        if session.is_dry_run:
            for line in (*_list_certificates(result, None), *impact_lines):
                print_line(line)
        for key, error in result["errors"].items():
            print_line(f"Not possible for {key}: {error}")
    return ExitCode.NEEDS_ATTENTION if result["failed"] or (is_applied and result["left"]) else ExitCode.SUCCESS
