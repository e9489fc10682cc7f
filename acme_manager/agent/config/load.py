"""Loads and validates `client-config.yml`.

As in the Go original, an unknown key is not an error. It causes a warning, because it is usually a typo. Keys that
begin with `x-` are reserved for users, for YAML anchors and notes. Invalid values of known keys are errors, which are
all reported together.
"""

from __future__ import annotations

import hashlib
import os
import pwd
import re
import shlex
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import filterfalse
from pathlib import Path
from typing import Any, TypeVar

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.agent.commands import FOR_A_SHELL, Command
from acme_manager.agent.config.devices import places_of, unfit
from acme_manager.agent.config.ineffective import ineffective_settings
from acme_manager.agent.config.model import (
    ACCOUNTS,
    MODES,
    ClientConfig,
    CommonSection,
    Destination,
    WantedCertificate,
    mode_as_written,
)
from acme_manager.agent.config.open_keys import open_key_warnings
from acme_manager.agent.files.folders import OWNER_MAY, closed_to, differing_folders, write_whole
from acme_manager.agent.files.layout import CURRENT, VERSIONS, Paths, clashes, paths_of
from acme_manager.agent.files.permissions import Ownership
from acme_manager.config import readers
from acme_manager.config.document import PASTED_KEY, Document, Reading, Steps, read_document
from acme_manager.config.environment import with_vault_address, with_vault_variables
from acme_manager.config.model import VaultConfig
from acme_manager.config.plugins import check
from acme_manager.config.schema import Problem, keys_of, structure, unknown_key
from acme_manager.config.warnings import exposed, has_secrets, is_open, of_vault, typed, unexpanded
from acme_manager.domain.keys import DEFAULT_KEY_TYPE
from acme_manager.domain.labels import check_labels
from acme_manager.domain.renewal_plan import parse_window
from acme_manager.domain.sanitize import holds_private_key
from acme_manager.errors import Complaint, ConfigInvalid, InvalidRequest
from acme_manager.ports.clock import Clock

T = TypeVar("T", bound=attrs.AttrsInstance)

_PASTED = ("domain", "san")  # characters pasted around a name are stripped, so they cause no warning
_TOP = ("common", "certificate", "destinations", "storage")
_SECTIONS = {"common": CommonSection, "certificate": WantedCertificate, "destinations": Destination}
_MOST_OPEN = 0o777  # earlier releases accepted every number up to this one as a mode
_log = structlog.get_logger(__name__)
_QUIET = 10.0  # a file that is unchanged for this long counts as completely written
_FRESH = 3600.0  # an invalid file that changed this recently prevents a start


class Loaded(msgspec.Struct, frozen=True, kw_only=True):
    """The agent's configuration with its warnings, and the SHA-256 of the file in hex.

    `strict_warnings` make `-config-check` fail, although the agent runs with them. `unknown_keys` has the warnings
    about unknown keys, whose intended settings are missing from the configuration. `ended` is copied from the YAML
    document. If `load_error` is set, the file has become invalid, and this is the last valid configuration.
    """

    config: ClientConfig
    warnings: tuple[Complaint, ...]
    objections: tuple[Complaint, ...]
    unknown: tuple[Complaint, ...]
    digest: str
    ended: bool
    invalid: ConfigInvalid | None = None

    @property
    def without_password(self) -> Mapping[str, str]:
        """The reason why a certificate's `format_password` is ignored, by certificate identity."""
        identities_by_setting = {
            f"certificate[{index}].format_password": certificate.identity
            for index, certificate in enumerate(self.config.certificates)
        }
        return {
            identities_by_setting[warning.where]: f"'format_password' {warning.message}"
            for warning in self.objections
            if warning.where in identities_by_setting
        }


