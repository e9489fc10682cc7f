"""Finds out whether the running web servers have loaded their files as they are now. Everything here blocks.

No web server tells what it has loaded. So the first observation after a reload compares the files' times with the time
of the reload, and stores a digest of the files. Until the next reload, only the content counts: a `chmod`, a `touch` or
a step of the clock changes nothing. The edits of automatic sync itself are no drafts: see `own_changes.py`.
"""

from __future__ import annotations

import hashlib
import os
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import msgspec
from msgspec.structs import replace

from acme_manager.agent.automatic_sync.own_changes import (
    FileDigests,
    OwnChange,
    compute_file_digest,
    load_own_changes,
    save_own_changes,
)
from acme_manager.agent.files.folders import lock_folder, write_text_durably
from acme_manager.agent.files.layout import RELOADS_FILE_PREFIX
from acme_manager.agent.hooks.rejected_reloads import find_reload_error
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.host.listeners import (
    TcpListener,
    find_main_process,
    find_tcp_listeners,
    get_oldest_worker,
    measure_seconds_since_reload,
)
from acme_manager.agent.site_changes.blocks import APACHE, HAPROXY, NGINX
from acme_manager.agent.verification.web_servers import WebServerConfig, WebServerConfigCache
from acme_manager.agent.web_config.apache import APACHE_PROCESS_NAMES
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import WebConfigUnreadable
from acme_manager.agent.web_config.nginx import walk_configuration
from acme_manager.common.util.clock import SystemClock

_CLOCK_SAMPLES = 3
_PROCESS_CLOCK_TICK_SECONDS = 0.01  # the kernel rounds a process's start time down
_NGINX_FILES: dict[Path, ConfigFiles] = {}  # by main file


