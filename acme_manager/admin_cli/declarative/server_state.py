"""Reads the server's resources as the file format describes them, and converts settings to API requests."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.session import SERVER_OWNER
from acme_manager.admin_cli.declarative.model import (
    CERTIFICATE,
    DNS_CREDENTIALS,
    ENDPOINT,
    FORMAT_VERSION,
    ISSUER,
    KINDS,
    PRIVATE_CA_TYPE,
    TEAM,
    TOKEN,
    Field,
    Kind,
    Settings,
)
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import to_display_challenge_name
from acme_manager.admin_cli.resources.agent_tokens import is_agent_with_implied_names, is_agent_without_certificates
from acme_manager.common.portable.labels import split_labels

_LIST_PATH_BY_SECTION = {
    DNS_CREDENTIALS.section: "/dns/credentials",
    ISSUER.section: "/issuer-settings",
    TEAM.section: "/team",
    TOKEN.section: "/token",
    CERTIFICATE.section: "/certificate/metadata",
    ENDPOINT.section: "/endpoints",
}
_OPTIONAL_KINDS = (DNS_CREDENTIALS, ISSUER, ENDPOINT)  # an export omits their sections if they are empty


class ExistingResource(NamedTuple):
    """A resource on the server. `record` is the API's representation."""

    name: str
    settings: Settings
    record: JsonObject


class ExistingResources(NamedTuple):
    """The resources of one kind: those that the file format can describe, and the records of all others."""

    described: Sequence[ExistingResource]
    others: Sequence[JsonObject]

    def list_owners(self) -> set[str]:
        """Return the owners of all resources."""
        return {*(resource.settings["owner"] for resource in self.described), *map(_get_record_owner, self.others)}

    def select_owners(self, owners: Collection[str]) -> ExistingResources:
        """Return the resources of these owners; without owners, all resources."""
        if not owners:
            return self
        return ExistingResources(
            [resource for resource in self.described if resource.settings["owner"] in owners],
            [record for record in self.others if _get_record_owner(record) in owners],
        )


def _get_record_owner(record: JsonObject) -> str:
    return str(record.get("username") or record["owner"])


def check_owners_exist(
    owners: Collection[str], existing: Mapping[str, ExistingResources], declared_owners: Collection[str] = ()
) -> None:
    """Raise InvalidInput for a value of `--owner` that is neither on the server nor declared."""
    if not owners:
        return
    known_owners = set(declared_owners).union(*(resources.list_owners() for resources in existing.values()))
    for owner in owners:
        if owner not in known_owners:
            similar = difflib.get_close_matches(owner, known_owners, n=1)
            raise InvalidInput(
                f"--owner '{owner}' matches no team, token or certificate. Nothing was changed",
                f"Did you mean '{similar[0]}'?" if similar else "Correct the name, or remove this --owner.",
            )


def fetch_resources(client: ApiClient, kind: Kind) -> ExistingResources:
    """Return the server's resources of a kind, sorted by name."""
    described = []
    others = []
    for record in _fetch_records(client, kind):
        if _can_describe(kind, record):
            settings = {field.key: _read_api_value(field, record) for field in kind.fields}
            if kind is TOKEN and is_agent_with_implied_names(record):
                settings["domains"] = ["*"]
            name = f"{record['owner']}/{record['title']}" if kind is ENDPOINT else kind.format_name(settings)
            described.append(ExistingResource(name, settings, record))
        else:
            others.append(record)
    return ExistingResources(sorted(described, key=lambda resource: resource.name), others)


def _fetch_records(client: ApiClient, kind: Kind) -> list[JsonObject]:
    return client.get_all(_LIST_PATH_BY_SECTION[kind.section])


def _can_describe(kind: Kind, record: JsonObject) -> bool:
    """Return False for unnamed tokens, tokens of hosts, and certificates whose key or renewal others manage."""
    if not kind.has_owner:
        return bool(record["source"] == "storage")  # not in config.yml
    if kind is TOKEN:
        has_listed_rights = record.get("has_read_only_bindings") and any(map(record.get, ("installs", "domains")))
        has_declarable_rights = has_listed_rights or is_agent_without_certificates(record)
        return bool(record.get("token_name") and (has_declarable_rights or not record.get("certificates")))
    if kind is CERTIFICATE:
        has_managed_key = bool(record.get("key_token")) or not record.get("csr")
        is_renewed_by_server = not (record.get("acme_account") or record.get("imported"))
        return has_managed_key and is_renewed_by_server and record["owner"] != SERVER_OWNER
    return True


def _read_api_value(field: Field, record: JsonObject) -> Any:
    value = record.get(field.response_name or field.api_key)
    if not value:
        return field.type.value()
    if field.key == "labels":
        return split_labels(value)
    if field.key == "san":
        return [name.strip() for name in value.split(",") if name.strip()]
    if field.key == "http_challenge":
        return to_display_challenge_name(value)
    return value


def build_request_body(kind: Kind, settings: Settings) -> JsonObject:
    """Return these settings with the field names and the types of the API."""
    body = {}
    for field in kind.fields:
        if field.key not in settings:
            continue
        value = settings[field.key]
        if field.key == "labels":
            value = ",".join(f"{name}={text}" for name, text in value.items())
        elif field.key == "san":
            value = ",".join(value)
        body[field.api_key] = value
    return body


def omit_defaults(settings: Settings) -> dict[str, Any]:
    """Return the settings that are not empty, 0 or false."""
    return {key: value for key, value in settings.items() if value}


def _export_settings(settings: Settings) -> dict[str, Any]:
    exported = omit_defaults(settings)
    if settings.get("type") == PRIVATE_CA_TYPE:  # a new issuer of the private CA would otherwise be restricted
        exported["restricted"] = settings["restricted"]
    if "bundle" in settings:  # a new certificate would otherwise get the chain
        exported["bundle"] = settings["bundle"]
    return exported


def build_export_document(resources_by_section: Mapping[str, Iterable[ExistingResource]]) -> dict[str, Any]:
    """Return the content of a file that describes these resources."""
    sections = {
        kind.section: [_export_settings(resource.settings) for resource in resources_by_section[kind.section]]
        for kind in KINDS
        if kind.section in resources_by_section
    }
    for kind in _OPTIONAL_KINDS:
        if not sections.get(kind.section):
            sections.pop(kind.section, None)
    return {"version": FORMAT_VERSION, **sections}
