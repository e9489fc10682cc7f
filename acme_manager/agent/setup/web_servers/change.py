"""Plans a change to a web server's files, and predicts the result for each name."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from difflib import unified_diff
from fnmatch import fnmatchcase
from functools import partial
from io import FileIO
from pathlib import Path
from typing import TypeVar

import msgspec

from acme_manager.agent.host.listeners import find_listeners_outside_unit, find_main_process, list_worker_processes
from acme_manager.agent.setup.web_servers.key_types import NameMatch, NewCertificate, SiteCertificate, find_best_match
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.setup.web_servers.root_only import require_writable_only_by_root
from acme_manager.agent.setup.web_servers.routing import (
    Address,
    Listener,
    NameOutcome,
    choose_local_address,
    compare_listeners,
)
from acme_manager.agent.verification.web_servers import WebServerConfigCache
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import Directive, ServerSites
from acme_manager.agent.web_config.site_roles import is_generated_file
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import (
    SYSTEMD_RUNTIME_DIR,
    HostCommandFailed,
    find_executable,
    run_host_command,
)
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.service_snippets import WebServerSnippet

_Result = TypeVar("_Result")

_SYSTEMD_UNIT_DIR = Path("/usr/lib/systemd/system")
_DIRECTIVE_INDENTATION = re.compile(r"^[ \t]*(?=[^\s#}])(?!</)", re.MULTILINE)
_DEFAULT_INDENTATION = "    "
_DIFF_STEP_CHARACTERS = 1 << 16  # at least that much context stays around a change
_MAX_SHOWN_GROWTH_CHARACTERS = 8 << 20
_CHECKED_READINGS: dict[str, tuple[Path, ConfigReadings]] = {}  # by program, with its main file
RELOAD_IF_RUNNING = "try-reload-or-restart"  # a stopped web server reads its files when it starts


class WebServerRefused(AcmeManagerError):
    """The web server can't be configured automatically; the message says why."""


def explain_generated_file(path: Path, text: str) -> str:
    """Return why a generated file is not edited; empty for other files."""
    return f"another program generates {path}, and would overwrite the change" if is_generated_file(text) else ""


