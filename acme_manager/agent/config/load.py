"""`client-config.yml`, read like the Go original does: an unknown key is not an error.

It causes a warning, though, since it is usually a typo. Keys that begin with `x-` are the users' own, for YAML anchors
and notes. Wrong values of known keys are errors, all reported together.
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

_PASTED = ("domain", "san")  # what surrounds names does not count
_TOP = ("common", "certificate", "destinations", "storage")
_SECTIONS = {"common": CommonSection, "certificate": WantedCertificate, "destinations": Destination}
_MOST_OPEN = 0o777  # earlier versions took every number up to here for a mode
_log = structlog.get_logger(__name__)
_QUIET = 10.0  # seconds
_FRESH = 3600.0  # seconds since a change of the file


class Loaded(msgspec.Struct, frozen=True, kw_only=True):
    """A configuration, its warnings, and the SHA-256 of the file in hex.

    `objections` has what `-config-check` refuses although the agent runs with it. `unknown` has the warnings about
    unknown keys: what they were to say is missing from the configuration. `ended` is that of the document. `invalid`
    says why the file can't be used any more: this is what it said before.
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
        """The certificates whose `format_password` is ignored, by identity, and why."""
        places = {f"certificate[{at}].format_password": one.identity for at, one in enumerate(self.config.certificates)}
        ignored = (one for one in self.objections if one.where in places)
        return {places[one.where]: f"'format_password' {one.message}" for one in ignored}


def load_client(path: Path, environ: Mapping[str, str], *, pull: bool = False, secrets: Iterable[Path] = ()) -> Loaded:
    """Read the file, which must suffice for pull mode if `pull` is set. Raises ConfigInvalid with all errors.

    `secrets` are other files that nobody else should read.
    """
    reading = _Reading(read_document(path, "client.config-path"))
    top = reading.known((), reading.document.content, _TOP)
    common = reading.section(("common",), top.get("common"), CommonSection)
    certificates = _certificates(reading, top.get("certificate"), common or CommonSection())
    destinations = _destinations(reading, top.get("destinations"))
    storage = reading.known(("storage",), top.get("storage"), ("vault",))
    vault = None
    if storage.get("vault"):
        vault = reading.section(("storage", "vault"), with_vault_address(storage["vault"], environ), VaultConfig)
    if vault is not None:
        vault = with_vault_variables(vault, environ, reading.complaints, reading.objections)
        reading.objections += reading.told(of_vault(vault))
    if common is not None:
        reading.complaints += reading.told(_together(common, vault, path, backed="vault" in storage))
        if pull and common.certificate_dir is None and not common.certificate_deploy:
            reading.complain(("common", "certificate_dir"), "is missing: '-client.pull-only' installs the files there")
        _consider(reading, path, common, certificates)
        if not reading.complaints:
            reading.complaints += reading.told(_ways(common, certificates, destinations))
    if reading.complaints or common is None:
        raise ConfigInvalid(str(path), reading.complaints)
    reading.objections += reading.told(objections_to_deliveries(certificates, destinations, pull=pull))
    config = ClientConfig(common=common, certificates=tuple(certificates), vault=vault, destinations=destinations)
    reading.warnings += reading.told(ineffective_settings(config, top.get("common") or {}, pull=pull))
    reading.warnings += reading.told(open_key_warnings(common))
    open_to_all = exposed([*([path] if has_secrets(reading.document.content) else []), *secrets])
    return Loaded(
        config=config,
        warnings=(*reading.unknown, *reading.warnings, *open_to_all),
        objections=tuple(reading.objections),
        unknown=tuple(reading.unknown),
        digest=reading.document.digest(),
        ended=reading.document.ended,
    )


