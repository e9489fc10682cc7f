"""Filters that derive files and token rights from the roles' variables, and find dangerous changes."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any

import yaml

Settings = Mapping[str, Any]
PlaysByCertificate = Mapping[str, Sequence[str]]

_HEADER = "# Managed by Ansible (acme_manager.deploy). The next run overwrites manual changes.\n"
_COMMON_HOOK_SETTINGS = ("post_cmd_run", "post_cmd_timeout", "cmd_shell", "cmd_enabled")
_UNUSED_NAME = "no-certificate.invalid"  # a token without names would be unrestricted
_MIN_TYPO_SIMILARITY = 0.9
_MAX_TYPO_LENGTH_DIFFERENCE = 1  # a longer name, such as agent_certificates_web, is the user's own variable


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


def parse_installed_config(text: str) -> Settings:
    """Return the settings in a host's configuration file; empty if the file is missing or not a YAML mapping."""
    try:
        config = yaml.safe_load(text)
    except yaml.YAMLError:
        return {}
    return config if isinstance(config, dict) else {}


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
    old_keys = old.get("common", {}).get("ring_keys") or ["generated"]
    new_keys = new["common"]["ring_keys"]
    if not isinstance(old_keys, list) or old_keys[0] not in new_keys or new_keys[0] not in old_keys:
        errors.append(
            "With these server_ring_keys, the nodes could not decrypt each other's messages. Restore the value, or "
            "rotate the key in three runs: [OLD, NEW], then [NEW, OLD], then [NEW]. If a node has no ring_keys, OLD "
            "is the word generated."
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


def list_removed_certificates(old: Settings | None, new: Settings) -> list[str]:
    """Return the certificates that only the agent's old configuration has."""
    return sorted(_collect_hooks_by_identity(old or {}).keys() - _collect_hooks_by_identity(new).keys())


def describe_certificate_changes(old: Settings | None, new: Settings) -> list[str]:
    """Return a note for each certificate that the agent's new configuration removes."""
    return [
        f"The certificate {identity} is removed from the configuration, so the agent may delete it."
        for identity in list_removed_certificates(old, new)
    ]


def list_changed_hooks(old: Settings | None, new: Settings) -> list[str]:
    """Return the certificates that both agent configurations have, but with different deploy hooks."""
    old_hooks = _collect_hooks_by_identity(old or {})
    new_hooks = _collect_hooks_by_identity(new)
    return [identity for identity, hooks in new_hooks.items() if old_hooks.get(identity, hooks) != hooks]


def list_certificates_without_hook(config: Settings) -> list[str]:
    """Return the certificates of an agent's configuration whose renewal reloads no service."""
    common = config["common"]
    if common.get("post_cmd_run") or common.get("reload"):
        return []
    entries = [entry for entry in config["certificate"] if not (entry.get("post_cmd_run") or entry.get("destinations"))]
    return list_certificate_identities(entries)


def _collect_hooks_by_identity(config: Settings) -> dict[str, tuple[object, ...]]:
    common = config.get("common") or {}
    return {
        _derive_identity(entry): (entry.get("post_cmd_run"), *map(common.get, _COMMON_HOOK_SETTINGS))
        for entry in config.get("certificate") or ()
        if _has_identity(entry)  # a manually edited file may be invalid
    }


def record_play(plays: PlaysByCertificate, identities: Sequence[str], play: str) -> PlaysByCertificate:
    """Return the plays that have listed each certificate, after `play` has applied its list."""
    return {identity: sorted({*plays.get(identity, ()), play}) for identity in identities}


def describe_foreign_removals(plays: PlaysByCertificate, identities: Sequence[str], play: str) -> list[str]:
    """Describe the certificates that `play` would remove, although only other plays have listed them."""
    return [
        f"{identity} (listed by {', '.join(listing_plays)})"
        for identity, listing_plays in plays.items()
        if identity not in identities and play not in listing_plays
    ]


def describe_misspelled_variables(names: Sequence[str], options: Mapping[str, Settings]) -> list[str]:
    """Describe the variables that nearly have the name of a role's option. Ansible itself checks required options."""
    descriptions = []
    for name in sorted(set(names) - set(options)):
        candidates = [
            option
            for option, specification in options.items()
            if not specification.get("required") and len(name) - len(option) <= _MAX_TYPO_LENGTH_DIFFERENCE
        ]
        matches = get_close_matches(name, candidates, n=1, cutoff=_MIN_TYPO_SIMILARITY)
        if matches:
            descriptions.append(f"{name} (did you mean {matches[0]}?)")
    return descriptions


def join_san_list(entry: Settings) -> Settings:
    """Return a certificate's entry with `san` as text, which agents of all releases accept."""
    names = entry.get("san")
    return {**entry, "san": ",".join(map(str, names))} if isinstance(names, list) else entry


def list_certificate_identities(certificates: Sequence[Settings]) -> list[str]:
    """Return the name, or `ISSUER/DOMAIN`, of each entry in the agent's configuration."""
    return [_derive_identity(entry) for entry in certificates]


def _has_identity(entry: Settings) -> bool:
    return bool(entry.get("install")) or ("domain" in entry and "issuer" in entry)


def _derive_identity(entry: Settings) -> str:
    return str(entry.get("install") or entry.get("name") or f"{entry['issuer']}/{_normalize_name(entry['domain'])}")


def _normalize_name(name: str) -> str:
    if "://" in name:  # a SPIFFE ID
        return name
    labels = name.lower().rstrip(".").split(".")
    return ".".join(label if label.isascii() else f"xn--{label.encode('punycode').decode()}" for label in labels)


def derive_token_rights(certificates: Sequence[Settings], pull_only: bool) -> dict[str, list[str]]:
    """Return the least rights that an agent needs. A wildcard name does not grant the names below it."""
    if not certificates:
        return {"scope": ["read"], "domains": [_UNUSED_NAME], "issuers": [], "installs": []}
    installed = [entry for entry in certificates if pull_only or "install" in entry]
    requested = [entry for entry in certificates if entry not in installed]
    names = set()
    for entry in map(join_san_list, requested):
        alternative_names = re.findall(r"[^,;\s]+", str(entry.get("san") or ""))
        names.update(map(_normalize_name, [entry["domain"], *alternative_names]))
    return {
        "scope": ["create", "read", "update", "delete"] if requested else ["read"],
        "domains": sorted(name.replace("*", "[*]") for name in names),
        "issuers": sorted({entry["issuer"] for entry in requested}),
        "installs": sorted(list_certificate_identities(installed)),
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
            "certificates_without_hook": list_certificates_without_hook,
            "changed_hooks": list_changed_hooks,
            "changed_settings": list_changed_settings,
            "config_file": format_config_file,
            "foreign_removals": describe_foreign_removals,
            "host_port": join_host_port,
            "installed_config": parse_installed_config,
            "is_unmanaged": is_unmanaged_file,
            "join_san_list": join_san_list,
            "misspelled_variables": describe_misspelled_variables,
            "node_addresses": list_node_addresses,
            "record_play": record_play,
            "removed_certificates": list_removed_certificates,
            "removed_issuers": list_removed_issuers,
            "token_id": parse_token_id,
            "token_rights": derive_token_rights,
            "unlisted_members": list_unlisted_members,
            "unsafe_server_changes": list_unsafe_server_changes,
            "variables_file": format_variables_file,
        }
