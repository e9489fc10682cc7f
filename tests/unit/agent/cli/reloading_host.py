"""A host with automatic sync whose nginx has loaded one version of its files. Only nginx's process is simulated.

The agent reads the real files and their times to find drafts. A test acts between any two steps of a run.
"""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.automatic_sync import reloads
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.setup.transaction import apply, drafts, edited_files
from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.web_servers import change
from acme_manager.agent.verification import web_servers
from acme_manager.agent.web_config.nginx import read_nginx_sites
from tests.support.tls import authority
from tests.unit.agent.cli.automatic_host import AutomaticHost
from tests.unit.agent.cli.fake_comparison import FakeComparison

MAIN_FILE = """pid {folder}/pid; events {{}}
http {{
  access_log off; client_body_temp_path {folder}/temp; proxy_temp_path {folder}/temp;
  fastcgi_temp_path {folder}/temp; uwsgi_temp_path {folder}/temp; scgi_temp_path {folder}/temp;
  include sites;
  include conf.d/*.conf;
}}
"""
_LISTENER = TcpListener(LocalServiceId(unit="nginx"), "nginx", "127.0.0.1", 80, frozenset({(0, 0)}))
_TEST_AND_RELOAD = change.WebServerDriver.test_and_reload
_CLOCK_TIMEOUT_SECONDS = 30


class _Killed(BaseException):
    """Ends a run. Whatever the run does afterwards is taken back."""


