"""A host with automatic sync. The server, the agent's runs and all commands are fakes."""

from __future__ import annotations

import json
from contextlib import redirect_stdout
from io import StringIO

from acme_manager.agent.automatic_sync.reloads import RunningWebServers, WebServerReload
from acme_manager.agent.automatic_sync.state import load_state
from acme_manager.agent.cli import sync
from acme_manager.agent.cli.commands import AGENT
from acme_manager.agent.setup.automatic import runner
from acme_manager.agent.setup.transaction import drafts
from acme_manager.common.cli.commands import parse_command_line
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.hosts.migration import OrderState
from tests.unit.agent.cli.syncing_host import SyncingHost


class AutomaticHost(SyncingHost):
    """Has automatic sync on, and a clock that the test moves. `has_unloaded_edits` stands in for the web server."""

    def __init__(self, root, monkeypatch, capsys):
        super().__init__(root, monkeypatch, capsys, "a.test")
        self.unix_now = SystemClock().now().timestamp()
        self.has_unloaded_edits = False
        monkeypatch.setattr(runner, "_read_clock", lambda: self.unix_now)
        monkeypatch.setattr(drafts, "observe_web_servers", self._observe_web_servers)
        monkeypatch.setattr(
            runner, "verify_names", lambda _, names, **_options: dict(zip(names, map(self._verify, names), strict=True))
        )
        assert self.run_sync("--automatic")["changed"]

    @property
    def state(self):
        return load_state(self.places.get_certificate_dir())

    def run_sync(self, *flags):
        self.events.clear()
        with redirect_stdout(StringIO()) as document:
            self.exit_code = sync.main(parse_command_line(AGENT, ["sync", "--json", f"--root={self.root}", *flags]))
        self.output = self._capsys.readouterr().err
        return json.loads(document.getvalue() or "null")

    def run(self, *, after_seconds=0):
        """Perform a run, and return the state of each name that stays without its certificate."""
        self.unix_now += after_seconds
        self.run_sync("--automatic-run")
        return {name: record.state.value for name, record in self.state.names.items()}

    def fail_orders(self, *names):
        self.order_states.clear()
        self.on_request = lambda _path: self.order_states.update(dict.fromkeys(names, OrderState.FAILED))

    def read_site(self, name):
        return next(block for block in self.sites.read_text().split("server {") if f"server_name {name}" in block)

    def _observe_web_servers(self, *_):
        edited_since = self.unix_now if self.has_unloaded_edits else 0
        reload = WebServerReload(web_server="nginx", generation="1", loaded_digest="", edited_since=edited_since)
        return RunningWebServers(reloads={"nginx.conf": reload}, digest="digest", reload_signals=())