def load_client(path: Path, environ: Mapping[str, str], *, pull: bool = False, secrets: Iterable[Path] = ()) -> Loaded:
    """Load and validate the configuration file. Raises ConfigInvalid with all errors.

    With `pull`, the file must be sufficient for pull-only mode. `secret_files` are further files that cause a warning
    if other users can read them.
    """
    reader = _Reading(read_document(path, "client.config-path"))
    top_level = reader.known((), reader.document.content, _TOP)
    common = reader.section(("common",), top_level.get("common"), CommonSection)
    certificates = _certificates(reader, top_level.get("certificate"), common or CommonSection())
    destinations = _destinations(reader, top_level.get("destinations"))
    storage = reader.known(("storage",), top_level.get("storage"), ("vault",))
    vault = None
    if storage.get("vault"):
        vault = reader.section(("storage", "vault"), with_vault_address(storage["vault"], environ), VaultConfig)
    if vault is not None:
        vault = with_vault_variables(vault, environ, reader.complaints, reader.objections)
        reader.objections += reader.told(of_vault(vault))
    if common is not None:
        reader.complaints += reader.told(_together(common, vault, path, backed="vault" in storage))
        if pull and common.certificate_dir is None and not common.certificate_deploy:
            reader.complain(("common", "certificate_dir"), "is missing: '-client.pull-only' installs the files there")
        _consider(reader, path, common, certificates)
        if not reader.complaints:
            reader.complaints += reader.told(_ways(common, certificates, destinations))
    if reader.complaints or common is None:
        raise ConfigInvalid(str(path), reader.complaints)
    reader.objections += reader.told(objections_to_deliveries(certificates, destinations, pull=pull))
    config = ClientConfig(common=common, certificates=tuple(certificates), vault=vault, destinations=destinations)
    reader.warnings += reader.told(ineffective_settings(config, top_level.get("common") or {}, pull=pull))
    reader.warnings += reader.told(open_key_warnings(common))
    permission_warnings = exposed([*([path] if has_secrets(reader.document.content) else []), *secrets])
    return Loaded(
        config=config,
        warnings=(*reader.unknown, *reader.warnings, *permission_warnings),
        objections=tuple(reader.objections),
        unknown=tuple(reader.unknown),
        digest=reader.document.digest(),
        ended=reader.document.ended,
    )


@attrs.define(eq=False)
class LastConfiguration:
    """Caches the last valid configuration, so that the service keeps running when the file becomes invalid.

    A copy on disk survives restarts, because a package update may restart the service long after the file was broken.
    The copy is not used if the file changed recently: an administrator who has just broken the file and restarts the
    service must see the error.
    """

    kept: Path | None = None  # the folder for the copy on disk; None: cache in memory only
    earlier: Mapping[str, Destination] = attrs.field(factory=dict)  # configured before this start
    _loaded: Loaded | None = None

    @property
    def named(self) -> Sequence[Path]:
        """The files from which the configured destinations read environment values."""
        destinations = () if self._loaded is None else self._loaded.config.destinations.values()
        return [file for destination in destinations for file in destination.files]

    def or_now(self, path: Path, load: Callable[[Path], Loaded], now: float) -> Loaded:
        """Load the file, or return the last valid configuration if the file is invalid.

        Raises ConfigInvalid if there is no valid configuration to fall back to.
        """
        cache_file = self.kept / f"last{str(path.absolute()).replace('/', '-')}" if self.kept else None
        with suppress(ConfigInvalid, OSError):
            if self._loaded is None and cache_file:
                cached = load(cache_file)
                self.earlier = cached.config.destinations
                self._loaded = cached if now - path.stat().st_ctime > _FRESH else None
        try:
            loaded = load(path)
            is_empty = loaded.config == ClientConfig()
            if self._loaded is not None and is_empty:
                raise ConfigInvalid(str(path), [Complaint("", "is empty")])
        except ConfigInvalid as error:
            if self._loaded is None:
                raise
            return replace(self._loaded, invalid=error)
        if cache_file and not is_empty and (self._loaded is None or self._loaded.digest != loaded.digest):
            with suppress(OSError):
                write_whole(cache_file, path.read_text())
        self._loaded = loaded
        return loaded


def _consider(reading: _Reading, path: Path, common: CommonSection, certificates: Sequence[WantedCertificate]) -> None:
    """Record warnings about settings that are valid, but probably unintended."""
    if common.cmd_enabled and is_open(path, stat.S_IWOTH):
        message = (
            "lets every user of this host run commands as the agent, because the configuration file is "
            f"world-writable. Run: chmod o-w {shlex.quote(str(path))}"
        )
        reading.object(("common", "cmd_enabled"), message)
    reading.warnings += reading.told(notices(common, certificates))
    problems = (*typed(reading.document), *objections(common, certificates))
    reading.objections += reading.told(problem for problem in problems if problem[0][-1] not in _PASTED)