class ReloadingHost(AutomaticHost):
    """Calls `on_step` after each step of a run, and `on_agent_reload` before nginx loads the files for the agent."""

    def __init__(self, root, monkeypatch, capsys):
        self.on_step: Callable[[str], None] = lambda _step: None
        self.on_agent_reload: Callable[[], None] = lambda: None
        self.has_losses: Callable[[], bool] = lambda: False  # in the comparison of the sites after a reload
        self.folder = root / "etc/nginx"
        self.main_file = self.folder / "nginx.conf"
        self.loaded_files = None
        self.reload_count = 0
        self._reload_time = 0.0
        self._snapshot = root.with_name("snapshot")
        self._is_killed = False
        self._installed_names = {}
        super().__init__(root, monkeypatch, capsys)
        (self.folder / "conf.d").mkdir()
        self.main_file.write_text(MAIN_FILE.format(folder=root.parent))
        self._simulate_nginx(monkeypatch)
        self._report_steps(monkeypatch)
        self.load_files()
        assert self.run() == {}

    def read_nginx_files(self):
        return {file: file.read_bytes() for file in self.folder.rglob("*") if file.is_file()}

    def load_files(self):
        """Reload nginx."""
        self.loaded_files = self.read_nginx_files()
        self.reload_count += 1
        self._reload_time = self._wait_for_file_clock()

    def observe(self):
        """Return what the agent's service sees."""
        return reloads.observe_web_servers(self.places.get_certificate_dir(), web_servers.WebServerConfigCache())

    def is_run_due(self):
        """Apply the rule of the agent's service, without its retries."""
        running = self.observe()
        return not running.list_unloaded() and running.digest != self.state.examined_digest

    def list_entries_without_hook(self):
        """Return the agent's entries whose files a site names, although no renewal would reload nginx."""
        text = b"".join(self.read_nginx_files().values())
        entries = self.places.load_config(pull_only=True).certificates
        return [
            entry.identity for entry in entries if f"/{entry.identity}.".encode() in text and not entry.post_cmd_run
        ]

    def kill(self):
        """End the run at this step, as SIGKILL does."""
        shutil.copytree(self.root, self._snapshot, symlinks=True)
        self._is_killed = True
        raise _Killed

    def run(self, *, after_seconds=0):
        with suppress(_Killed):
            return super().run(after_seconds=after_seconds)
        self._return_to_snapshot()
        self._is_killed = False
        return None

    def _return_to_snapshot(self):
        """Restore the files with their times, and leave the unchanged files untouched."""
        for path in sorted(self.root.rglob("*"), reverse=True):
            saved = self._snapshot / path.relative_to(self.root)
            if path.is_dir() and not saved.exists():
                path.rmdir()
            elif path.is_file() and not (saved.exists() and saved.stat().st_mtime_ns == path.stat().st_mtime_ns):
                path.unlink()

        def copy_if_missing(source, target):
            if not Path(target).exists():
                shutil.copy2(source, target)

        shutil.copytree(self._snapshot, self.root, copy_function=copy_if_missing, dirs_exist_ok=True)
        shutil.rmtree(self._snapshot)

    def _wait_for_file_clock(self):
        """Return a time that no earlier write exceeds, and that all later writes do."""
        marker = self.root.with_name("clock")
        marker.write_text("first")
        first_time = marker.stat().st_mtime
        deadline = time.monotonic() + _CLOCK_TIMEOUT_SECONDS
        while marker.stat().st_mtime == first_time:
            assert time.monotonic() < deadline
            time.sleep(0.001)
            os.utime(marker)
        return first_time

    def _step(self, step):
        if self._is_killed:
            raise _Killed
        if threading.current_thread() is threading.main_thread():  # or else a seed would not repeat its run
            self.on_step(step)

    def _simulate_nginx(self, monkeypatch):
        def reload(_command):
            if self._is_killed:
                raise _Killed
            self.on_agent_reload()
            self.load_files()
            self._step("reload")

        monkeypatch.setattr(drafts, "observe_web_servers", reloads.observe_web_servers)
        monkeypatch.setattr(drafts, "RUNNING_CONFIGS", web_servers.WebServerConfigCache())
        monkeypatch.setattr(reloads, "find_tcp_listeners", lambda: [_LISTENER])
        monkeypatch.setattr(
            reloads._RunningServer, "_identify_reload", lambda _: (str(self.reload_count), self._reload_time)
        )
        monkeypatch.setattr(web_servers, "find_main_process", lambda _: (self.root, 0))
        monkeypatch.setitem(
            web_servers._READER_BY_PROGRAM, "nginx", lambda files, _: read_nginx_sites(files, self.main_file)
        )
        monkeypatch.setattr(change.WebServerDriver, "test_and_reload", _TEST_AND_RELOAD)
        monkeypatch.setattr(change, "SYSTEMD_RUNTIME_DIR", self.root / "none")
        monkeypatch.setattr(change, "run_host_command", reload)

    def _report_steps(self, monkeypatch):
        host = self
        write_or_remove_file = edited_files.write_or_remove_file

        def write(edit, text):
            write_or_remove_file(edit, text)
            self._step("write")

        class Comparison(FakeComparison):
            async def record_baseline(self):
                host._step("baseline")

            async def compare(self):
                host._step("comparison")
                if host.has_losses():
                    return ComparisonResult(losses=["a site answers differently"])
                return await super().compare()

        monkeypatch.setattr(edited_files, "write_or_remove_file", write)
        monkeypatch.setattr(apply, "SiteComparison", Comparison)
        self.on_event = lambda: self._step(self.events[-1])
        self.on_request = lambda path: self._step(path or "/submission")

    def _test_configuration(self):
        self._step("test")

    def _verify(self, name):
        self._step("verification")
        return super()._verify(name)

    def _list_routed_names(self):
        if self.loaded_files is None:
            return super()._list_routed_names()
        blocks = b"".join(self.loaded_files.values()).decode("latin-1").split("server {")
        lines = (
            line for block in blocks if "include acme-manager/challenge-route" in block for line in block.split(";")
        )
        return {name for line in lines for name in line.partition("server_name ")[2].split()}

    def _install_files(self, server):
        """Write each new certificate with its key, so that the real nginx can load the files."""
        for selection in server.selected.values():
            stem = self.places.get_certificate_dir() / "le" / selection.names[0]
            if selection.entry and not set(selection.names) <= self._installed_names.get(stem, set()):
                self._installed_names[stem] = set(selection.names)
                certificate = authority().issue_cert(*selection.names)
                stem.parent.mkdir(parents=True, exist_ok=True)
                for extension in ("fullchain.pem", "crt"):
                    certificate.cert_chain_pems[0].write_to_path(f"{stem}.{extension}")
                certificate.private_key_pem.write_to_path(f"{stem}.key")