@attrs.define(eq=False)
class LastConfiguration:
    """What the file said when it could last be used, which a service goes on with.

    In the folder `kept`, that outlasts a restart: an update may make one long after somebody has spoilt the file. But
    whoever has just done that, and restarts the service, is to hear of it.
    """

    kept: Path | None = None
    earlier: Mapping[str, Destination] = attrs.field(factory=dict)  # that it named before this start
    _loaded: Loaded | None = None

    @property
    def named(self) -> Sequence[Path]:
        """The files with values that it names for destinations."""
        found = () if self._loaded is None else self._loaded.config.destinations.values()
        return [file for one in found for file in one.files]

    def or_now(self, path: Path, load: Callable[[Path], Loaded], now: float) -> Loaded:
        """Return what the file says, or else said before. Raises ConfigInvalid if it never could be used."""
        copy = self.kept / f"last{str(path.absolute()).replace('/', '-')}" if self.kept else None
        with suppress(ConfigInvalid, OSError):
            if self._loaded is None and copy:
                self.earlier = (last := load(copy)).config.destinations
                self._loaded = last if now - path.stat().st_ctime > _FRESH else None
        try:
            loaded = load(path)
            empty = loaded.config == ClientConfig()
            if self._loaded is not None and empty:
                raise ConfigInvalid(str(path), [Complaint("", "is empty")])
        except ConfigInvalid as error:
            if self._loaded is None:
                raise
            return replace(self._loaded, invalid=error)
        if copy and not empty and (self._loaded is None or self._loaded.digest != loaded.digest):
            with suppress(OSError):
                write_whole(copy, path.read_text())
        self._loaded = loaded
        return loaded


def _consider(reading: _Reading, path: Path, common: CommonSection, certificates: Sequence[WantedCertificate]) -> None:
    """Note what is no error, but probably not what somebody wants."""
    if common.cmd_enabled and is_open(path, stat.S_IWOTH):
        told = (
            "lets every user of this host run commands as the agent, because the configuration file is "
            f"world-writable. Run: chmod o-w {shlex.quote(str(path))}"
        )
        reading.object(("common", "cmd_enabled"), told)
    reading.warnings += reading.told(notices(common, certificates))
    found = (*typed(reading.document), *objections(common, certificates))
    reading.objections += reading.told(one for one in found if one[0][-1] not in _PASTED)


def _certificates(reading: _Reading, raw: Any, common: CommonSection) -> list[WantedCertificate]:
    found: dict[str, WantedCertificate] = {}
    for steps, wanted in reading.sections("certificate", raw, WantedCertificate):
        for key, message in _within(wanted, common):
            reading.complain((*steps, key) if key else steps, message)
        if wanted.identity in found:  # in the Go original's words
            twice = f"name '{wanted.name}'" if wanted.name else f"issuer '{wanted.issuer}' and domain '{wanted.domain}'"
            reading.complain(steps, f"found multiple certificate config with {twice}")
        found[wanted.identity] = wanted
    return list(found.values())


def _destinations(reading: _Reading, raw: Any) -> dict[str, Destination]:
    found: dict[str, Destination] = {}
    for steps, one in reading.sections("destinations", raw, Destination):
        if one.name in found:
            reading.complain((*steps, "name"), "is already the name of another destination: choose a unique name")
        found[one.name] = one
        program = {"path": one.program, "checksum": one.checksum}
        for (*_, key), message in check([program], allow_unverified=False) if "/" in one.program else ():
            reading.object((*steps, str(key).replace("path", "program")), message)  # it would not be run
    return found


def _ways(
    common: CommonSection, certificates: Sequence[WantedCertificate], destinations: Mapping[str, Destination]
) -> Iterator[Problem]:
    """Check that certificates can get to their destinations."""
    for index, one in enumerate(certificates):
        if unknown := [name for name in one.destinations if name not in destinations]:
            yield (
                ("certificate", index, "destinations"),
                (
                    f"lists '{unknown[0]}', which is not defined: add it to the top-level 'destinations' section, or "
                    "correct the name"
                ),
            )
        if one.device_key and len(one.destinations) != 1:
            yield (
                ("certificate", index, "device_key"),
                ("needs exactly one destination, because each device generates its own key"),
            )
        if one.destinations and common.certificate_dir is None:
            yield (
                ("common", "certificate_dir"),
                ("is missing: certificates are installed there before they are delivered to destinations"),
            )