def _certificates(reading: _Reading, raw: Any, common: CommonSection) -> list[WantedCertificate]:
    certificates: dict[str, WantedCertificate] = {}
    for steps, certificate in reading.sections("certificate", raw, WantedCertificate):
        for key, message in _within(certificate, common):
            reading.complain((*steps, key) if key else steps, message)
        if certificate.identity in certificates:  # same message as in the Go original
            duplicate = (
                f"name '{certificate.name}'"
                if certificate.name
                else f"issuer '{certificate.issuer}' and domain '{certificate.domain}'"
            )
            reading.complain(steps, f"found multiple certificate config with {duplicate}")
        certificates[certificate.identity] = certificate
    return list(certificates.values())


def _destinations(reading: _Reading, raw: Any) -> dict[str, Destination]:
    destinations: dict[str, Destination] = {}
    for steps, destination in reading.sections("destinations", raw, Destination):
        if destination.name in destinations:
            reading.complain((*steps, "name"), "is already the name of another destination: choose a unique name")
        destinations[destination.name] = destination
        if "/" in destination.program:
            program = {"path": destination.program, "checksum": destination.checksum}
            for (*_, key), message in check([program], allow_unverified=False):
                reading.object((*steps, str(key).replace("path", "program")), message)  # the program would not run
    return destinations


def _ways(
    common: CommonSection, certificates: Sequence[WantedCertificate], destinations: Mapping[str, Destination]
) -> Iterator[Problem]:
    """Yield an error for each certificate that can't be deployed to its destinations as configured."""
    for index, certificate in enumerate(certificates):
        if unknown := [name for name in certificate.destinations if name not in destinations]:
            yield (
                ("certificate", index, "destinations"),
                (
                    f"lists '{unknown[0]}', which is not defined: add it to the top-level 'destinations' section, or "
                    "correct the name"
                ),
            )
        if certificate.device_key and len(certificate.destinations) != 1:
            yield (
                ("certificate", index, "device_key"),
                ("needs exactly one destination, because each device generates its own key"),
            )
        if certificate.destinations and common.certificate_dir is None:
            yield (
                ("common", "certificate_dir"),
                ("is missing: certificates are installed there before they are delivered to destinations"),
            )


def _within(wanted: WantedCertificate, common: CommonSection) -> Iterator[tuple[str, str]]:
    """Yield the key and an error message for each conflict among the settings of one certificate."""
    if wanted.dns_challenge and wanted.http_challenge:
        yield "", "'dns_challenge' and 'http_challenge' are mutually exclusive"
    if problem := _command_trouble(wanted.post_cmd_run, common):
        yield "post_cmd_run", problem
    days = wanted.days or common.cert_days
    if days and wanted.renewal_days:
        max_renewal_days = parse_window(wanted.renewal_days).earliest
        if max_renewal_days >= days:
            yield "renewal_days", f"must be below 'days', which is {days}"


def _together(common: CommonSection, vault: VaultConfig | None, path: Path, *, backed: bool) -> Iterator[Problem]:
    """Yield the conflicts among the settings of `common`, and between `common` and `storage`."""
    folder = common.certificate_dir
    if common.certificate_deploy and folder is None:
        yield ("common", "certificate_dir"), "is missing: 'certificate_deploy: true' installs the files there"
    if folder is not None and folder.resolve() == path.resolve().parent:
        yield ("common", "certificate_dir"), "must not be the directory that contains the configuration file"
    if common.certificate_backup and vault is None and not backed:
        yield ("storage", "vault"), "is missing: 'certificate_backup: true' stores the keys there"
    extensions = {getattr(common, key) for key in _EXTENSIONS}
    for key in ("pre_cmd_run", "post_cmd_run"):
        if problem := _command_trouble(getattr(common, key), common):
            yield ("common", key), problem
    if len(extensions) < len(_EXTENSIONS):
        yield ("common", "certificate_file_ext"), "the extensions of certificate, key and CA files must all differ"
    if common.http_client_retry_wait_min > common.http_client_retry_wait_max:
        yield ("common", "http_client_retry_wait_min"), "must not be above 'http_client_retry_wait_max'"