class WebServerReload(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about a web server's last reload.

    `generation` tells one reload from the next. `loaded_digest` is empty if the files have changed before anything has
    observed the reload. `edited_since` is the Unix time from which the files have had drafts, or 0.
    `main_process_reads` stays the same until the main process reads the files again; empty if unknown.
    """

    web_server: str  # "nginx", "apache" or "haproxy"
    generation: str
    loaded_digest: str
    loaded_files: FileDigests = {}
    edited_since: float = 0
    has_own_edits: bool = False  # only the unfinished change of automatic sync is not loaded
    deletion_times: Mapping[bytes, float] = {}  # the latest Unix time at which each loaded file was deleted
    main_process_reads: str = ""
    rejection: str = ""  # the error with which the web server has refused to load the drafts
    rejected_digest: str = ""


class RunningWebServers(msgspec.Struct, frozen=True, kw_only=True):
    """One observation of the web servers outside containers.

    `digest` covers the files of all web servers. The content or the time of one of the `reload_signals` changes with
    each reload.
    """

    reloads: Mapping[str, WebServerReload]  # by main file
    digest: str
    reload_signals: Sequence[Path]

    def list_unloaded(self) -> list[str]:
        """Return the web servers whose files have drafts: a person's edits that nobody has reloaded."""
        return [reload.web_server for reload in self.reloads.values() if reload.edited_since]


def observe_web_servers(folder: Path, configs: WebServerConfigCache) -> RunningWebServers:
    """Compare the files with the last reloads, and store the result in the certificate folder. Raises OSError."""
    listeners_by_config = defaultdict[WebServerConfig, list[TcpListener]](list)
    local_listeners = [listener for listener in find_tcp_listeners() if not listener.service.container]
    for listener, config in configs.read_configs(local_listeners).items():
        if config.files.accessed_paths:
            listeners_by_config[config].append(listener)
    stored = load_reloads(folder)
    own_changes = load_own_changes(folder)
    reloads = {}
    digests = []
    signals = list[Path]()
    for config, listeners in listeners_by_config.items():
        main_file = str(config.files.accessed_paths[0])
        server = _RunningServer(config, listeners)
        reloads[main_file] = server.compare(stored.get(main_file), own_changes, SystemClock().now().timestamp())
        digests.append(server.digest)
        signals += server.list_reload_signals()
    if reloads != stored:
        with lock_folder(folder):  # the agent's service and a run may write at the same time
            write_text_durably(_get_path(folder), msgspec.json.encode(reloads).decode())
    return RunningWebServers(reloads=reloads, digest=compute_digest(sorted(digests)), reload_signals=signals)


def load_reloads(folder: Path) -> Mapping[str, WebServerReload]:
    """Return the last observation, by main file; empty if the file is missing or damaged. Raises OSError."""
    try:
        return msgspec.json.decode(_get_path(folder).read_bytes(), type=dict[str, WebServerReload])
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return {}


def forget_reloads(folder: Path) -> None:
    """Delete the last observation, and the records of unfinished changes. Raises OSError."""
    save_own_changes(folder, {})
    _get_path(folder).unlink(missing_ok=True)


def compute_digest(texts: Iterable[str]) -> str:
    """Return the SHA-256 of some texts, which may have bytes that are not UTF-8."""
    digest = hashlib.sha256()
    for index, text in enumerate(texts):  # without a joined copy of large files
        digest.update(b"\0" if index else b"")
        digest.update(text.encode("utf-8", "surrogateescape"))
    return digest.hexdigest()


def _get_path(folder: Path) -> Path:
    return folder / f"{RELOADS_FILE_PREFIX}{get_reported_host_name()}.json"


class _RunningServer:
    """One instance of a web server, with the files of its configuration. Certificate files don't count."""

    def __init__(self, config: WebServerConfig, listeners: Sequence[TcpListener]) -> None:
        self._listener = min(listeners, key=get_oldest_worker)
        self._name = _get_web_server_name(self._listener.program)
        self._pid_file = config.server_sites.pid_file if config.server_sites else None
        files = config.files
        if self._name == NGINX:  # the reading of sites skips the includes in `location` and `stream`
            files = _read_all_nginx_files(config.files.accessed_paths[0])
        self._files = files
        certificate_files = {file for site in config.sites for file in site.certificate_files}
        self._texts = {path: text for path, text in files.texts.items() if path not in certificate_files}
        self._folders = [path for path in files.accessed_paths if path not in self._texts and path.is_dir()]
        paths = sorted(self._texts, key=str)
        self.digest = compute_digest(part for path in paths for part in (str(path), self._texts[path]))

    @cached_property
    def _file_digests(self) -> FileDigests:
        return {
            bytes(path): compute_file_digest(text.encode("utf-8", "surrogateescape"))
            for path, text in self._texts.items()
        }

    def compare(
        self, last: WebServerReload | None, own_changes: Mapping[str, OwnChange], unix_now: float
    ) -> WebServerReload:
        """Return the reload, with the time since which the files have had drafts."""
        generation, reload_time = self._identify_reload()
        reads = self._count_main_process_reads()
        if last and reads and reads == last.main_process_reads:  # any new worker only replaces a crashed worker
            last = replace(last, generation=generation)
        reload = self._compare_files(last, own_changes, generation, reload_time, unix_now)
        earlier = last if last and last.generation == generation else reload
        # The count of a reload that is under way must not make that reload's workers look like replacements.
        is_loaded = reload.loaded_digest == self.digest
        if not is_loaded or (reads != earlier.main_process_reads and self._files.have_changed()):
            reads = earlier.main_process_reads
        rejection = self._find_rejection(earlier) if reload.edited_since else ""
        rejected_digest = self.digest if rejection else ""
        return replace(reload, main_process_reads=reads, rejection=rejection, rejected_digest=rejected_digest)

    def _compare_files(
        self,
        last: WebServerReload | None,
        own_changes: Mapping[str, OwnChange],
        generation: str,
        reload_time: float,
        unix_now: float,
    ) -> WebServerReload:
        if last and last.generation == generation:
            loaded_digest = last.loaded_digest
        elif not _has_edit_since(self._texts, self._folders, reload_time):
            loaded_digest = self.digest
        else:
            loaded_digest = ""
        reload = WebServerReload(web_server=self._name, generation=generation, loaded_digest=loaded_digest)
        if loaded_digest == self.digest:
            return replace(reload, loaded_files=self._file_digests)
        own_change = own_changes.get(self._name)
        if last and last.generation == generation:
            if own_change and last.loaded_files and own_change.explains(last.loaded_files, self._file_digests):
                return replace(reload, loaded_files=last.loaded_files, has_own_edits=True)
            return replace(
                reload,
                loaded_files=last.loaded_files,
                edited_since=last.edited_since or unix_now,
                deletion_times=self._find_deletion_times(last),
            )
        if own_change and last and not self._has_draft_since(reload_time, own_change, last):
            return replace(reload, loaded_files=self._file_digests, has_own_edits=True)
        return replace(reload, edited_since=unix_now)

    def _count_main_process_reads(self) -> str:
        """Return the identity of nginx's master process, with the bytes that it has read; empty for other programs.

        The master process reads only at a reload. Apache has its PID file, and HAProxy replaces no crashed worker.
        """
        main_process = find_main_process(self._listener) if self._name == NGINX else None
        if main_process:
            folder, start_time = main_process
            with suppress(OSError):  # the counters of the whole process include those of its exited workers
                read_bytes, _, _ = (folder / "task" / folder.name / "io").read_text().partition("\n")
                return f"{folder.name}@{start_time} {read_bytes}"
        return ""

    def _find_rejection(self, earlier: WebServerReload) -> str:
        """Return the error of a reload since the last edit. The error is kept, because a busy log soon loses it."""
        error = ""
        with suppress(OSError):  # a file was deleted just now
            edit_times = (path.stat().st_ctime for path in (*self._texts, *self._folders))
            error = find_reload_error(self._listener, max(edit_times, default=0))
        return error or (earlier.rejection if earlier.rejected_digest == self.digest else "")

    def list_reload_signals(self) -> Sequence[Path]:
        """Return Apache's PID file, or else the kernel's list of the main process's children."""
        if self._pid_file:
            return [self._pid_file]
        main_process = find_main_process(self._listener)
        return [main_process[0] / "task" / main_process[0].name / "children"] if main_process else []

    def _has_draft_since(self, unix_time: float, own_change: OwnChange, last: WebServerReload) -> bool:
        """Return True if more than the agent's own change may have followed a reload."""
        for name, deletion_time in self._find_deletion_times(last).items():
            if deletion_time > unix_time and not own_change.may_have_written(Path(os.fsdecode(name)), None):
                return True
        digests = self._file_digests
        files = [path for path in self._texts if not own_change.may_have_written(path, digests[bytes(path)])]
        try:
            folders = [folder for folder in self._folders if not own_change.may_have_changed_last(folder)]
        except OSError:  # a folder was deleted just now
            return True
        return _has_edit_since(files, folders, unix_time)

    def _find_deletion_times(self, last: WebServerReload) -> Mapping[bytes, float]:
        """Return, for each loaded file that is gone, its folder's time at the first observation without the file.

        The time is too late if the agent has written to the folder before that observation.
        """
        times = {}
        for name in last.loaded_files.keys() - self._file_digests.keys():
            path = Path(os.fsdecode(name))
            if not path.exists():
                times[name] = last.deletion_times.get(name) or _read_folder_time(path.parent)
        return times

    def _identify_reload(self) -> tuple[str, float]:
        """Return the generation and the Unix time of the last reload.

        Apache replaces its workers also without a reload, but writes its PID file only at a reload. For nginx, the
        replacement of all workers after a crash gives a new generation too, which only an earlier observation reveals.
        """
        if self._pid_file:
            with suppress(OSError):
                status = self._pid_file.stat()
                return str(status.st_mtime_ns), status.st_mtime
        start_ticks, pid = get_oldest_worker(self._listener)
        start_time = min(self._estimate_start_time() for _ in range(_CLOCK_SAMPLES))
        return f"{pid}@{start_ticks}", start_time + _PROCESS_CLOCK_TICK_SECONDS

    def _estimate_start_time(self) -> float:
        """Return the oldest worker's start as a Unix time. A pause between the two clocks makes the result too late."""
        age_seconds = measure_seconds_since_reload(self._listener)
        return SystemClock().now().timestamp() - age_seconds


def _read_all_nginx_files(main_file: Path) -> ConfigFiles:
    """Return the files of an nginx configuration, which are read again only after a change."""
    files = _NGINX_FILES.get(main_file)
    if files is None or files.have_changed():
        files = ConfigFiles()
        _NGINX_FILES.pop(main_file, None)
        with suppress(WebConfigUnreadable):  # the next observation tries again
            list(walk_configuration(files, main_file))
            _NGINX_FILES[main_file] = files
    return files


def _get_web_server_name(program: str) -> str:
    if program in APACHE_PROCESS_NAMES:
        return APACHE
    return HAPROXY if program == HAPROXY else NGINX


def _read_folder_time(folder: Path) -> float:
    """Return the Unix time at which a folder's entries have last changed, or at which the folder was deleted."""
    try:
        return folder.stat().st_mtime
    except FileNotFoundError:
        return _read_folder_time(folder.parent)


def _has_edit_since(files: Collection[Path], folders: Collection[Path], unix_time: float) -> bool:
    """Return True if a file was written, linked or moved in after a time, or if a folder's entries have changed."""
    try:
        if any(folder.stat().st_mtime > unix_time for folder in folders):
            return True
        for file in files:
            status = file.stat()
            was_written = max(status.st_mtime, file.lstat().st_mtime) > unix_time
            # A moved file keeps its time of modification. Unlike a `chmod`, the move also changes the folder.
            was_moved = status.st_ctime > unix_time and Path(os.path.realpath(file)).parent.stat().st_mtime > unix_time
            if was_written or was_moved:
                return True
    except OSError:  # a file was deleted just now
        return True
    return False
