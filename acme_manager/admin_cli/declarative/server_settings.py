"""Applies changes to issuers and DNS credentials. Their secrets come from `--secret-dir`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

from acme_manager.admin_cli.api.client import ApiClient, build_path
from acme_manager.admin_cli.declarative.changes import Change
from acme_manager.admin_cli.declarative.model import DNS_CREDENTIALS, ISSUER, PRIVATE_CA_TYPE
from acme_manager.admin_cli.declarative.parser import Declaration
from acme_manager.admin_cli.declarative.server_state import ExistingResource
from acme_manager.admin_cli.local_io.files import read_multiline_secret
from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import escape_control_characters

Secrets = Mapping[tuple[str, str], Mapping[str, str]]
"""The values of secret fields, by the section and the name of their resource."""


def fill_omitted_issuer_keys(
    declarations: Sequence[Declaration], existing: Sequence[ExistingResource]
) -> list[Declaration]:
    """Return the issuers with values for omitted keys, so that no omission opens a private CA or unsets the default."""
    settings_by_name = {resource.name: resource.settings for resource in existing}
    declares_default = any(declaration.settings["default"] for declaration in declarations)
    completed = []
    for declaration in declarations:
        settings = dict(declaration.settings)
        current = settings_by_name.get(settings["name"], {})
        if "restricted" not in declaration.key_lines and settings["type"] == PRIVATE_CA_TYPE:
            settings["restricted"] = current.get("restricted", True)
        if "default" not in declaration.key_lines and not declares_default:
            settings["default"] = current.get("default", False)
        completed.append(declaration._replace(settings=settings))
    return completed


def read_secrets(directory: str | None, changes: Sequence[Change]) -> Secrets:
    """Return only the secrets that a plan names, so that an old file undoes no rotation. Raises InvalidInput."""
    if directory is not None and not (directory and Path(directory).is_dir()):
        raise InvalidInput(f"--secret-dir '{directory}' is not a directory. Nothing was changed")
    secrets = {}
    missing: list[str] = []
    for change in changes:
        if change.kind.has_owner or change.action == "delete":
            continue
        folder = Path(directory or "DIRECTORY", change.kind.section, change.name)  # the server has validated the name
        files = [folder / field for field in change.required_secrets if directory and (folder / field).exists()]
        values = {file.name: read_multiline_secret(str(file), f"{file.name} of {change.name}") for file in files}
        missing += (str(folder / field) for field in change.required_secrets if field not in values)
        secrets[change.kind.section, change.name] = values
    if missing:
        raise InvalidInput(
            f"the plan needs secrets in these files: {', '.join(missing)}. Nothing was changed",
            "Create the files, and name their directory with --secret-dir.",
        )
    if directory:
        _warn_about_unused_secrets(Path(directory), secrets)
    return secrets


def _warn_about_unused_secrets(directory: Path, secrets: Secrets) -> None:
    """Name the folders that the plan doesn't read, so that an edited file isn't mistaken for a rotation."""
    for kind, command in ((DNS_CREDENTIALS, "dns"), (ISSUER, "issuer")):
        for folder in sorted(directory.glob(f"{kind.section}/[!.]*")):
            if not secrets.get((kind.section, folder.name)):
                _warn(
                    f"the secrets in {folder} are not applied, because the plan doesn't need them. "
                    f"To rotate a secret, use 'acme-manager {command} update NAME'."
                )


def _warn(message: str) -> None:
    print_note(f"Warning: {escape_control_characters(message)}", "yellow")


def sort_by_dependency(changes: Sequence[Change]) -> list[Change]:
    """Return the changes of DNS credentials, and then of issuers, each issuer after its fallback CAs."""
    credentials = [change for change in changes if change.kind is DNS_CREDENTIALS]
    issuers = {change.name: change for change in changes if change.kind is ISSUER}
    fallbacks = {name: change.settings["fallback"] for name, change in issuers.items()}
    try:
        names = list(TopologicalSorter(fallbacks).static_order())
    except CycleError:  # issuers can be each other's fallback, as long as one of them exists already
        names = sorted(issuers, key=lambda name: issuers[name].action != "create")
    return [*credentials, *(issuers[name] for name in names if name in issuers)]


def change_server_settings(client: ApiClient, change: Change, secrets: Secrets) -> None:
    """Create, update or delete an issuer or DNS credentials."""
    segments = ["issuers"] if change.kind is ISSUER else ["dns", "credentials"]
    path = build_path(*segments, change.name)
    if change.action == "delete":
        client.delete(path, {"force": bool(change.impact and change.impact["in_use"])})  # as the plan has shown
        return
    body = dict(change.settings)
    del body["name"]
    is_default = body.pop("default", False)
    clears_key_type = change.action != "create" and "default_key_type" in change.changed_keys
    if not (body.get("default_key_type") or clears_key_type):  # a server of 0.7.0 refuses the field
        body.pop("default_key_type", None)
    values = secrets[change.kind.section, change.name]
    if change.kind is DNS_CREDENTIALS:
        body["fields"] = {**values, **change.settings["fields"]}
    elif change.settings["kid"]:
        body.update(values)
    query = {"allow_in_use": bool(change.confirmation_reason)}  # as the plan has shown
    client.request("PUT", path, query=query, body=body)
    if "default" in change.changed_keys:
        client.request("PUT" if is_default else "DELETE", f"{path}/default")