def _command_trouble(text: str, common: CommonSection) -> str:
    try:
        empty = text and not Command(text=text, timeout=1, shell=common.cmd_shell).arguments
    except ValueError as error:
        return f"can't be split into arguments: {error}"
    return "is blank" if empty else ""


def _unknown(key: object, known: Iterable[str]) -> str:
    """Return the warning for an unknown key, which names the right section if the key belongs in another one."""
    section_names = [name for name, section in _SECTIONS.items() if key in keys_of(section)]
    return f"unknown key here; it belongs in '{section_names[0]}'" if section_names else unknown_key(key, known)


class _Reading(Reading):
    """Reads the sections of the agent's configuration, and collects warnings in addition to errors."""

    def __init__(self, document: Document) -> None:
        super().__init__(document)
        self.warnings = list[Complaint]()
        self.objections = list[Complaint]()
        self.unknown = list[Complaint]()

    def told(self, problems: Iterable[Problem]) -> Iterator[Complaint]:
        return (self.document.complaint(*problem) for problem in problems)

    def object(self, steps: Steps, message: str) -> None:
        self.objections.append(self.document.complaint(steps, message))

    def known(self, steps: Steps, raw: Any, keys: Iterable[str]) -> dict[str, Any]:
        """Return the entries of a mapping that have one of `keys`. Other keys cause a warning."""
        valid_keys = sorted(keys)
        entries = self.mapping(steps, raw)
        for key in entries:
            if key not in valid_keys and not str(key).startswith("x-"):
                self.unknown.append(self.document.complaint((*steps, str(key)), _unknown(key, valid_keys)))
        return {key: value for key, value in entries.items() if key in valid_keys}

    def section(self, steps: Steps, raw: Any, section: type[T]) -> T | None:
        """Read one section; None if it has errors."""
        errors_before = len(self.complaints)
        unknown_keys_before = len(self.unknown)
        value, problems = structure(self._as_written(steps, self.known(steps, raw, keys_of(section)), section), section)
        for inner_steps, message in problems:
            self.complain((*steps, *inner_steps), message)
        if any(message.startswith("is missing") for _, message in problems):
            self.complaints += self.unknown[unknown_keys_before:]  # the missing key may be present, but misspelt
        return value if len(self.complaints) == errors_before else None

    def sections(self, key: str, raw: Any, section: type[T]) -> Iterator[tuple[Steps, T]]:
        """Read a list of sections, and yield those without errors."""
        if not isinstance(raw, list | None):
            self.complain((key,), f"must be a list, not {readers.kind_of(raw)}")
            return
        for index, raw_section in enumerate(raw or ()):
            value = self.section((key, index), raw_section, section)
            if value is not None:
                yield (key, index), value

    def _as_written(self, steps: Steps, raw: dict[str, Any], section: type[attrs.AttrsInstance]) -> dict[str, Any]:
        """Return the section with text in place of values that YAML wrongly read as numbers: 0400 is not 256."""
        restored = dict(raw)
        fields = attrs.fields_dict(section)
        for key, value in raw.items():
            key_steps = (*steps, key)
            if type(value) is not int:
                continue
            if key in MODES and value:
                try:
                    restored[key] = mode_as_written(self.document.numbers.get(key_steps, str(value)))
                except ValueError as error:
                    if 0 < value <= _MOST_OPEN:
                        self.object(key_steps, str(error))
                        restored[key] = f"{value:04o}"
            elif key in ACCOUNTS:
                restored[key] = str(value)
            elif value == 0 and fields[key].default == "":
                self.object(key_steps, "is ignored, since YAML reads it as the number 0, not as text")
        return restored


async def has_settled(path: Path, digest: str, clock: Clock) -> bool:
    """Wait until the file was last written `_SETTLE_SECONDS` ago; return True if it still has this SHA-256 (hex)."""
    try:
        file_stat = await trio.to_thread.run_sync(path.stat)
        if not stat.S_ISREG(file_stat.st_mode):  # a pipe can't be read twice, and its writer has finished
            return True
        age = clock.now().timestamp() - file_stat.st_mtime
        if age < _QUIET and await file_digest(path) == digest:
            pause = min(_QUIET - age, _QUIET)  # the clock may be wrong
            _log.info(
                "the configuration file has just changed, waiting in case it is still being written",
                path=str(path),
                seconds=round(pause, 1),
            )
            await trio.sleep(pause)
        return await file_digest(path) == digest
    except OSError:
        return False


