"""Computes the changes that make a server match the resource files.

The server compares and validates the declarations, so its rules for names and limits are not repeated here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from acme_manager.admin_cli.api.client import ApiClient
from acme_manager.admin_cli.declarative.changes import Change, Plan, PlanRequest
from acme_manager.admin_cli.declarative.default_owner import fill_omitted_owners
from acme_manager.admin_cli.declarative.impacts import add_impacts
from acme_manager.admin_cli.declarative.mistakes import InvalidFile, Mistake
from acme_manager.admin_cli.declarative.model import (
    CERTIFICATE,
    ENDPOINT,
    ISSUER,
    KINDS,
    MOVED_FROM,
    NEW_CERTIFICATE_DEFAULTS,
    TOKEN,
    Kind,
)
from acme_manager.admin_cli.declarative.parser import Declaration
from acme_manager.admin_cli.declarative.pruning import is_prunable, plan_deletions
from acme_manager.admin_cli.declarative.restorable import add_restore_notes
from acme_manager.admin_cli.declarative.server_check import CheckedDeclaration, CheckResults, check_declarations
from acme_manager.admin_cli.declarative.server_settings import fill_omitted_issuer_keys
from acme_manager.admin_cli.declarative.server_state import (
    ExistingResource,
    ExistingResources,
    check_owners_exist,
    fetch_resources,
    omit_defaults,
)
from acme_manager.admin_cli.declarative.token_access import list_accessible_kinds, require_accessible_sections
from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.messages.errors import CliError
from acme_manager.admin_cli.parsing.object_names import format_id


def compute_plan(client: ApiClient, request: PlanRequest) -> Plan:
    """Return the plan. Raises InvalidFile if a declaration is refused, and CliError."""
    require_accessible_sections(client, request.sections)
    existing = {
        kind.section: fetch_resources(client, kind)
        for kind in list_accessible_kinds(client, request.owners)
        if kind.section in request.sections or request.owners or (kind is TOKEN and request.prune)
    }
    sections = dict(request.sections)
    if ISSUER.section in sections and ISSUER.section in existing:
        sections[ISSUER.section] = fill_omitted_issuer_keys(
            sections[ISSUER.section], existing[ISSUER.section].described
        )
    declarations = [declaration for kind in KINDS for declaration in sections.get(kind.section, ())]
    check_owners_exist(
        request.owners, existing, {declaration.settings.get("owner", "") for declaration in declarations}
    )
    declarations = fill_omitted_owners(client, declarations, request.owners)
    results = check_declarations(client, declarations)
    if CERTIFICATE.section in existing:
        results = _check_again_with_kept_chains(client, results, existing[CERTIFICATE.section])
    undeclared = list(_find_undeclared(request, existing, results.checked))
    prunable = [(kind, resource) for kind, resource in undeclared if is_prunable(kind, resource)]
    if request.prune:
        results = _check_again_with_deletions(client, results, prunable)
    mistakes = [mistake for checked in results.checked for mistake in checked.list_mistakes()]
    mistakes += _find_owners_outside_limit(request, results.checked)
    mistakes += _find_duplicates(results.checked)
    if mistakes:
        raise InvalidFile(mistakes)

    changes: list[Change] = []
    for kind in KINDS:
        if kind.section not in request.sections or kind.section not in existing:
            continue
        existing_by_name = {resource.name: resource for resource in existing[kind.section].described}
        for checked in results.checked:
            if checked.declaration.kind is kind:
                changes += (
                    _add_requirements(change, checked) for change in _plan_declaration(checked, existing_by_name)
                )
    if request.prune:
        tokens = existing.get(TOKEN.section, ExistingResources((), ()))
        changes += plan_deletions(prunable, tokens, declarations, client.context.token)
    deleted = {(change.kind.noun, change.name) for change in changes if change.action == "delete"}
    left = [(kind, resource.name) for kind, resource in undeclared if (kind.noun, resource.name) not in deleted]
    changes = add_restore_notes(client, changes)
    _print_missing_names(existing.get(CERTIFICATE.section, ExistingResources((), ())), results.checked)
    return Plan(add_impacts(client, changes), left, results.cluster_id)


def _print_missing_names(certificates: ExistingResources, declarations: Sequence[CheckedDeclaration]) -> None:
    """Print the names that the versions of declared certificates lack. These names are no change: they stay wanted."""
    declared = {_get_name(checked) for checked in declarations if checked.declaration.kind is CERTIFICATE}
    for certificate in certificates.described:
        missing_names = certificate.record.get("missing_names")
        if missing_names and certificate.name in declared:
            print_note(
                f"Warning: the current version of {format_id(certificate.name)} lacks "
                f"{missing_names.replace(',', ', ')}, which the CA has rejected. The server adds "
                "each wanted name again automatically, once the CA can validate the name.",
                "yellow",
            )


def _find_undeclared(
    request: PlanRequest, existing: Mapping[str, ExistingResources], declarations: Sequence[CheckedDeclaration]
) -> Iterator[tuple[Kind, ExistingResource]]:
    """Yield the resources of the plan's sections and owners that no file declares or renames."""
    claimed = {
        (checked.declaration.kind.section, name)
        for checked in declarations
        for name in (_get_name(checked), _get_pending_source(checked))
    }
    for kind in KINDS:
        if kind.section not in request.sections or kind.section not in existing:
            continue
        for name, resource in {resource.name: resource for resource in existing[kind.section].described}.items():
            if (kind.section, name) not in claimed and request.includes_owner(resource.settings.get("owner", "")):
                yield kind, resource


