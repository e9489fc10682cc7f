"""Finds values that don't do what they seem to do, in the files of the server and of the agent.

The server refuses such a value: see server_checks.py. The agent's further checks are in agent/config_file.

Files with secrets that every user of the host can read are reported, but never rejected.
"""

from __future__ import annotations

import grp
import os
import re
import shlex
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from acme_manager.common.config.document import KeyPath, YamlDocument
from acme_manager.common.config.schema import SettingError
from acme_manager.common.config.vault import VaultConfig
from acme_manager.common.errors import ValidationError
from acme_manager.common.net.tls_files import check_ca_file
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.common.sandbox.masking import is_location_variable

_TYPOGRAPHIC_QUOTES = "\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a"  # double, angle and single ones
_PLACEHOLDER = re.compile(r"\S*\$\{\w[^}\s]*\}\S*|\{\{.+\}\}")
"""Matches a placeholder that Compose, Terraform or Ansible would replace."""


def find_vault_warnings(vault: VaultConfig) -> Iterator[SettingError]:
    """Yield warnings about `storage.vault`: an unusable CA file, or plain HTTP that was not explicitly allowed."""
    if vault.ca_file:
        yield from find_ca_file_warnings([(("storage", "vault", "ca_file"), vault.ca_file)])
    url = urlsplit(vault.url)
    if url.scheme == "http" and not is_loopback(url.hostname or "") and not vault.allow_plain_http:
        risk = "must be an https URL: without TLS, tokens and private keys can be intercepted"
        yield (
            ("storage", "vault", "url"),
            f"{risk}. On a trusted network, you can set 'allow_plain_http: true' in storage.vault instead",
        )


def find_ca_file_warnings(files: Iterable[tuple[KeyPath, Path]]) -> Iterator[SettingError]:
    """Yield a configuration warning for each file with CA certificates that can't be used."""
    for key_path, file in files:
        if problem := check_ca_file(file):
            yield key_path, f"{file} {problem}"


def find_syntax_warnings(document: YamlDocument) -> Iterator[SettingError]:
    """Yield warnings about typographic quotes, unexpanded placeholders, and values that YAML misreads."""
    for key_path, value in walk_strings(document.content):
        if is_in_typographic_quotes(value):
            yield key_path, "is in typographic quotes, which become part of the value: use ' or \""
        # The agent has its own warning for commands.
        for_shell = str(key_path[-1]).endswith("_cmd_run") and "${" in value
        if _PLACEHOLDER.fullmatch(value) and not for_shell:
            yield (
                key_path,
                (
                    "is a placeholder, ${…} or {{…}}, but placeholders are not expanded in this file: write the actual "
                    "value"
                ),
            )
    for key_path, literal in document.number_literals.items():
        if re.fullmatch("[-+]?0[0-7_]*[1-7][0-7_]*", literal) and not str(key_path[-1]).endswith("_perm"):
            yield key_path, "begins with 0, so YAML reads it as an octal number: remove the leading 0"
        if ":" in literal:
            yield key_path, "contains ':', so YAML reads it as a base-60 number: write a plain number, or quote text"
    for key_path in document.empty_anchors:
        yield key_path, "is ignored, since YAML reads a value that begins with & as an anchor: put the value in quotes"


def is_in_typographic_quotes(value: str) -> bool:
    """Return whether a word processor or a chat has replaced the quotes around a value."""
    return len(value) > 1 and value[0] in _TYPOGRAPHIC_QUOTES and value[-1] in _TYPOGRAPHIC_QUOTES


def describe_unexpanded_path(folder: Path) -> str:
    """Return a warning for a path with `~` or `$`, which only a shell would expand; otherwise an empty string."""
    if str(folder).startswith("~"):
        problem = "refers to a directory literally named '~', which an earlier version created"
        return f"{problem}: write the absolute path, {folder.absolute()}"
    if "$" in str(folder):
        return "contains '$', but variables are not expanded in this setting: write the absolute path"
    return ""