async def file_digest(path: Path) -> str:
    """Return the SHA-256 of a file in hex; empty if it can't be read, which the next run reports."""
    with suppress(OSError):
        return hashlib.sha256(await trio.to_thread.run_sync(path.read_bytes)).hexdigest()
    return ""


# The checks below find settings that don't work as written. The agent still runs with them, because hosts may depend on
# that, but `-config-check` rejects most of them. The checks inspect the host, so they block.

_EXTENSIONS = ("certificate_file_ext", "certificate_keyfile_ext", "certificate_ca_file_ext")


def objections(common: CommonSection, certificates: Sequence[WantedCertificate]) -> Iterator[Problem]:
    """Yield the configuration warnings that make `-config-check` fail."""
    for steps, command in _commands(common, certificates):
        if shell_syntax := command.shell_syntax:
            yield steps, f"contains {shell_syntax}, {FOR_A_SHELL}"
        if character := command.typographic:
            yield (
                steps,
                f"contains the typographic character '{character}': replace it with a plain ASCII quote or hyphen",
            )
    for index, certificate in enumerate(certificates):
        for key, value in attrs.asdict(certificate).items():
            if isinstance(value, str) and holds_private_key(value):
                yield ("certificate", index, key), PASTED_KEY
        try:
            check_labels(certificate.labels)
        except InvalidRequest as error:
            yield ("certificate", index, "labels"), str(error)
    if common.certificate_dir is not None:
        yield from _names(common, common.certificate_dir, certificates)
        yield from _accounts(certificates)


def objections_to_deliveries(
    certificates: Sequence[WantedCertificate], destinations: Mapping[str, Destination], *, pull: bool
) -> Iterator[Problem]:
    """Yield warnings about key types that a destination rejects, and certificates that overwrite each other.

    With `pull`, key types are not checked, because only the server knows them.
    """
    slot_owners: dict[tuple[str, ...], str] = {}
    for index, certificate in enumerate(certificates):
        for name in certificate.destinations:
            if not pull:
                reason = unfit(destinations[name], certificate.key_type or DEFAULT_KEY_TYPE)
                if reason:
                    yield ("certificate", index, "key_type"), reason
            slots = places_of(destinations[name])
            owners = [slot_owners.setdefault(slot, certificate.identity) for slot in slots.values()]
            other = next((owner for owner in owners if owner != certificate.identity), "")
            if other:
                conflict = f"{other} and {certificate.identity} overwrite each other at the destination '{name}'"
                remedy = f"give each certificate its own destination with a different {' and '.join(slots)}"
                yield ("certificate", index, "destinations"), f"{conflict}: {remedy}"


def _commands(common: CommonSection, certificates: Sequence[WantedCertificate]) -> Iterator[tuple[Steps, Command]]:
    texts: list[tuple[Steps, str]] = [
        (("common", key), getattr(common, key)) for key in ("pre_cmd_run", "post_cmd_run")
    ]
    texts += [
        (("certificate", index, "post_cmd_run"), certificate.post_cmd_run)
        for index, certificate in enumerate(certificates)
    ]
    return ((steps, Command(text=text, timeout=0, shell=common.cmd_shell)) for steps, text in texts if text)


def notices(common: CommonSection, certificates: Sequence[WantedCertificate]) -> Iterator[Problem]:
    """Yield warnings about this host: missing programs, and files that services can't reach."""
    for steps, command in _commands(common, certificates):
        if common.cmd_enabled and (problem := command.trouble()):
            yield steps, problem
    if common.certificate_dir is None:
        return
    stale_mounts = kept_by_containers(common.certificate_dir)
    warning = next((stale_mounts[entry.identity] for entry in certificates if entry.identity in stale_mounts), "")
    if warning:
        yield ("common", "certificate_plain_files"), warning
    wildcards = [entry.identity for entry in certificates if "*" in entry.identity]
    files = [str(path) for identity in wildcards for path in paths_of(common, identity).every()]
    for steps, command in _commands(common, certificates):
        if path := next(filter(command.expands, files), ""):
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
        (entry.owner, entry.group, "" if entry.name else entry.issuer): entry for entry in reversed(certificates)
    }
    for certificate in representatives.values():
        paths = paths_of(common, certificate.identity)
        with suppress(OSError):
            mode_mismatches |= {str(folder) for folder in differing_folders(paths, mode) if not folder.ours}
            if (certificate.owner or certificate.group) and (blocking_folder := _closed(paths, certificate, mode)):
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


