"""Finds the settings that would not work as written, and the entries that the agent refuses because of them.

Such a setting is a misread value, an unknown key or a hook that would never run. A refused entry stays in the
configuration, so its certificate never counts as removed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import reduce
from operator import getitem
from typing import Any

from acme_manager.agent.config.model import AgentConfig, CommonSection, ConfiguredCertificate, RefusedEntries
from acme_manager.agent.config_file.warnings import list_configured_commands
from acme_manager.agent.hooks.command import SHELL_SYNTAX_ADVICE
from acme_manager.common.config.document import KeyPath, YamlDocument
from acme_manager.common.config.schema import SettingError, list_section_keys
from acme_manager.common.config.warnings import find_syntax_warnings, is_in_typographic_quotes

_DOMAIN_NAME_KEYS = frozenset({"domain", "san"})  # characters pasted around a name are stripped
_ORDER_HOOK_KEYS = frozenset({"pre_cmd_run", "pre_cmd_timeout"})
_WHOLE_PLACEHOLDER = re.compile(r"\$\{\w[^}\s]*\}|\{\{.+\}\}")
_COMMANDS_NOT_ENABLED = (
    "would never run: set 'cmd_enabled: true' in 'common', or 'cmd_enabled: false' to turn all commands off"
)


def is_user_key(key: object) -> bool:
    """Return True for a key that is reserved for users, for YAML anchors and notes."""
    return str(key).startswith("x-")


def is_misread_password(password: str) -> bool:
    """Return True if a text stands for a password. A generated password may well contain `${…}` among other text."""
    return bool(_WHOLE_PLACEHOLDER.fullmatch(password)) or is_in_typographic_quotes(password)


def find_misread_values(document: YamlDocument) -> Iterator[SettingError]:
    """Yield an error for each setting whose value is not what it seems to be, also if it comes from an anchor."""
    for origin, message in find_syntax_warnings(document):
        try:
            value = reduce(getitem, origin, document.content)
        except (LookupError, TypeError):  # a key that is no text, which is an error of its own
            continue
        if origin[-1] == "format_password" and isinstance(value, str) and not is_misread_password(value):
            continue
        # A text is found at each place where it is used, but a number or an anchor only where it is written.
        copies = () if isinstance(value, str) else _find_inherited_values(document, origin[-1], value)
        for key_path in (origin, *copies):
            if not (any(map(is_user_key, key_path)) or _DOMAIN_NAME_KEYS.intersection(key_path)):
                yield key_path, message


def _find_inherited_values(document: YamlDocument, key: str | int, value: object) -> Iterator[KeyPath]:
    """Yield the settings that have this key and value from an alias or a merge key."""

    def search(node: Any, key_path: KeyPath) -> Iterator[KeyPath]:
        if not isinstance(node, dict | list):
            return
        for step, inner in node.items() if isinstance(node, dict) else enumerate(node):
            inner_path = (*key_path, step)
            if step == key and inner == value and inner_path not in document.line_numbers:
                yield inner_path
            yield from search(inner, inner_path)

    return search(document.content, ())


def find_broken_hooks(config: AgentConfig, raw_common: Mapping[str, Any]) -> Iterator[SettingError]:
    """Yield an error for each hook that would never run as written. Blocks to expand patterns."""
    common = config.common
    if raw_common.get("cmd_enabled") is False:
        return
    if common.reload and not common.cmd_enabled:
        yield ("common", "reload"), _COMMANDS_NOT_ENABLED
    for key_path, command in list_configured_commands(config):
        shell_syntax = command.first_shell_syntax
        character = command.first_typographic_character
        if not common.cmd_enabled:
            yield key_path, _COMMANDS_NOT_ENABLED
        # A program can expand a pattern itself, as in `systemctl reload php*-fpm`.
        if shell_syntax and (shell_syntax != "'*'" or command.needs_missing_shell()):
            yield key_path, f"contains {shell_syntax}, {SHELL_SYNTAX_ADVICE}"
        if character:
            remedy = "replace it with a plain ASCII quote or hyphen"
            yield key_path, f"contains the typographic character '{character}': {remedy}"


def refuse_affected_entries(
    config: AgentConfig, document: YamlDocument, errors: Sequence[SettingError]
) -> RefusedEntries:
    """Return the entries that depend on the settings with these errors, each with its first error.

    Roots and CRLs don't depend on `common`, because an expired CRL would lock out all clients of a service.
    """
    all_certificates = ""
    certificates = dict[str, str]()
    exports = dict[str, str]()
    destinations = dict[str, str]()
    for key_path, message in errors:
        reason = f"not updated because of an invalid setting: {document.make_validation_error(key_path, message)}"
        match key_path:
            case ("certificate", int(index), "exports", int(export_index), *_):
                exports.setdefault(str(config.certificates[index].exports[export_index].folder), reason)
            case ("trust_exports", int(index), *_):
                exports.setdefault(config.trust_exports[index].key, reason)
            case ("destinations", int(index), *_):
                destinations.setdefault(list(config.destinations)[index], reason)
        for entry in _select_affected_certificates(config, key_path):
            certificates.setdefault(entry.identity, reason)
        if _affects_all_certificates(config, document, key_path):
            all_certificates = all_certificates or reason
    return RefusedEntries(
        all_certificates=all_certificates, certificates=certificates, exports=exports, destinations=destinations
    )


def _select_affected_certificates(config: AgentConfig, key_path: KeyPath) -> Sequence[ConfiguredCertificate]:
    """Return the certificates that depend on a setting which is not meant for all certificates."""
    match key_path:
        case ("certificate", int(), "exports", int(), *_):
            return []
        case ("certificate", int(index), *_):
            return [config.certificates[index]]
        case ("destinations", int(index), *_):  # an order would ask the device for its key
            name = list(config.destinations)[index]
            return [entry for entry in config.certificates if entry.device_key and name in entry.destinations]
        case ("common", key) if key in _ORDER_HOOK_KEYS:
            return [entry for entry in config.certificates if not entry.install]
    return []


def _affects_all_certificates(config: AgentConfig, document: YamlDocument, key_path: KeyPath) -> bool:
    match key_path:
        case ("common", key, *_):
            return key not in _ORDER_HOOK_KEYS
        case ("storage", *_):
            return config.common.certificate_backup or config.installs_any
        case (key,):  # a misspelt `common`, or a setting that is indented too little
            settings = [*list_section_keys(CommonSection), *list_section_keys(ConfiguredCertificate)]
            return not document.content.get("common") or key in settings
    return False
