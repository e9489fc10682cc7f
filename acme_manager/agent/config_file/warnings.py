"""Finds the errors and warnings in `client-config.yml` that stop no entry. refusals.py has the errors that do.

The checks inspect the host, so they block.
"""

from __future__ import annotations

import os
import pwd
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import filterfalse
from pathlib import Path

import attrs

from acme_manager.agent.config.destination_checks import describe_unsupported_key_type, get_certificate_slots
from acme_manager.agent.config.model import (
    AgentConfig,
    CommonSection,
    ConfiguredCertificate,
    Destination,
)
from acme_manager.agent.files.folders import (
    OWNER_FULL_ACCESS,
    find_folder_blocking_user,
    find_folder_mode_mismatches,
)
from acme_manager.agent.files.layout import (
    CURRENT_MARKER_NAME,
    VERSIONS_FOLDER_NAME,
    CertificatePaths,
    find_file_name_collisions,
    get_certificate_paths,
)
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.agent.hooks.command import HookCommand
from acme_manager.common.config.document import (
    PASTED_KEY_MESSAGE,
    KeyPath,
)
from acme_manager.common.config.schema import SettingError
from acme_manager.common.config.warnings import (
    describe_unexpanded_path,
)
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.keys import DEFAULT_KEY_TYPE
from acme_manager.domain.certificates.labels import validate_labels
from acme_manager.domain.text.sanitize import contains_private_key

EXTENSION_SETTINGS = ("certificate_file_ext", "certificate_keyfile_ext", "certificate_ca_file_ext")


def find_invalid_settings(
    common: CommonSection, certificates: Sequence[ConfiguredCertificate]
) -> Iterator[SettingError]:
    """Yield the errors with which an installed certificate can still be renewed."""
    for index, certificate in enumerate(certificates):
        for key, value in attrs.asdict(certificate).items():
            if isinstance(value, str) and contains_private_key(value):
                yield ("certificate", index, key), PASTED_KEY_MESSAGE
        try:
            validate_labels(certificate.labels)
        except InvalidRequest as error:
            yield ("certificate", index, "labels"), str(error)
    if common.certificate_dir is not None:
        yield from _find_file_layout_errors(common, common.certificate_dir, certificates)
        yield from _find_unknown_owners_and_groups(certificates)


def find_destination_conflicts(
    certificates: Sequence[ConfiguredCertificate], destinations: Mapping[str, Destination]
) -> Iterator[SettingError]:
    """Yield errors about key types that a destination rejects, and certificates that overwrite each other.

    The key types of `install` entries are not checked, because only the server knows them.
    """
    slot_owners: dict[tuple[str, ...], str] = {}
    for index, certificate in enumerate(certificates):
        for name in certificate.destinations:
            if not certificate.install:
                reason = describe_unsupported_key_type(destinations[name], certificate.key_type or DEFAULT_KEY_TYPE)
                if reason:
                    yield ("certificate", index, "key_type"), reason
            slots = get_certificate_slots(destinations[name])
            owners = [slot_owners.setdefault(slot, certificate.identity) for slot in slots.values()]
            other = next((owner for owner in owners if owner != certificate.identity), "")
            if other:
                conflict = f"{other} and {certificate.identity} overwrite each other at the destination '{name}'"
                remedy = f"give each certificate its own destination with a different {' and '.join(slots)}"
                yield ("certificate", index, "destinations"), f"{conflict}: {remedy}"


def list_configured_commands(config: AgentConfig) -> Iterator[tuple[KeyPath, HookCommand]]:
    """Return all hooks, each with the path of its key."""
    common = config.common
    certificates = config.certificates
    texts: list[tuple[KeyPath, str]] = [
        (("common", key), getattr(common, key)) for key in ("pre_cmd_run", "post_cmd_run")
    ]
    texts += [
        (("certificate", index, "post_cmd_run"), certificate.post_cmd_run)
        for index, certificate in enumerate(certificates)
    ]
    texts += [
        (("certificate", entry_index, "exports", index, "post_cmd_run"), export.post_cmd_run)
        for entry_index, certificate in enumerate(certificates)
        for index, export in enumerate(certificate.exports)
    ]
    texts += [
        (("trust_exports", index, "post_cmd_run"), export.post_cmd_run)
        for index, export in enumerate(config.trust_exports)
    ]
    return ((steps, HookCommand(text=text, timeout=0, shell=common.cmd_shell)) for steps, text in texts if text)