class ConfigFileEdit(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a file before and after a change. An empty text stands for a missing file."""

    path: Path
    before: str
    after: str
    copied_from: Path | None = None
    mode: int = 0o644  # of a new file; the web server may start as another user

    @property
    def diff(self) -> str:
        """The changed lines, with one line of context. A copy's text is not shown, because it may have secrets."""
        if self.copied_from:
            return f"(a new copy of {self.copied_from})"
        if len(self.after) - len(self.before) > _MAX_SHOWN_GROWTH_CHARACTERS:
            added_count = self.after.count("\n") - self.before.count("\n")
            return f"({added_count} new lines, which are too many to show)"
        old, new = map(str.splitlines, _trim_common_ends(self.before, self.after))
        return "\n".join(line for line in list(unified_diff(old, new, lineterm="", n=1))[2:] if line[:2] != "@@")


def _trim_common_ends(before: str, after: str) -> tuple[str, str]:
    """Return two versions of a large file without most of the text that both have at the start and at the end."""
    step = _DIFF_STEP_CHARACTERS
    length = min(len(before), len(after))
    head = 0
    while head + 2 * step <= length and after.startswith(before[head : head + 2 * step], head):
        head += step
    tail = 0
    while head + tail + 3 * step <= length and after.endswith(
        before[len(before) - tail - 2 * step : len(before) - tail], 0, len(after) - tail
    ):
        tail += step
    return before[head : len(before) - tail], after[head : len(after) - tail]


class Replacement(msgspec.Struct, frozen=True):
    """The text that replaces the characters between two offsets."""

    start: int
    end: int
    text: str


def get_newline(text: str) -> str:
    """Return the line end that most lines of a file's text have."""
    return "\r\n" if 2 * text.count("\r\n") > text.count("\n") else "\n"


def convert_newlines(text: str, newline: str = "\n") -> str:
    """Return a text with one kind of line end."""
    return text.replace("\r\n", "\n").replace("\n", newline)


def get_body_indentation(text: str, block: Directive) -> str:
    """Return the indentation of the directives in a block of a text."""
    indentation = _DIRECTIVE_INDENTATION.search(text, block.body_start, block.end)
    return indentation[0] if indentation else _DEFAULT_INDENTATION


def apply_replacements(text: str, replacements: Iterable[Replacement]) -> str:
    """Return the text with replacements that don't overlap. Insertions at the same offset keep their order."""
    parts = []
    offset = 0
    for replacement in sorted(dict.fromkeys(replacements), key=lambda item: (item.start, item.end)):
        parts += [text[offset : replacement.start], replacement.text]
        offset = replacement.end
    return "".join([*parts, text[offset:]])


def build_file_edits(
    files: ConfigFiles, replacements_by_file: Mapping[Path, Iterable[Replacement]]
) -> Sequence[ConfigFileEdit]:
    """Return the edits that make these replacements, with each file's own line ends. Omits unchanged files."""
    edits = []
    for path, replacements in replacements_by_file.items():
        before = files.read_text(path) if files.exists(path) else ""
        newline = get_newline(before)
        converted = (Replacement(item.start, item.end, convert_newlines(item.text, newline)) for item in replacements)
        edits.append(ConfigFileEdit(path=path, before=before, after=apply_replacements(before, converted)))
    return [edit for edit in edits if edit.after != edit.before]


def merge_edits(edits: Iterable[ConfigFileEdit]) -> Sequence[ConfigFileEdit]:
    """Return one edit for each file, with the effect of these consecutive edits."""
    merged: dict[Path, ConfigFileEdit] = {}
    for edit in edits:
        merged[edit.path] = msgspec.structs.replace(merged.get(edit.path, edit), after=edit.after)
    return list(merged.values())


class PlannedConfigFiles(ConfigFiles):
    """A configuration as it will be after some edits. Consecutive plans share their `readings`."""

    def __init__(self, edits: Iterable[ConfigFileEdit] = (), readings: ConfigReadings | None = None) -> None:
        super().__init__()
        self.edits = list(edits)
        self._texts = {edit.path: edit.after for edit in self.edits}
        self._readings = readings or ConfigReadings()

    def with_edits(self, edits: Iterable[ConfigFileEdit]) -> PlannedConfigFiles:
        """Return the configuration after further edits."""
        return PlannedConfigFiles([*self.edits, *edits], self._readings)

    def share_readings_of(self, other: PlannedConfigFiles) -> None:
        """From now on, use the readings of other files that have the same edits and texts."""
        self._texts = other._texts
        self._readings = other._readings

    def read_once(self, key: Hashable, read: Callable[[], _Result], /) -> _Result:
        """Return the result of `read`, which is called again only after an edit of a file that it has used."""
        self._readings.use_planned_texts(self._texts)
        return self._readings.read_once(key, read)

    def exists(self, path: Path) -> bool:
        """Return True if a file or folder exists, or is planned."""
        exists_on_disk = super().exists
        return self.read_once(
            ("exists", path), lambda: exists_on_disk(path) or bool(self._readings.get_planned_text(path))
        )

    def is_folder(self, path: Path) -> bool:
        """Return True if the path leads to a folder."""
        return self.read_once(("is folder", path), partial(super().is_folder, path))

    def list_folder(self, folder: Path, pattern: str = "*") -> list[Path]:
        """Return the sorted entries that match a pattern, as far as the readings show them.

        A new file counts only beside other matches. The files of redirects and routes each have their own pattern.
        """
        list_on_disk = super().list_folder
        entries = self.read_once(("entries", folder, pattern), lambda: frozenset(list_on_disk(folder, pattern)))
        if entries:
            new_files = self._readings.get_planned_files(folder) - entries
            entries |= {file for file in new_files if fnmatchcase(file.name, pattern)}
        return sorted(self._readings.select_visible(entries), key=str)

    def expand(self, pattern: Path) -> list[Path]:
        """Return the sorted paths that match a shell pattern."""
        return list(self.read_once(("matches", pattern), partial(self._find_matches, pattern)))

    def read_text(self, path: Path) -> str:
        """Return a file's planned text."""
        return self.read_once(("text", path), partial(self._load_text, path))

    def record_access(self, path: Path, fingerprint: object, /) -> None:
        """Let the readings notice a later change of a file."""
        self._readings.record_fingerprint(path, fingerprint)

    def _load_text(self, path: Path) -> str:
        text = self._readings.get_planned_text(path)
        return super().read_text(path) if text is None else text


class WebServerConfigChange(msgspec.Struct, frozen=True, kw_only=True):
    """The edits that make a web server use a certificate, and the `host:port` at which it then serves it.

    `modules` are Apache modules to enable. `previous` lists the certificates that the changed sites had.
    """

    edits: Sequence[ConfigFileEdit]
    check: str = ""
    modules: Sequence[str] = ()
    previous: Sequence[SiteCertificate] = ()
    outcomes: Sequence[NameOutcome] = ()
    left_out: Mapping[str, str] = {}  # why the user has to configure a name, by name
    needs_manual_route: Collection[str] = ()  # the names in `left_out` that only lack the lines of a challenge route
    redirected_names: Sequence[str] = ()  # that the edits redirect to HTTPS
    warnings: Sequence[str] = ()

    @property
    def undoable_edits(self) -> Sequence[ConfigFileEdit]:
        """The edits that an undo reverts. Copied files stay, because other sites may use them by then."""
        return [edit for edit in self.edits if not edit.copied_from]

    @property
    def served_files(self) -> frozenset[Path]:
        """The certificate files that the web server serves for any of their names after the change."""
        return frozenset(
            certificate.path
            for outcome in self.outcomes
            for certificate in outcome.after
            if is_name_covered(certificate.names, outcome.name)
        )

    @property
    def newly_covered_names(self) -> Sequence[str]:
        """The names that get a certificate, and had none at any address, not even an expired certificate."""
        covered_before = {outcome.name for outcome in self.outcomes if outcome.was_covered}
        return sorted({outcome.name for outcome in self.outcomes if outcome.is_covered} - covered_before)

    def list_files_beside(self, file: Path) -> frozenset[Path]:
        """Return the certificate files that any name gets together with this file after the change."""
        shared = (outcome for outcome in self.outcomes if outcome.gets_file(file))
        return frozenset(certificate.path for outcome in shared for certificate in outcome.after)


class WebServerDriver(msgspec.Struct, frozen=True, kw_only=True):
    """Detects, configures and reloads one kind of web server.

    The test command validates the configuration, and `reload_command` is for hosts without systemd. `process_names` are
    the names of the process and the service, which differ between systems. `plan_edits` returns the change that serves
    a certificate, and `read_listeners` predicts what a configuration serves. `list_code_files` reads the whole
    configuration, and returns the modules and scripts that the web server loads. Only a web server whose
    configuration can include other files has `read_sites`.
    """

    kind: WebServerSnippet
    program: str
    process_names: Sequence[str]
    build_test_command: Callable[[], Sequence[str]]
    reload_command: Sequence[str]
    locate_main_file: Callable[[], Path]  # of the configuration that is edited, tested and reloaded
    plan_edits: Callable[[PlannedConfigFiles, NewCertificate], WebServerConfigChange]
    read_listeners: Callable[[ConfigFiles, NewCertificate], Mapping[Address, Listener]]
    list_code_files: Callable[[ConfigFiles], Iterable[Path]]
    read_sites: Callable[[ConfigFiles], ServerSites] | None = None
    helper_programs: Sequence[str] = ()  # other programs that the commands run
    reload_signal: signal.Signals | None = None  # for a main process that runs outside the systemd unit
    validating_reload_arguments: str = ""  # with which the program sends its reload signal only for valid files
    shares_ports: bool = False  # a new site can use any port that the web server has already opened

    @property
    def is_installed(self) -> bool:
        """Whether the web server is installed on this host."""
        return find_executable(self.program) is not None

    @property
    def is_running(self) -> bool:
        """Whether a process of the web server is running on this host."""
        pids = filter(str.isdecimal, os.listdir("/proc"))  # noqa: PTH208 much faster
        return any(_read_process_name(pid) in self.process_names for pid in pids)

    def build_reload_command(self, systemctl_verb: str = "reload") -> Sequence[str]:
        """Return the command that makes the web server reload its configuration."""
        if not SYSTEMD_RUNTIME_DIR.is_dir():
            return self.reload_command
        shipped = (name for name in self.process_names if (_SYSTEMD_UNIT_DIR / f"{name}.service").exists())
        return ["systemctl", systemctl_verb, next(shipped, self.process_names[0])]

    def plan_change(
        self, new: NewCertificate, earlier_edits: Sequence[ConfigFileEdit] = (), readings: ConfigReadings | None = None
    ) -> WebServerConfigChange:
        """Return the change that serves a certificate, with the outcome for every name. Raises AcmeManagerError.

        The change builds on `earlier_edits`, which were planned for other certificates with the same `readings`.
        """
        readings = readings or ConfigReadings()
        if not earlier_edits:
            self.require_safe_once(readings)
        change = self.plan_edits(PlannedConfigFiles(earlier_edits, readings), new)
        for edit in change.edits:
            if is_generated_file(edit.before):
                raise WebServerRefused(explain_generated_file(edit.path, edit.before))
        outcomes = self.predict_outcomes(change.edits, new, earlier_edits, readings)
        served = [outcome for outcome in outcomes if outcome.gets_file(new.file) and new.match(outcome.name)]
        if change.edits and not served:
            raise WebServerRefused(f"another site answers for {new.names[0]}, and hides the site of that name")
        self._require_intended_outcomes(outcomes, new, change.left_out)
        addresses = [outcome.address for outcome in served if outcome.address[1] and not outcome.proxy_protocol]
        previous = [certificate for certificate in dict.fromkeys(change.previous) if certificate.path != new.file]
        return msgspec.structs.replace(
            change, previous=previous, outcomes=outcomes, check=choose_local_address(addresses)
        )

    def predict_outcomes(
        self,
        edits: Sequence[ConfigFileEdit],
        new: NewCertificate,
        earlier_edits: Sequence[ConfigFileEdit] = (),
        readings: ConfigReadings | None = None,
    ) -> Sequence[NameOutcome]:
        """Return what each name gets before and after some edits. Raises WebServerRefused and WebConfigUnreadable."""
        readings = readings or ConfigReadings()
        before = self.read_listeners(PlannedConfigFiles(earlier_edits, readings), new)
        after = self.read_listeners(PlannedConfigFiles([*earlier_edits, *edits], readings), new) if edits else before
        certificates = (*new.earlier, new) if readings.has_all_sites else (new,)
        names = [name for certificate in certificates for name in certificate.names]
        return [outcome for outcome in compare_listeners(before, after, names) if outcome.name not in new.dropped_names]

    def _require_intended_outcomes(
        self, outcomes: Sequence[NameOutcome], new: NewCertificate, left_out: Collection[str]
    ) -> None:
        """Raise WebServerRefused if a name gets a worse certificate, and Conflict if --replace has no effect."""
        certificate = new.read_certificate(new.file)
        for outcome in outcomes:
            exact_file = outcome.find_overriding_file(certificate) if new.replaces_exact else None
            if exact_file and outcome.name not in left_out:
                raise Conflict(
                    f"--replace can't switch {outcome.name} to the wildcard, because {self.kind.name} would still "
                    f"serve {exact_file}: run the install command without --replace, and then remove that file, and "
                    "any SNI filter for that name, from the web server's configuration"
                )
            if outcome.before == outcome.after:
                continue
            if outcome.breaks_name:
                raise WebServerRefused(
                    f"{outcome.name} would lose its certificate {outcome.before[0].path}: give that name its own "
                    "site, or add the name to the new certificate"
                )
            had_exact = find_best_match(outcome.before, outcome.name) is NameMatch.EXACT
            if had_exact and find_best_match(outcome.after, outcome.name) is not NameMatch.EXACT:
                raise WebServerRefused(
                    f"the wildcard would displace {outcome.before[0].path}, the certificate for {outcome.name}: give "
                    "that name its own site with that certificate"
                )

    def require_safe_programs(self) -> None:
        """Raise WritableByOtherUser unless only root can change the programs."""
        programs = map(find_executable, (self.program, *self.process_names, *self.helper_programs))
        require_writable_only_by_root(self.kind.name, [Path(program) for program in programs if program])

    def require_safe_to_run(self, edits: Sequence[ConfigFileEdit]) -> ConfigReadings:
        """Raise WritableByOtherUser unless only root can change the programs, and the configuration with the edits.

        Returns what the check has read.
        """
        self.require_safe_programs()
        readings = ConfigReadings() if edits else self.resume_readings()
        if not readings.loaded_paths:
            readings = ConfigReadings()  # earlier results would hide the paths that they have used
            files = PlannedConfigFiles(edits, readings)
            code_files = list(self.list_code_files(files))
            readings.loaded_paths = sorted(
                {*files.accessed_paths, *code_files, *(edit.path for edit in edits)}, key=str
            )
        require_writable_only_by_root(self.kind.name, readings.loaded_paths)
        readings.is_safe_to_run = not edits
        if self.read_sites and not edits:
            _CHECKED_READINGS[self.program] = self.locate_main_file(), readings
        return readings

    def resume_readings(self) -> ConfigReadings:
        """Return the readings of the last check without edits if no file has changed since, or else empty readings.

        A command observes the host again after each step, and most steps change no file of the web server. The caller
        has checked that the programs are safe to run.
        """
        if self.program in _CHECKED_READINGS:
            main_file, readings = _CHECKED_READINGS[self.program]
            if main_file == self.locate_main_file() and not readings.have_files_changed():
                readings.start_observation()
                return readings
            del _CHECKED_READINGS[self.program]
        return ConfigReadings()

    def require_safe_once(self, readings: ConfigReadings) -> None:
        """Check the unedited files as `require_safe_to_run` does, unless they have passed for these readings."""
        if not readings.is_safe_to_run:
            self.require_safe_to_run(())
            readings.is_safe_to_run = True

    def test_configuration(self) -> None:
        """Have the web server validate its configuration. Raises HostCommandFailed."""
        run_host_command(self.build_test_command())

    def test_and_reload(
        self, systemctl_verb: str = RELOAD_IF_RUNNING, before_reload: Callable[[], object] = lambda: None
    ) -> None:
        """Validate the configuration, and reload the web server. Raises HostCommandFailed.

        A web server that runs outside its systemd unit gets a signal. systemd would not reload that instance, and a
        start of the unit would fail at the ports, and destroy the PID file. `before_reload` follows the test, which
        can take seconds, and may raise an error to prevent the reload.
        """
        command = self.build_reload_command(systemctl_verb)
        if command[0] == "systemctl" and self._reload_outside_unit(command[-1], before_reload):
            return
        if not self._is_validated_by(command):
            self.test_configuration()
        before_reload()
        try:
            run_host_command(command)
        except HostCommandFailed:
            self.test_configuration()  # unlike systemctl, the test names the line that is wrong
            raise

    def _reload_outside_unit(self, unit: str, before_reload: Callable[[], object]) -> bool:
        """Reload the instance that uses the main file outside the unit. Return False if there is no such instance."""
        if self.reload_signal is None:
            return False
        configs = WebServerConfigCache().read_configs(find_listeners_outside_unit(self.process_names, unit))
        for listener, config in configs.items():
            main_process = find_main_process(listener)
            real_paths = map(os.path.realpath, config.files.accessed_paths)
            if main_process is None or os.path.realpath(self.locate_main_file()) not in real_paths:
                continue
            pid = int(main_process[0].name)
            if not list_worker_processes(listener):
                raise HostCommandFailed(
                    f"{self.kind.name} can't be reloaded, because it runs outside its systemd unit and without a "
                    f"master process: run `sudo kill {pid}`, and then `sudo systemctl start {unit}`"
                )
            self.test_configuration()
            before_reload()
            try:
                os.kill(pid, self.reload_signal)
            except OSError as error:
                raise HostCommandFailed(f"{self.kind.name} (PID {pid}) can't be reloaded: {error.strerror}") from None
            return True
        return False

    def _is_validated_by(self, command: Sequence[str]) -> bool:
        """Return True if systemd reloads the running service with a command that first loads all files itself."""
        if not (self.validating_reload_arguments and command[0] == "systemctl"):
            return False
        properties = run_host_command(["systemctl", "show", "--property=ActiveState,ExecReload", command[-1]])
        return "ActiveState=active" in properties.splitlines() and self.validating_reload_arguments in properties


def _read_process_name(pid: str) -> str:
    """Return a process's name; empty if the process has exited. A container without init keeps such zombies."""
    try:
        with FileIO(f"/proc/{pid}/stat") as file:
            pid_and_name, _, fields = file.readall().decode(errors="replace").rpartition(") ")
    except OSError:
        return ""
    return "" if fields.startswith("Z") else pid_and_name.partition("(")[2]


def read_text_losslessly(path: Path) -> str:
    """Return a file's text, preserving its line endings and any bytes that are not UTF-8."""
    return path.read_bytes().decode("utf-8", "surrogateescape")