def _closed(paths: Paths, wanted: WantedCertificate, mode: int | None) -> Path | None:
    """Return the folder that prevents the configured owner or group from reading the files, or None."""
    try:
        uid, gid = Ownership(owner=wanted.owner, group=wanted.group).ids()
    except LookupError:
        return None
    gids = {gid}
    with suppress(KeyError):
        user = pwd.getpwuid(uid)
        gids.update(os.getgrouplist(user.pw_name, user.pw_gid))
    return closed_to(paths, uid, gids, mode)


def _names(common: CommonSection, folder: Path, certificates: Sequence[WantedCertificate]) -> Iterator[Problem]:
    if problem := unexpanded(folder):
        yield ("common", "certificate_dir"), problem
    if common.certificate_dir_perm is not None and common.certificate_dir_perm & OWNER_MAY != OWNER_MAY:
        message = (
            "does not give the owner full access, which makes the directory unusable: use a mode such as 0700 or 0711"
        )
        yield ("common", "certificate_dir_perm"), message
    for key in _EXTENSIONS:
        extension: str = getattr(common, key)
        if extension[0].isalnum():
            yield (
                ("common", key),
                (f"must begin with a dot, as in '.{extension}', because it is appended directly to the file name"),
            )
    index_by_identity = {certificate.identity: index for index, certificate in enumerate(certificates)}
    for identity, message in clashes(common, index_by_identity).items():
        yield ("certificate", index_by_identity[identity]), message
    available_formats = paths_of(common, "any").formats
    for index, certificate in enumerate(certificates):
        for file_format in filterfalse(available_formats.__contains__, certificate.formats):
            yield (
                ("certificate", index, "formats"),
                (
                    f"'{file_format}' would overwrite the certificate, key or CA file, which has the same extension: "
                    "change the certificate_*_ext setting in 'common'"
                ),
            )


def _accounts(certificates: Sequence[WantedCertificate]) -> Iterator[Problem]:
    for index, certificate in enumerate(certificates):
        for key, ownership in (
            ("owner", Ownership(owner=certificate.owner)),
            ("group", Ownership(group=certificate.group)),
        ):
            try:
                ownership.ids()
            except LookupError as error:
                yield ("certificate", index, key), str(error)


# The fourth field of mountinfo is the mounted path, relative to the root of its file system.
_MOUNTED = re.compile(rf"^\S+ \S+ \S+ \S*/{re.escape(VERSIONS)}/(\S+\.d)/(\d+)/", re.MULTILINE)


def kept_by_containers(folder: Path) -> Mapping[str, str]:
    """Return a warning for each certificate of which a container has mounted an earlier version, by identity.

    This function blocks.
    """
    store = folder / VERSIONS
    mounted_versions = set[tuple[str, str]]()
    seen_namespaces = set[Path]()
    if store.is_dir():
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # the process has exited, or belongs to another user
                namespace = (process / "ns/mnt").readlink()
                if namespace not in seen_namespaces:
                    mounted_versions.update(_MOUNTED.findall((process / "mountinfo").read_text("utf-8", "replace")))
                    seen_namespaces.add(namespace)
    current = {name: store / name / CURRENT for name, _ in mounted_versions}
    problem = "a container has mounted a single file of {}, and still sees an earlier version"
    remedy = "set 'certificate_plain_files: true' in 'common', wait for a run, and restart the container"
    warnings = {}
    for name, version in mounted_versions:
        if current[name].is_symlink() and current[name].resolve().name != version:
            identity = name.removesuffix(".d")
            warnings[identity] = f"{problem.format(identity)}: {remedy}"
    return warnings