def _within(wanted: WantedCertificate, common: CommonSection) -> Iterator[tuple[str, str]]:
    """Check the values of one certificate against each other."""
    if wanted.dns_challenge and wanted.http_challenge:
        yield "", "'dns_challenge' and 'http_challenge' are mutually exclusive"
    if problem := _command_trouble(wanted.post_cmd_run, common):
        yield "post_cmd_run", problem
    days = wanted.days or common.cert_days
    if days and wanted.renewal_days:
        longest = parse_window(wanted.renewal_days).earliest
        if longest >= days:
            yield "renewal_days", f"must be below 'days', which is {days}"


def _together(common: CommonSection, vault: VaultConfig | None, path: Path, *, backed: bool) -> Iterator[Problem]:
    """Check sections against each other."""
    folder = common.certificate_dir
    if common.certificate_deploy and folder is None:
        yield ("common", "certificate_dir"), "is missing: 'certificate_deploy: true' installs the files there"
    if folder is not None and folder.resolve() == path.resolve().parent:
        yield ("common", "certificate_dir"), "must not be the directory that contains the configuration file"
    if common.certificate_backup and vault is None and not backed:
        yield ("storage", "vault"), "is missing: 'certificate_backup: true' stores the keys there"
    endings = {getattr(common, key) for key in _EXTENSIONS}
    for key in ("pre_cmd_run", "post_cmd_run"):
        if problem := _command_trouble(getattr(common, key), common):
            yield ("common", key), problem
    if len(endings) < len(_EXTENSIONS):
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
    """Return the warning for an unknown key, which may be one of another section."""
    places = [name for name, section in _SECTIONS.items() if key in keys_of(section)]
    return f"unknown key here; it belongs in '{places[0]}'" if places else unknown_key(key, known)


class _Reading(Reading):
    """Also has the warnings so far."""

    def __init__(self, document: Document) -> None:
        super().__init__(document)
        self.warnings, self.objections, self.unknown = list[Complaint](), list[Complaint](), list[Complaint]()

    def told(self, problems: Iterable[Problem]) -> Iterator[Complaint]:
        return (self.document.complaint(*one) for one in problems)

    def object(self, steps: Steps, message: str) -> None:
        self.objections.append(self.document.complaint(steps, message))

    def known(self, steps: Steps, raw: Any, keys: Iterable[str]) -> dict[str, Any]:
        """Return what a mapping has under these keys; other keys cause a warning."""
        known, found = sorted(keys), self.mapping(steps, raw)
        for key in found:
            if key not in known and not str(key).startswith("x-"):
                self.unknown.append(self.document.complaint((*steps, str(key)), _unknown(key, known)))
        return {key: value for key, value in found.items() if key in known}

    def section(self, steps: Steps, raw: Any, section: type[T]) -> T | None:
        """Read one section; None if it has errors."""
        before, seen = len(self.complaints), len(self.unknown)
        value, problems = structure(self._as_written(steps, self.known(steps, raw, keys_of(section)), section), section)
        for inner, message in problems:
            self.complain((*steps, *inner), message)
        if any(message.startswith("is missing") for _, message in problems):
            self.complaints += self.unknown[seen:]  # it may be there, misspelt
        return value if len(self.complaints) == before else None

    def sections(self, key: str, raw: Any, section: type[T]) -> Iterator[tuple[Steps, T]]:
        """Read a list of sections, and yield those without errors."""
        if not isinstance(raw, list | None):
            self.complain((key,), f"must be a list, not {readers.kind_of(raw)}")
            return
        for index, one in enumerate(raw or ()):
            if (value := self.section((key, index), one, section)) is not None:
                yield (key, index), value

    def _as_written(self, steps: Steps, raw: dict[str, Any], section: type[attrs.AttrsInstance]) -> dict[str, Any]:
        """Return a section with text instead of numbers that are not meant as numbers: 0400 is not 256."""
        read, fields = dict(raw), attrs.fields_dict(section)
        for key, value in raw.items():
            at = (*steps, key)
            if type(value) is not int:
                continue
            if key in MODES and value:
                try:
                    read[key] = mode_as_written(self.document.numbers.get(at, str(value)))
                except ValueError as error:
                    if 0 < value <= _MOST_OPEN:
                        self.object(at, str(error))
                        read[key] = f"{value:04o}"
            elif key in ACCOUNTS:
                read[key] = str(value)
            elif value == 0 and fields[key].default == "":
                self.object(at, "is ignored, since YAML reads it as the number 0, not as text")
        return read