def find_local_config_warnings(config: AgentConfig) -> Iterator[SettingError]:
    """Yield warnings about this host: missing programs, and files that services can't reach."""
    common = config.common
    certificates = config.certificates
    explain_why_unrunnable = cache(HookCommand.explain_why_unrunnable)  # most entries have the same command
    for steps, command in list_configured_commands(config):
        if common.cmd_enabled and (problem := explain_why_unrunnable(command)):
            yield steps, problem
    if common.certificate_dir is None:
        return
    stale_mounts = find_stale_container_mounts(common.certificate_dir)
    warning = next((stale_mounts[entry.identity] for entry in certificates if entry.identity in stale_mounts), "")
    if warning:
        yield ("common", "certificate_plain_files"), warning
    wildcards = [entry.identity for entry in certificates if "*" in entry.identity]
    files = [
        str(path) for identity in wildcards for path in get_certificate_paths(common, identity).list_public_paths()
    ]
    for steps, command in list_configured_commands(config):
        if path := next(filter(command.is_expanded_as_glob, files), ""):
            yield (
                steps,
                (
                    f"contains {path}, which the shell expands as a pattern that can match other files: put the path "
                    "in single quotes"
                ),
            )
    mode = common.certificate_dir_perm
    mode_mismatches = set()
    # Only owner, group and issuer folder matter for folder access, so check the first certificate of each combination.
    representatives = {
        (entry.owner, entry.group, entry.identity.rpartition("/")[0]): entry for entry in reversed(certificates)
    }
    for certificate in representatives.values():
        paths = get_certificate_paths(common, certificate.identity)
        with suppress(OSError):
            mode_mismatches |= {
                str(folder) for folder in find_folder_mode_mismatches(paths, mode) if not folder.is_managed
            }
            if (certificate.owner or certificate.group) and (
                blocking_folder := _find_folder_blocking_file_owner(paths, certificate, mode)
            ):
                hint = (
                    "set 'certificate_dir_perm: 0711' in 'common', or, if the agent did not create that directory, "
                    "change its mode"
                )
                steps = ("certificate", certificates.index(certificate), "owner" if certificate.owner else "group")
                yield (
                    steps,
                    f"can't read the certificate's files without access to the directory {blocking_folder}: {hint}",
                )
    for folder in sorted(mode_mismatches):
        remedy = "run chmod on the directory, or change this setting"
        yield (
            ("common", "certificate_dir_perm"),
            (f"{folder}. The agent did not create that directory and leaves its mode unchanged: {remedy}"),
        )


def _find_folder_blocking_file_owner(
    paths: CertificatePaths, certificate: ConfiguredCertificate, mode: int | None
) -> Path | None:
    """Return the folder that prevents the configured owner or group from reading the files, or None."""
    try:
        uid, gid = FileOwnership(owner=certificate.owner, group=certificate.group).resolve_uid_and_gid()
    except LookupError:
        return None
    gids = {gid}
    with suppress(KeyError):
        user = pwd.getpwuid(uid)
        gids.update(os.getgrouplist(user.pw_name, user.pw_gid))
    return find_folder_blocking_user(paths, uid, gids, mode)


