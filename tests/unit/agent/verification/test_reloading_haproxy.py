"""HAProxy's master executes itself again at each reload, and has no command line for a moment."""

from __future__ import annotations

from unittest.mock import Mock

from acme_manager.agent.verification import web_servers


def test_reading_during_a_reload_is_not_cached(tmp_path, monkeypatch):
    config = tmp_path / "haproxy.cfg"
    config.write_text("frontend web\n  bind :80\n")
    (tmp_path / "environ").write_text("")
    (tmp_path / "cwd").symlink_to(tmp_path)
    monkeypatch.setattr(web_servers, "find_main_process", lambda _listener: (tmp_path, 1))
    listener = Mock(program="haproxy", service=Mock(container=""))
    cache = web_servers.WebServerConfigCache()
    for command_line in ("", f"haproxy\0-f\0{config}\0"):
        (tmp_path / "cmdline").write_text(command_line)
        files = cache.read_configs([listener])[listener].files
    assert config in files.accessed_paths
