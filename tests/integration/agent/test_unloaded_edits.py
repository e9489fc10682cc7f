"""Automatic sync tells the edits that a real web server has loaded from those that it has not."""

from __future__ import annotations

import os
import random
import signal

import httpx
import pytest
import trio

from acme_manager.agent.automatic_sync import reloads
from acme_manager.agent.automatic_sync.report import AutomaticSyncReporter
from acme_manager.agent.automatic_sync.settings import get_settings_path
from acme_manager.agent.host.listeners import find_tcp_listeners, list_worker_processes
from acme_manager.agent.verification.web_servers import WebServerConfigCache
from tests.integration.site import eventually
from tests.support.program import Program, find_program, free_port
from tests.support.seeds import split_seeds

NGINX = """daemon off; pid pid; events {{}}
http {{
  access_log off; client_body_temp_path temp; proxy_temp_path temp;
  fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
  server {{ listen 127.0.0.1:{port}; location / {{ include conf.d/*.conf; }} }}
}}
"""
APACHE = """LoadModule mpm_prefork_module /usr/lib/apache2/modules/mod_mpm_prefork.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule alias_module /usr/lib/apache2/modules/mod_alias.so
ServerName site.test
PidFile pid
ErrorLog /dev/stderr
MaxConnectionsPerChild 1
Listen 127.0.0.1:{port}
Include conf.d/*.conf
"""
LINES = {"nginx": "return 302 http://version/{};\n", "apache2": "Redirect / http://version/{}\n"}
SETTLE_SECONDS = 0.03  # file times and start times of processes are rounded to the kernel's ticks


class EditedServer:
    """Redirects to the version in its included file, so that a request shows what the web server has loaded."""

    def __init__(self, kind, folder):
        self._kind = kind
        self.port = free_port()
        self.file = folder / "conf.d/site.conf"
        self.file.parent.mkdir()
        self.written_version = 0
        self._next_version = 1
        self.file.write_text(LINES[kind].format(0))
        template, *arguments = {
            "nginx": (NGINX, "-e", "stderr", "-p", str(folder), "-c", "config"),
            "apache2": (APACHE, "-DFOREGROUND", "-d", str(folder), "-f", "config"),
        }[kind]
        (folder / "config").write_text(template.format(port=self.port))
        self.program = Program(argv=(str(find_program(kind)), *arguments), folder=folder)

    async def fetch_version(self):
        async with httpx.AsyncClient(trust_env=False) as client:
            response = await client.get(f"http://127.0.0.1:{self.port}/")
        return int(response.headers["location"].rpartition("/")[2])

    async def edit(self):
        self.file.write_text(self._take_next_text())

    async def move_old_file_in(self):
        staged = self.file.parent.parent / "staged"
        staged.write_text(self._take_next_text())
        os.utime(staged, (0, 0))
        staged.replace(self.file)

    async def take_edit_back(self):
        self.written_version = await self.fetch_version()
        self.file.write_text(LINES[self._kind].format(self.written_version))

    async def change_mode(self):
        self.file.chmod(self.file.stat().st_mode ^ 0o020)

    async def touch(self):
        self.file.touch()

    async def reload(self):
        await self.edit()  # so that the end of the reload is visible
        await trio.sleep(SETTLE_SECONDS)
        os.kill(
            int((self.file.parent.parent / "pid").read_text()),
            signal.SIGHUP if self._kind == "nginx" else signal.SIGUSR1,
        )

        async def is_loaded():
            return await self.fetch_version() == self.written_version

        await eventually(is_loaded)

    def _take_next_text(self):
        self.written_version = self._next_version
        self._next_version += 1
        return LINES[self._kind].format(self.written_version)


@pytest.mark.parametrize("seed", split_seeds(range(10), in_ci=1))
@pytest.mark.parametrize("kind", LINES)
async def test_web_server_waits_for_a_reload_exactly_while_it_serves_another_version(kind, seed, tmp_path, monkeypatch):
    server = EditedServer(kind, tmp_path)
    monkeypatch.setattr(
        reloads, "find_tcp_listeners", lambda: [item for item in find_tcp_listeners() if item.port == server.port]
    )
    configs = WebServerConfigCache()
    steps = [server.edit, server.move_old_file_in, server.take_edit_back, server.change_mode, server.touch] * 2
    steps += [server.reload] * 3
    random.Random(seed).shuffle(steps)

    async def agrees():
        web_servers = reloads.observe_web_servers(tmp_path, configs)
        is_loaded = await server.fetch_version() == server.written_version
        assert is_loaded or web_servers.list_unloaded(), "a run would load the edit"
        return is_loaded != bool(web_servers.list_unloaded())  # old workers may outlast a reload for a moment

    async def has_observed_reload():  # until then, an old worker's answer can agree with the earlier observation
        return not reloads.observe_web_servers(tmp_path, configs).list_unloaded()

    await trio.sleep(SETTLE_SECONDS)
    server.program.start()
    try:
        await server.program.ready(server.fetch_version)
        await server.change_mode()  # before the first observation
        await eventually(agrees)
        for step in steps:
            await trio.sleep(SETTLE_SECONDS)
            await step()
            if step == server.reload:
                await eventually(has_observed_reload)
            await eventually(agrees)
    finally:
        server.program.kill()


@pytest.fixture(name="nginx")
async def fixture_nginx(tmp_path, monkeypatch):
    server = EditedServer("nginx", tmp_path)
    monkeypatch.setattr(
        reloads, "find_tcp_listeners", lambda: [item for item in find_tcp_listeners() if item.port == server.port]
    )
    await trio.sleep(SETTLE_SECONDS)
    server.program.start()
    try:
        await server.program.ready(server.fetch_version)
        assert list_unloaded(tmp_path) == []
        yield server
    finally:
        server.program.kill()


def list_unloaded(folder):
    return reloads.observe_web_servers(folder, WebServerConfigCache()).list_unloaded()


async def test_crash_of_the_only_worker_is_no_reload(nginx, tmp_path):
    async def is_loaded():
        return not list_unloaded(tmp_path)

    await nginx.edit()
    await trio.sleep(SETTLE_SECONDS)
    (listener,) = reloads.find_tcp_listeners()
    ((worker, _),) = list_worker_processes(listener)
    os.kill(worker, signal.SIGKILL)
    await nginx.program.ready(nginx.fetch_version)
    assert (await nginx.fetch_version(), list_unloaded(tmp_path)) == (0, ["nginx"])
    await nginx.reload()
    await eventually(is_loaded)


async def test_status_quotes_the_error_of_a_rejected_reload(nginx, tmp_path):
    config_file = tmp_path / "client-config.yml"
    get_settings_path(config_file).write_text("{}")

    def build_report():
        list_unloaded(tmp_path)
        return AutomaticSyncReporter().build_report(config_file, tmp_path, 0)

    async def has_error():
        return bool(build_report().error)

    nginx.file.write_text("access_log /missing/a.log;\n")
    assert (build_report().error, len(build_report().pending_reloads)) == ("", 1)
    nginx.program.send(signal.SIGHUP)
    await eventually(has_error)
    (tmp_path / "log").write_text("")  # as after a rotation
    report = build_report()
    assert 'nginx has rejected the last reload: open() "/missing/a.log" failed (2: No such' in report.error
    assert (bool(report.error_since), report.pending_reloads) == (True, ())
    await nginx.edit()
    assert (build_report().error, len(build_report().pending_reloads)) == ("", 1)