def _find_file_layout_errors(
    common: CommonSection, folder: Path, certificates: Sequence[ConfiguredCertificate]
) -> Iterator[SettingError]:
    if problem := describe_unexpanded_path(folder):
        yield ("common", "certificate_dir"), problem
    if common.certificate_dir_perm is not None and common.certificate_dir_perm & OWNER_FULL_ACCESS != OWNER_FULL_ACCESS:
        message = (
            "does not give the owner full access, which makes the directory unusable: use a mode such as 0700 or 0711"
        )
        yield ("common", "certificate_dir_perm"), message
    for key in EXTENSION_SETTINGS:
        extension: str = getattr(common, key)
        if extension[0].isalnum():
            yield (
                ("common", key),
                (f"must begin with a dot, as in '.{extension}', because it is appended directly to the file name"),
            )
    index_by_identity = {certificate.identity: index for index, certificate in enumerate(certificates)}
    for identity, message in find_file_name_collisions(common, index_by_identity).items():
        yield ("certificate", index_by_identity[identity]), message
    available_formats = get_certificate_paths(common, "any").formats
    for index, certificate in enumerate(certificates):
        for file_format in filterfalse(available_formats.__contains__, certificate.formats):
            yield (
                ("certificate", index, "formats"),
                (
                    f"'{file_format}' would overwrite the certificate, key or CA file, which has the same extension: "
                    "change the certificate_*_ext setting in 'common'"
                ),
            )


def _find_unknown_owners_and_groups(certificates: Sequence[ConfiguredCertificate]) -> Iterator[SettingError]:
    for index, certificate in enumerate(certificates):
        yield from _check_ownership(("certificate", index), certificate.owner, certificate.group)
        for export_index, export in enumerate(certificate.exports):
            yield from _check_ownership(("certificate", index, "exports", export_index), export.owner, export.group)


def _check_ownership(steps: KeyPath, owner: str, group: str) -> Iterator[SettingError]:
    for key, ownership in (("owner", FileOwnership(owner=owner)), ("group", FileOwnership(group=group))):
        try:
            ownership.resolve_uid_and_gid()
        except LookupError as error:
            yield (*steps, key), str(error)


# The fourth field of mountinfo is the mounted path, relative to the root of its file system.
_MOUNTED_VERSION_PATTERN = re.compile(
    rf"^\S+ \S+ \S+ \S*/{re.escape(VERSIONS_FOLDER_NAME)}/(\S+\.d)/(\d+)/", re.MULTILINE
)


def _find_mounted_versions() -> set[tuple[str, str]]:
    """Return the certificate folder and the version of each certificate file that any process has mounted."""
    try:
        process_ids = filter(str.isdecimal, os.listdir("/proc"))  # noqa: PTH208 a Path for each process is slow
    except OSError:
        return set()
    mounted_versions = set[tuple[str, str]]()
    seen_namespaces = set[str]()
    for process_id in process_ids:
        with suppress(OSError):  # the process has exited, or belongs to another user
            namespace = os.readlink(f"/proc/{process_id}/ns/mnt")  # noqa: PTH115 like the listing
            if namespace not in seen_namespaces:
                mounts = Path(f"/proc/{process_id}/mountinfo").read_text("utf-8", "replace")
                mounted_versions.update(_MOUNTED_VERSION_PATTERN.findall(mounts))
                seen_namespaces.add(namespace)
    return mounted_versions


def find_stale_container_mounts(folder: Path) -> Mapping[str, str]:
    """Return a warning for each certificate of which a container has mounted an earlier version, by identity.

    This function blocks.
    """
    store = folder / VERSIONS_FOLDER_NAME
    mounted_versions = _find_mounted_versions() if store.is_dir() else set()
    current = {name: store / name / CURRENT_MARKER_NAME for name, _ in mounted_versions}
    problem = "a container has mounted a single file of {}, and still sees an earlier version"
    remedy = "set 'certificate_plain_files: true' in 'common', wait for a run, and restart the container"
    warnings = {}
    for name, version in mounted_versions:
        if current[name].is_symlink() and current[name].resolve().name != version:
            identity = name.removesuffix(".d")
            warnings[identity] = f"{problem.format(identity)}: {remedy}"
    return warnings