def _omits_bundle(declaration: Declaration) -> bool:
    return declaration.kind is CERTIFICATE and "bundle" not in declaration.key_lines


def _check_again_with_kept_chains(
    client: ApiClient, results: CheckResults, certificates: ExistingResources
) -> CheckResults:
    """Keep `bundle` where a declaration omits the key. Only the first check shows which certificate is meant."""
    bundled_names = {resource.name for resource in certificates.described if resource.settings.get("bundle")}
    declarations = []
    for checked in results.checked:
        declaration = checked.declaration
        if _omits_bundle(declaration) and (_get_pending_source(checked) or _get_name(checked)) in bundled_names:
            declaration = declaration._replace(settings={**declaration.settings, "bundle": True})
        declarations.append(declaration)
    if declarations == [checked.declaration for checked in results.checked]:
        return results
    return check_declarations(client, declarations)


def _check_again_with_deletions(
    client: ApiClient, results: CheckResults, pruned: Sequence[tuple[Kind, ExistingResource]]
) -> CheckResults:
    """Let refused declarations use the quota that the plan frees. Only the first check shows what is pruned."""
    refused = {
        (declaration.kind.section, declaration.settings["owner"])
        for declaration, result in results.checked
        if result["errors"] and declaration.kind in (CERTIFICATE, ENDPOINT)
    }
    deletions = [
        (kind, resource.name) for kind, resource in pruned if (kind.section, resource.settings.get("owner")) in refused
    ]
    if not deletions:
        return results
    return check_declarations(client, [checked.declaration for checked in results.checked], deletions)


def _get_name(checked: CheckedDeclaration) -> str:
    """Return the name of a declared resource. The server normalizes the names of certificates and endpoints."""
    kind = checked.declaration.kind
    return (checked.result["id"] if kind in (CERTIFICATE, ENDPOINT) else "") or kind.format_name(
        checked.declaration.settings
    )


def _get_pending_source(checked: CheckedDeclaration) -> str:
    """Return the name from which a resource has yet to be renamed, or an empty string."""
    return str(checked.result.get("moved_from", ""))


def _find_owners_outside_limit(request: PlanRequest, declarations: Sequence[CheckedDeclaration]) -> Iterator[Mistake]:
    for checked in declarations:
        if not checked.declaration.kind.has_owner:
            if request.owners:
                message = "belongs to no owner, so it is outside the limit of --owner: apply it without --owner"
                yield checked.declaration.describe_mistake("", message)
            continue
        source_owner = _get_pending_source(checked).partition("/")[0]
        for key, owner in (("owner", checked.declaration.settings["owner"]), (MOVED_FROM.key, source_owner)):
            if owner and not request.includes_owner(owner):
                message = (
                    f"the owner '{owner}' is outside the limit of --owner ({', '.join(request.owners)}): correct the "
                    "owner, or add another --owner"
                )
                yield checked.declaration.describe_mistake(key, message)