def walk_strings(value: Any, key_path: KeyPath = ()) -> Iterator[tuple[KeyPath, str]]:
    """Yield the key path and value of every string in a YAML document."""
    if isinstance(value, str):
        yield key_path, value
    elif isinstance(value, dict | list):
        for step, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from walk_strings(inner, (*key_path, step if isinstance(step, int) else str(step)))


_SECRET_KEY_PATTERN = re.compile("secret|password|hmac|token|_keys?$|^to$", re.IGNORECASE)
_NON_SECRET_SUFFIX_PATTERN = re.compile("_(file|path|engine|prefix|hash|type|ext|perm)$", re.IGNORECASE)
_SECRET_REFERENCE_PATTERN = re.compile("(env|file|vault):")  # says where a value is
SERVICE_GROUP = "acme-manager"  # the group of the server, where it is installed from a package
_CONTAINER_SECRET_PREFIXES = ("/run/secrets/",)  # a container has no other users


def find_world_readable_secret_files(
    files: Iterable[Path | None], service_group: str = ""
) -> Iterator[ValidationError]:
    """Yield a warning for each of these files that every user of this host can read. This function blocks.

    `service_group` is the group of the service that needs the files, in case the caller runs as another user.
    """
    for file in dict.fromkeys(candidate for candidate in files if candidate is not None):
        if is_world_accessible(file):
            message = (
                "contains secrets, but every user of this host can read it. Run: "
                f"{_format_permission_fix(file, service_group)}"
            )
            yield ValidationError(str(file), message)


def has_secrets(value: Any, name: str = "") -> bool:
    """Return whether a part of a configuration has the values of secrets, and not only says where they are."""
    if isinstance(value, dict):
        if name == "env":
            inline_values = {key: item for key, item in value.items() if not isinstance(item, dict)}
            return any(_may_be_secret_variable(str(key), str(item or "")) for key, item in inline_values.items())
        return any(has_secrets(item, str(key)) for key, item in value.items())
    if isinstance(value, list):
        return any(has_secrets(item, name) for item in value)
    is_secret_key = _SECRET_KEY_PATTERN.search(name) and not _NON_SECRET_SUFFIX_PATTERN.search(name)
    return bool(is_secret_key and value and isinstance(value, str) and not _SECRET_REFERENCE_PATTERN.match(value))


def _may_be_secret_variable(name: str, value: str) -> bool:
    """Return True for any environment variable with a value, unless the value only says where something is."""
    return bool(value) and not _SECRET_REFERENCE_PATTERN.match(value) and not is_location_variable(name, value)


def _format_permission_fix(file: Path, service_group: str) -> str:
    """Return a command that restricts a file, and keeps it readable for the service, which may have relied on `o+r`."""
    name = shlex.quote(str(file))
    info = file.stat()
    with suppress(KeyError):  # there is no such group
        group = grp.getgrgid(os.getegid()) if os.geteuid() else grp.getgrnam(service_group)
        if info.st_gid != group.gr_gid and (info.st_uid != os.geteuid() or not os.geteuid()):
            return f"chgrp {group.gr_name} {name} && chmod 640 {name}"
    return f"chmod o= {name}"


def is_world_accessible(file: Path, permission_bit: int = stat.S_IROTH) -> bool:
    """Return True if every user of this host can read a file, or has another permission on it. This function blocks."""
    try:
        real = file.resolve(strict=True)
        mode = real.stat().st_mode
        passable = all(folder.stat().st_mode & stat.S_IXOTH for folder in real.parents)
    except OSError:  # the file is missing, or not accessible to this process
        return False
    # Kubernetes mounts secrets through links whose names start with two dots.
    mounted = str(real).startswith(_CONTAINER_SECRET_PREFIXES) or any(part.startswith("..") for part in real.parts)
    return stat.S_ISREG(mode) and bool(mode & permission_bit) and passable and not mounted
