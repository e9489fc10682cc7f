"""Shows what a destructive command is about to do, and then asks for confirmation or ends the dry run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from http import HTTPStatus

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import can_prompt, confirm, print_note
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ExitCode
from acme_manager.admin_cli.messages.text import format_value
from acme_manager.admin_cli.parsing.command import yes_option
from acme_manager.admin_cli.parsing.options import combine_options
from acme_manager.admin_cli.resources.impact import describe_impact, is_noteworthy, post_impact_request
from acme_manager.admin_cli.resources.preflight import print_findings

IRREVERSIBLE = "This can't be undone."
_ACCESS_STATUSES = {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}


def _store_dry_run(ctx: click.Context, _parameter: click.Parameter, is_set: bool) -> None:
    ctx.ensure_object(Session).is_dry_run = is_set


dry_run_option = click.option(
    "--dry-run",
    is_flag=True,
    expose_value=False,
    callback=_store_dry_run,
    help="Show what the command would do, and change nothing.",
)
confirmation_options = combine_options(dry_run_option, yes_option)
allow_in_use_option = click.option(
    "--allow-in-use",
    is_flag=True,
    help="Continue even if names in use are lost, or clients may reject the certificate.",
)


def confirm_action(
    session: Session,
    action: str,
    *,
    yes: bool,
    warning: str = "",
    objects: Sequence[str] = (),
    impacts: Sequence[JsonObject] = (),
) -> None:
    """Show an action's objects and impact, and return if the action is confirmed. A dry run ends the command here.

    `action` is an imperative sentence without its period. Raises CliError as `confirm` does, and if the impact has
    changed while the question was open.
    """
    end_if_dry_run(session, action, warning=warning, objects=objects, impacts=impacts)
    shown_impacts = [impact for impact in impacts if is_noteworthy(impact) or impact.get("usage_unknown")]
    for line in _describe_details(objects, shown_impacts):
        print_note(line)
    confirm(f"{action}? {warning}".rstrip(), yes=yes)
    if not yes:
        for require_unchanged in session.impact_checks:
            require_unchanged()


def confirm_update(
    session: Session, action: str, *, yes: bool, objects: Sequence[str], impacts: Sequence[JsonObject]
) -> None:
    """Like `confirm_action`, but ask only on a terminal, and only if the update takes something away that is in use.

    The old values in `objects` are always shown, so that the user can undo a mistake.
    """
    end_if_dry_run(session, action, objects=objects, impacts=impacts)
    if any(map(is_noteworthy, impacts)):
        confirm_action(session, action, yes=yes or not can_prompt(), objects=objects, impacts=impacts)
    else:
        for line in _describe_details(objects, impacts=()):
            print_note(line)


def reject_lost_names(lost_names: Sequence[str], impact: JsonObject, advice: str) -> None:
    """Raise CliError if a certificate's next version lacks names in use. For commands that can't ask a person."""
    if not lost_names:
        return
    heading = f"names in use would stop working: {', '.join(lost_names)}. Nothing was changed."
    raise CliError("\n".join([heading, *describe_impact(impact)]), f"{advice}\nTo continue anyway, add --allow-in-use.")


def end_if_dry_run(
    session: Session,
    action: str,
    *,
    warning: str = "",
    objects: Sequence[str] = (),
    impacts: Sequence[JsonObject] = (),
    findings: Sequence[JsonObject] = (),
) -> None:
    """With `--dry-run`, print what the command would do, and exit: successfully, unless one of `findings` failed."""
    if not session.is_dry_run:
        return
    heading = f"Would {action[0].lower()}{action[1:]}. {warning}".rstrip()
    result = {"dry_run": True, "action": action, "objects": objects, "impacts": impacts}
    ok = all(finding["ok"] is not False for finding in findings)
    if findings:
        result |= {"ok": ok, "findings": findings}
        if not session.json:
            print_findings(findings)
    summary = "Nothing was changed." if ok else "A check failed, so this change would fail. Nothing was changed."
    session.print_result(result, "\n".join([heading, *_describe_details(objects, impacts), summary]))
    raise click.exceptions.Exit(ExitCode.SUCCESS if ok else ExitCode.NEEDS_ATTENTION)


def request_impacts(session: Session, client: ApiClient, action: str, **objects: object) -> list[JsonObject]:
    """Return the impact of an action. Raises CliError only for a dry run, because the action needs no analysis."""
    try:
        impacts = post_impact_request(client, {"action": action, **objects})
    except ApiError as error:
        if session.is_dry_run:
            raise
        if error.status not in _ACCESS_STATUSES:  # the action itself reports those
            print_note(f"Warning: the server could not tell what this affects: {error.message}", "yellow")
        return []
    session.impact_checks.append(partial(_require_same_impacts, client, {"action": action, **objects}, list(impacts)))
    return impacts


def _require_same_impacts(client: ApiClient, request: JsonObject, shown_impacts: Sequence[JsonObject]) -> None:
    """Raise CliError if an object is no longer the one that the user has seen, or has further dependents."""
    impacts = post_impact_request(client, request)
    for shown, current in zip(shown_impacts, impacts, strict=True):
        is_replaced = any(shown[field] != current[field] for field in ("exists", "serial"))
        has_grown = any(not set(current[field]) <= set(shown[field]) for field in ("hosts", "tokens"))
        if is_replaced or has_grown or _count_dependents(request, current) > _count_dependents(request, shown):
            raise CliError(
                f"the {current['kind']} {current['id']} or its use has changed since the question was shown",
                "Nothing was changed. Run the command again to see the current state.",
            )


def _count_dependents(request: JsonObject, impact: JsonObject) -> int:
    """Count an impact's dependents, except the API client of a token that is revoked or rotated.

    That client is whoever has the secret, which the question covers. The server lists a first use with a delay.
    """
    count = int(impact["dependent_count"])
    if impact["kind"] == "token" and request["action"] in {"revoke", "replace", "replace_keeping_accounts"}:
        count -= sum(dependent["kind"] == "api_client" for dependent in impact["dependents"])
    return count


def require_existing(session: Session, impacts: Sequence[JsonObject]) -> None:
    """Raise CliError in a dry run of an action that would fail, because its object does not exist."""
    for impact in impacts:
        if session.is_dry_run and not impact["exists"]:
            raise CliError(f"the {impact['kind']} {impact['id']} does not exist")


def require_listed(items: Sequence[JsonObject], field: str, value: str, message: str) -> JsonObject:
    """Return the item with a value in a field. Raises CliError with the message if there is no such item."""
    for item in items:
        if item[field] == value:
            return item
    raise CliError(message)


def describe_changes(current: Mapping[str, object], changes: Mapping[str, object]) -> list[str]:
    """Return one line for each setting that gets another value."""
    values = {name: (format_value(current.get(name)), format_value(value)) for name, value in changes.items()}
    return [f"{name}: {old or '(none)'} -> {new or '(none)'}" for name, (old, new) in values.items() if old != new]


def _describe_details(objects: Sequence[str], impacts: Sequence[JsonObject]) -> list[str]:
    lines = [f"  {text}" for text in objects]
    for impact in impacts:
        if impact["exists"] or impact["in_use"]:
            lines += describe_impact(impact)
    return lines