def _find_duplicates(declarations: Sequence[CheckedDeclaration]) -> Iterator[Mistake]:
    """Yield a mistake for each name that two declarations claim, as their name or as their previous name."""
    first_by_name: dict[tuple[str, str], Declaration] = {}
    for checked in declarations:
        declaration = checked.declaration
        noun = declaration.kind.noun
        first = first_by_name.setdefault((noun, _get_name(checked)), declaration)
        if first is not declaration:
            message = f"the {noun} {_get_name(checked)} is declared twice, first at {first.place}"
            yield declaration.describe_mistake("", message)
    for checked in declarations:
        declaration = checked.declaration
        noun = declaration.kind.noun
        old_name = _get_pending_source(checked) or declaration.moved_from
        if not old_name:
            continue
        if (noun, old_name) in first_by_name:
            message = (
                f"the {noun} {old_name} is also declared or moved at {first_by_name[noun, old_name].place}. Remove "
                "that declaration, or this key"
            )
            yield declaration.describe_mistake(MOVED_FROM.key, message)
        first_by_name.setdefault((noun, old_name), declaration)


def _plan_declaration(
    checked: CheckedDeclaration, existing_by_name: Mapping[str, ExistingResource]
) -> Iterator[Change]:
    """Yield the changes for a declaration, if it needs any."""
    declaration, result = checked
    kind = declaration.kind
    name = _get_name(checked)
    source_name = _get_pending_source(checked)
    existing = existing_by_name.get(source_name or name)
    if existing is None and source_name:
        raise CliError(f"the {kind.noun} {source_name} has changed during the comparison", "Run the command again.")
    if existing is None:
        notes = list(result.get("warnings", ()))
        if declaration.moved_from:
            notes.append(f"there is no {kind.noun} {declaration.moved_from} to rename")
        defaults = NEW_CERTIFICATE_DEFAULTS if kind is CERTIFICATE else {}
        omitted = {key: value for key, value in defaults.items() if key not in declaration.key_lines}
        settings = {**declaration.settings, **omitted}
        yield Change("create", kind, name, settings, list(omit_defaults(settings)), note="; ".join(notes))
        return
    if source_name:
        notes = [_describe_rename(declaration, existing)]
        if result.get("required_deletions"):
            notes += result.get("warnings", ())
        yield Change("rename", kind, name, declaration.settings, existing=existing, note="; ".join(notes))
    changed_keys = [field.key for field in kind.fields if field.api_key in result["changed_fields"]]
    if not result["replaces"]:
        if changed_keys or result.get("cancelled_changes"):
            note = "; ".join(result.get("warnings", ())) if kind is ISSUER else ""
            yield Change("update", kind, name, declaration.settings, changed_keys, existing, note)
        return
    if kind is CERTIFICATE:
        note = "; ".join(["is reissued", *result.get("warnings", ())])
    elif "duration" in changed_keys:
        note = "gets a new secret, and the old secret stops working"
    else:
        note = "has expired, and gets a new secret"
    yield Change("replace", kind, name, declaration.settings, changed_keys, existing, note)


def _add_requirements(change: Change, checked: CheckedDeclaration) -> Change:
    deletions = checked.result.get("required_deletions")
    if deletions and change.action in {"create", "rename"}:
        note = f"first deletes {', '.join(deletions)}, because the quota is full"
        return change._replace(required_deletions=deletions, note="; ".join(filter(None, [change.note, note])))
    cancelled_changes = checked.result.get("cancelled_changes")
    if cancelled_changes and change.action != "rename":
        note = f"cancels a pending edit: {', '.join(cancelled_changes)}"
        return change._replace(cancels_order=True, note="; ".join(filter(None, [change.note, note])))
    confirmation_reason = checked.result.get("confirmation_reason")
    if confirmation_reason:
        return change._replace(confirmation_reason=confirmation_reason, note=confirmation_reason)
    fields = checked.result.get("required_secrets")
    return change._replace(required_secrets=fields, note=f"needs {', '.join(fields)}") if fields else change


def _describe_rename(declaration: Declaration, existing: ExistingResource) -> str:
    if declaration.kind is TOKEN:
        return "keeps its secret"
    if existing.settings["owner"] != declaration.settings["owner"]:
        return f"keeps its key, which '{existing.settings['owner']}' can no longer fetch"
    return "keeps its key; only 'install' entries follow: others that fetch the old name get no more renewals"
