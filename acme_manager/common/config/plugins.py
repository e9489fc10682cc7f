"""`common.plugins[]`: parses the values, and checks whether this host can run the programs."""

from __future__ import annotations

import difflib
import hashlib
import os
import pwd
import resource
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.readers import Checksum, NonEmptyString
from acme_manager.common.sandbox.program import RESOURCE_LIMIT_NAMES, ProgramRefused, open_executable_file
from acme_manager.common.sandbox.run import describe_missing_sandbox_requirement
from acme_manager.common.util.files import describe_read_error

DNS, HOOK = TYPES = ("dns", "hook")


@attrs.frozen(kw_only=True)
class Plugin:
    """`common.plugins[]`: an external program that we can run."""

    name: NonEmptyString
    path: Annotated[Path, readers.read_absolute_path]
    checksum: Checksum = ""  # SHA-256 in hex; may be empty only with --allow-unverified-plugins
    # dns: a provider for dns_challenge; hook: run before every order (docs/reference/plugin-protocol.md).
    type: Annotated[str, _read_plugin_type] = DNS
    timeout: Annotated[float, readers.make_seconds_reader(1, 3600)] = 30.0
    env: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    user: NonEmptyString = ""  # user to run as; empty: the server's
    # Resource limits, named as in setrlimit(2): nofile, as.
    limits: Annotated[Mapping[str, int], _read_resource_limits] = attrs.field(factory=dict)


def _read_plugin_type(value: Any) -> str:
    if readers.read_string(value) not in TYPES:
        raise ValueError("must be dns (a provider for dns_challenge) or hook (run before each order)")
    return str(value)


def _read_resource_limits(value: Any) -> Mapping[str, int]:
    if not isinstance(value, dict):
        raise ValueError(f"must be a mapping like 'nofile: 64', not {readers.describe_value_type(value)}")
    read_limit = readers.make_integer_reader(0, 2**63 - 1)
    for name, limit in value.items():
        if name not in RESOURCE_LIMIT_NAMES:
            near = difflib.get_close_matches(str(name), RESOURCE_LIMIT_NAMES, n=1)
            advice = f"did you mean '{near[0]}'?" if near else f"choose one of: {', '.join(RESOURCE_LIMIT_NAMES)}"
            raise ValueError(f"has '{name}', which is not a limit that can be set; {advice}")
        try:
            read_limit(limit)
        except ValueError as error:
            raise ValueError(f"has '{name}', which {error}") from None
        if os.geteuid() != 0 and limit > (_get_hard_resource_limit(name) or limit):
            raise ValueError(
                f"has '{name}' above {_get_hard_resource_limit(name)}, the hard limit of the server process: lower "
                "the value, or raise the server's own limit"
            )
    return dict(value)


def _get_hard_resource_limit(name: str) -> int | None:
    """Return the hard limit of the server process for a resource, or None if it is unlimited."""
    _, hard = resource.getrlimit(getattr(resource, f"RLIMIT_{name.upper()}"))
    return None if hard == resource.RLIM_INFINITY else hard


def validate_plugins(
    raw: Any, *, allow_unverified: bool, check_host: bool = True
) -> Iterator[tuple[tuple[str | int, ...], str]]:
    """Yield the errors in the list of plugins, each with its path in the list.

    With `check_host`, also check the plugins' files and users on this host.
    """
    plugins = [
        (index, entry) for index, entry in enumerate(raw if isinstance(raw, list) else ()) if isinstance(entry, dict)
    ]
    if check_host and plugins and describe_missing_sandbox_requirement():
        yield (), f"can't be run on this host: {describe_missing_sandbox_requirement()}"
    for index, plugin in plugins:
        path = plugin.get("path") if check_host else None
        for step, message in _check_plugin_file(path, plugin.get("checksum"), allow_unverified):
            yield (index, step), message
        if check_host and isinstance(user := plugin.get("user"), str) and user and not _user_exists(user.strip()):
            yield (
                (index, "user"),
                "must be the name of a user on this host; omit it to run the plugin as the server's user",
            )


def _user_exists(name: str) -> bool:
    with suppress(KeyError):
        return bool(pwd.getpwnam(name))
    return False


def _check_plugin_file(path: Any, checksum: Any, allow_unverified: bool) -> Iterator[tuple[str, str]]:
    verified = checksum not in (None, "")
    if not verified and not allow_unverified:
        yield (
            "checksum",
            (
                "is missing: set the SHA-256 of the plugin's file in hex (sha256sum FILE), or start the server with "
                "--allow-unverified-plugins"
            ),
        )
    if not isinstance(path, str) or not path or "\0" in path:
        return  # reported when the value is parsed
    try:
        with open_executable_file(Path(path)) as file:
            actual_checksum = hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        yield "path", describe_read_error(error)
        return
    except ProgramRefused as error:
        yield "path", str(error).removeprefix(f"{path} ")
        return
    try:
        if verified and readers.read_sha256_checksum(checksum) != actual_checksum:
            yield (
                "checksum",
                (
                    f"does not match the plugin's file, whose SHA-256 is {actual_checksum}: if you trust the changed "
                    "file, set 'checksum' to this value"
                ),
            )
    except ValueError:
        return  # reported when the value is parsed
