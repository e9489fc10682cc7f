"""Filters that derive files and token rights from the roles' variables, and find dangerous changes."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import yaml

Settings = Mapping[str, Any]

_HEADER = "# Managed by Ansible (acme_manager.deploy). The next run overwrites manual changes.\n"


def format_config_file(config: Settings) -> str:
    """Return the text of a configuration file."""
    return _HEADER + yaml.safe_dump(_convert_to_plain_types(config), allow_unicode=True)


def _convert_to_plain_types(value: Any) -> Any:
    """Replace Ansible's own types, such as encrypted strings, which YAML would write with a tag."""
    if isinstance(value, Mapping):
        return {_convert_to_plain_types(key): _convert_to_plain_types(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_convert_to_plain_types(item) for item in value]
    for plain_type in (bool, int, float):
        if isinstance(value, plain_type):
            return plain_type(value)
    return None if value is None else str.__str__(str(value))


def is_unmanaged_file(text: str) -> bool:
    """Return True if a configuration file exists, and the roles have not written it."""
    return bool(text) and _HEADER not in text


def format_variables_file(variables: Settings) -> str:
    """Return environment variables in a form that the server, systemd and the shell read alike."""
    lines = [_HEADER]
    for name, value in sorted(variables.items()):
        text = str(value).lower() if isinstance(value, bool) else str(value)
        escaped = re.sub(r'([\\"$`])', r"\\\1", text)
        lines.append(f'{name}="{escaped}"\n')
    return "".join(lines)


def list_changed_settings(old: Any, new: Any, path: str = "") -> list[str]:
    """Return the paths of the settings that differ. Values are left out, because any value may be a secret."""
    if not (isinstance(old, Mapping) and isinstance(new, Mapping)):
        return [] if old == new else [path.lstrip(".")]
    keys = sorted({*old, *new}, key=str)
    return [changed for key in keys for changed in list_changed_settings(old.get(key), new.get(key), f"{path}.{key}")]


def list_unsafe_server_changes(old: Settings | None, new: Settings, allow_new_tls_secret: bool) -> list[str]:
    """Return an error for each change that would cut a node off from its data, its cluster or its agents."""
    if not old:
        return []
    errors = []
    if set(old.get("storage", ())) != set(new["storage"]):
        errors.append("The kind of storage differs. Restore server_config.storage, or migrate the data with a backup.")
    old_secret = old.get("tls", {}).get("secret")
    if old_secret and old_secret != new["tls"]["secret"] and not allow_new_tls_secret:
        errors.append(
            "server_tls_secret differs from the node's secret, so clients with the old pin could no longer connect. "
            "Restore the value, or set server_allow_new_tls_secret."
        )
    old_keys = old.get("common", {}).get("ring_keys") or ["plaintext"]
    new_keys = new["common"]["ring_keys"]
    if not isinstance(old_keys, list) or old_keys[0] not in new_keys or new_keys[0] not in old_keys:
        errors.append(
            "With these server_ring_keys, the nodes could not decrypt each other's messages. Restore the value, or "
            "rotate the key in three runs: [OLD, NEW], then [NEW, OLD], then [NEW]."
        )
    return errors


def list_removed_issuers(old: Settings | None, new: Settings) -> list[str]:
    """Return the issuers that only the old server configuration has."""
    old_issuers = (old or {}).get("issuer") or {}
    return sorted(set(old_issuers) - set(new.get("issuer") or {}))


def list_unlisted_members(running_members: Sequence[str], old: Settings | None, new: Settings) -> list[str]:
    """Return the gossip addresses of running nodes that the new server configuration leaves out."""
    listed_members = new["common"]["ring_members"]
    unlisted_members = set(running_members) - set(listed_members)
    if len(running_members) <= len(listed_members):  # an unknown address may be a listed node's second address
        unlisted_members &= set((old or {}).get("common", {}).get("ring_members") or ())
    return sorted(unlisted_members)


def describe_certificate_changes(old: Settings | None, new: Settings) -> list[str]:
    """Return a note for each certificate that the agent's new configuration removes, or gives another hook."""
    new_hooks = _collect_hooks_by_identity(new)
    notes = []
    for identity, old_hooks in _collect_hooks_by_identity(old or {}).items():
        if identity not in new_hooks:
            notes.append(f"The certificate {identity} is removed from the configuration, so the agent may delete it.")
        elif new_hooks[identity] != old_hooks:
            notes.append(
                f"The hook of {identity} changes, but runs only when the certificate changes. To test the hook, renew "
                "the certificate, and run the playbook again."
            )
    return notes


def _collect_hooks_by_identity(config: Settings) -> dict[str, tuple[str | None, str | None]]:
    common_hook = (config.get("common") or {}).get("post_cmd_run")
    return {
        _derive_identity(entry): (entry.get("post_cmd_run"), common_hook)
        for entry in config.get("certificate") or ()
        if "domain" in entry and "issuer" in entry  # a manually edited file may be invalid
    }


def list_certificate_identities(certificates: Sequence[Settings]) -> list[str]:
    """Return the name, or `ISSUER/DOMAIN`, of each entry in the agent's configuration."""
    return [_derive_identity(entry) for entry in certificates]


def _derive_identity(entry: Settings) -> str:
    return str(entry.get("name") or f"{entry['issuer']}/{_normalize_name(entry['domain'])}")


def _normalize_name(name: str) -> str:
    if "://" in name:  # a SPIFFE ID
        return name
    labels = name.lower().rstrip(".").split(".")
    return ".".join(label if label.isascii() else f"xn--{label.encode('punycode').decode()}" for label in labels)


def derive_token_rights(certificates: Sequence[Settings], pull_only: bool) -> dict[str, list[str]]:
    """Return the least rights that an agent needs. A wildcard name does not grant the names below it."""
    names = set()
    for entry in certificates:
        alternative_names = re.findall(r"[^,;\s]+", str(entry.get("san") or ""))
        names.update(map(_normalize_name, [entry["domain"], *alternative_names]))
    return {
        "scope": ["read"] if pull_only else ["create", "read", "update", "delete"],
        "domains": sorted(name.replace("*", "[*]") for name in names),
        "issuers": sorted({entry["issuer"] for entry in certificates}),
    }


def parse_token_id(token: str) -> str:
    """Return the ID in a token file's text: empty for an empty file, and `unknown` for a damaged token."""
    if not token.strip():
        return ""
    try:
        token_id, _secret = base64.b64decode(token).decode().split(":")
    except ValueError:
        return "unknown"
    return token_id


def list_node_addresses(nodes: Sequence[str], hostvars: Mapping[str, Settings]) -> list[str]:
    """Return the nodes' addresses from the inventory, which is also available for nodes outside `--limit`."""
    return [hostvars[node].get("acme_manager_address") or hostvars[node].get("ansible_host") or node for node in nodes]


def join_host_port(host: str, port: int) -> str:
    """Return `HOST:PORT`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class FilterModule:
    """Registers the filters with Ansible."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by name."""
        return {
            "certificate_changes": describe_certificate_changes,
            "certificate_identities": list_certificate_identities,
            "changed_settings": list_changed_settings,
            "config_file": format_config_file,
            "host_port": join_host_port,
            "is_unmanaged": is_unmanaged_file,
            "node_addresses": list_node_addresses,
            "removed_issuers": list_removed_issuers,
            "token_id": parse_token_id,
            "token_rights": derive_token_rights,
            "unlisted_members": list_unlisted_members,
            "unsafe_server_changes": list_unsafe_server_changes,
            "variables_file": format_variables_file,
        }