async def has_settled(path: Path, digest: str, clock: Clock) -> bool:
    """Wait until a file has not been written to for a while; return whether it still has this SHA-256 (in hex)."""
    try:
        seen = await trio.to_thread.run_sync(path.stat)
        if not stat.S_ISREG(seen.st_mode):  # a pipe can't be read twice, and whoever writes to it has finished
            return True
        age = clock.now().timestamp() - seen.st_mtime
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


# From here on: what the agent runs with although it does not do what it says, since hosts may depend on it. Most of
# that is refused by `-config-check`. This looks at the host, so it blocks.

_EXTENSIONS = ("certificate_file_ext", "certificate_keyfile_ext", "certificate_ca_file_ext")


def objections(common: CommonSection, certificates: Sequence[WantedCertificate]) -> Iterator[Problem]:
    """Yield all objections to a configuration."""
    for steps, command in _commands(common, certificates):
        if found := command.shell_syntax:
            yield steps, f"contains {found}, {FOR_A_SHELL}"
        if found := command.typographic:
            yield steps, f"contains the typographic character '{found}': replace it with a plain ASCII quote or hyphen"
    for index, one in enumerate(certificates):
        for key, value in attrs.asdict(one).items():
            if isinstance(value, str) and holds_private_key(value):
                yield ("certificate", index, key), PASTED_KEY
        try:
            check_labels(one.labels)
        except InvalidRequest as error:
            yield ("certificate", index, "labels"), str(error)
    if common.certificate_dir is not None:
        yield from _names(common, common.certificate_dir, certificates)
        yield from _accounts(certificates)


def objections_to_deliveries(
    certificates: Sequence[WantedCertificate], destinations: Mapping[str, Destination], *, pull: bool
) -> Iterator[Problem]:
    """Yield what destinations don't take (with `pull`, only the server knows keys), or put where another one is."""
    taken: dict[tuple[str, ...], str] = {}
    for index, one in enumerate(certificates):
        for name in one.destinations:
            if not pull and (why := unfit(destinations[name], one.key_type or DEFAULT_KEY_TYPE)):
                yield ("certificate", index, "key_type"), why
            places = places_of(destinations[name])
            first = [taken.setdefault(place, one.identity) for place in places.values()]
            if other := next((it for it in first if it != one.identity), ""):
                what = f"{other} and {one.identity} overwrite each other at the destination '{name}'"
                remedy = f"give each certificate its own destination with a different {' and '.join(places)}"
                yield ("certificate", index, "destinations"), f"{what}: {remedy}"


def _commands(common: CommonSection, certificates: Sequence[WantedCertificate]) -> Iterator[tuple[Steps, Command]]:
    texts: list[tuple[Steps, str]] = [
        (("common", one), getattr(common, one)) for one in ("pre_cmd_run", "post_cmd_run")
    ]
    texts += [(("certificate", index, "post_cmd_run"), one.post_cmd_run) for index, one in enumerate(certificates)]
    return ((steps, Command(text=text, timeout=0, shell=common.cmd_shell)) for steps, text in texts if text)


