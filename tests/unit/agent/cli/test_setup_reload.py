"""`setup --reload`, the hook for a web server on a host without systemd."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from acme_manager.agent.cli import setup_host
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS


def test_stopped_web_server_is_not_reloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / f"httpd-{os.getpid()}"
    program.symlink_to("/bin/cat")
    reload = Mock()
    monkeypatch.setitem(WEB_SERVERS, "apache", replace(WEB_SERVERS["apache"], process_names=[program.name]))
    monkeypatch.setattr(WebServerDriver, "require_safe_to_run", Mock())
    monkeypatch.setattr(WebServerDriver, "test_and_reload", reload)

    with subprocess.Popen([program, __file__, "-"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline(), "the process is running"
        assert setup_host.main(["--reload=apache"]) == 0
        assert reload.call_count == 1

        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # leaves a zombie
        assert setup_host.main(["--reload=apache"]) == 0
        assert reload.call_count == 1