def notices(common: CommonSection, certificates: Sequence[WantedCertificate]) -> Iterator[Problem]:
    """Yield what is missing on this host: programs, and ways for services to the files."""
    for steps, command in _commands(common, certificates):
        if common.cmd_enabled and (trouble := command.trouble()):
            yield steps, trouble
    if common.certificate_dir is None:
        return
    kept = kept_by_containers(common.certificate_dir)
    if why := next((kept[one.identity] for one in certificates if one.identity in kept), ""):
        yield ("common", "certificate_plain_files"), why
    wildcards = [one.identity for one in certificates if "*" in one.identity]
    files = [str(path) for one in wildcards for path in paths_of(common, one).every()]
    for steps, command in _commands(common, certificates):
        if path := next(filter(command.expands, files), ""):
            yield (
                steps,
                (
                    f"contains {path}, which the shell expands as a pattern that can match other files: put the path "
                    "in single quotes"
                ),
            )
    mode, told = common.certificate_dir_perm, set()
    # For folders, certificates differ in nothing but these; the first of each kind is enough.
    kinds = {(one.owner, one.group, "" if one.name else one.issuer): one for one in reversed(certificates)}
    for one in kinds.values():
        paths = paths_of(common, one.identity)
        with suppress(OSError):
            told |= {str(folder) for folder in differing_folders(paths, mode) if not folder.ours}
            if (one.owner or one.group) and (closed := _closed(paths, one, mode)):
                hint = (
                    "set 'certificate_dir_perm: 0711' in 'common', or, if the agent did not create that directory, "
                    "change its mode"
                )
                steps = ("certificate", certificates.index(one), "owner" if one.owner else "group")
                yield steps, f"can't read the certificate's files without access to the directory {closed}: {hint}"
    for folder in sorted(told):
        remedy = "run chmod on the directory, or change this setting"
        yield (
            ("common", "certificate_dir_perm"),
            (f"{folder}. The agent did not create that directory and leaves its mode unchanged: {remedy}"),
        )


def _closed(paths: Paths, wanted: WantedCertificate, mode: int | None) -> Path | None:
    """Return the folder that keeps the owner or the group of the files from reading them."""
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
    if trouble := unexpanded(folder):
        yield ("common", "certificate_dir"), trouble
    if common.certificate_dir_perm is not None and common.certificate_dir_perm & OWNER_MAY != OWNER_MAY:
        why = "does not give the owner full access, which makes the directory unusable: use a mode such as 0700 or 0711"
        yield ("common", "certificate_dir_perm"), why
    for key in _EXTENSIONS:
        ending: str = getattr(common, key)
        if ending[0].isalnum():
            yield (
                ("common", key),
                (f"must begin with a dot, as in '.{ending}', because it is appended directly to the file name"),
            )
    places = {one.identity: index for index, one in enumerate(certificates)}
    for identity, why in clashes(common, places).items():
        yield ("certificate", places[identity]), why
    possible = paths_of(common, "any").formats
    for index, one in enumerate(certificates):
        for kind in filterfalse(possible.__contains__, one.formats):
            yield (
                ("certificate", index, "formats"),
                (
                    f"'{kind}' would overwrite the certificate, key or CA file, which has the same extension: change "
                    "the certificate_*_ext setting in 'common'"
                ),
            )


def _accounts(certificates: Sequence[WantedCertificate]) -> Iterator[Problem]:
    for index, one in enumerate(certificates):
        for key, asked in (("owner", Ownership(owner=one.owner)), ("group", Ownership(group=one.group))):
            try:
                asked.ids()
            except LookupError as error:
                yield ("certificate", index, key), str(error)


# The fourth field is what has been mounted, as a path in its file system.
_MOUNTED = re.compile(rf"^\S+ \S+ \S+ \S*/{re.escape(VERSIONS)}/(\S+\.d)/(\d+)/", re.MULTILINE)


def kept_by_containers(folder: Path) -> Mapping[str, str]:
    """Return what helps where a container has an earlier version of a certificate, by identity. It blocks."""
    store, found, seen = folder / VERSIONS, set[tuple[str, str]](), set[Path]()
    for process in Path("/proc").glob("[0-9]*") if store.is_dir() else ():
        with suppress(OSError):  # it has ended, or is not ours to look at
            if (view := (process / "ns/mnt").readlink()) not in seen:
                found.update(_MOUNTED.findall((process / "mountinfo").read_text("utf-8", "replace")))
                seen.add(view)
    current = {name: store / name / CURRENT for name, _ in found}
    what = "a container has mounted a single file of {}, and still sees an earlier version"
    remedy = "set 'certificate_plain_files: true' in 'common', wait for a run, and restart the container"
    return {
        (identity := name.removesuffix(".d")): f"{what.format(identity)}: {remedy}"
        for name, version in found
        if current[name].is_symlink() and current[name].resolve().name != version
    }
