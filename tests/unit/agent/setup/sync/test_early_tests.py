"""A configuration test from before the command's lock counts only once, and only for unchanged files."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from acme_manager.agent.setup.sync import early_tests
from acme_manager.agent.setup.web_servers import change, nginx
from acme_manager.agent.setup.web_servers.root_only import WritableByOtherUser
from acme_manager.common.installation.host_commands import HostCommandFailed


class RecordingServer:
    """A web server with one file. Its test rejects the text `invalid`, and `tested_texts` has what each test saw."""

    def __init__(self, file):
        self.file = file
        self.tested_texts = []
        self.driver = replace(
            nginx.WEB_SERVER,
            build_test_command=list,
            list_code_files=self._read_configuration,
            locate_main_file=lambda: file,
        )

    def _read_configuration(self, files):
        files.read_text(self.file)
        return ()

    def run_test(self, _command):
        self.tested_texts.append(self.file.read_text())
        if self.tested_texts[-1] == "invalid":
            raise HostCommandFailed("syntax error")

    def run_early_test(self, text):
        self.file.write_text(text)
        early_tests.start_early_tests()
        for _, test in early_tests._UNUSED_TESTS.values():
            test.exception()


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = RecordingServer(tmp_path / "nginx.conf")
    monkeypatch.setattr(early_tests, "WEB_SERVERS", {"nginx": server.driver})
    monkeypatch.setattr(early_tests, "_UNUSED_TESTS", {})
    monkeypatch.setattr(early_tests, "has_slow_test", lambda _: True)
    monkeypatch.setattr(change, "run_host_command", server.run_test)
    monkeypatch.setattr(change, "require_writable_only_by_root", lambda *_: None)
    return server


def test_early_test_replaces_only_the_first_test(server):
    server.run_early_test("valid")
    early_tests.finish_configuration_test(server.driver)
    assert server.tested_texts == ["valid"]
    early_tests.finish_configuration_test(server.driver)
    assert server.tested_texts == ["valid", "valid"]


def test_edit_after_the_early_test_is_tested(server):
    server.run_early_test("valid")
    server.file.write_text("invalid")
    with pytest.raises(HostCommandFailed):
        early_tests.finish_configuration_test(server.driver)


def test_failed_early_test_is_repeated(server):
    server.run_early_test("invalid")
    with pytest.raises(HostCommandFailed):
        early_tests.finish_configuration_test(server.driver)
    assert server.tested_texts == ["invalid", "invalid"]


def test_configuration_that_another_user_can_write_gets_no_early_test(server, monkeypatch):
    def refuse_configuration(_program, paths):
        if server.file in paths:
            raise WritableByOtherUser(str(server.file))

    monkeypatch.setattr(change, "require_writable_only_by_root", refuse_configuration)
    server.run_early_test("valid")
    assert server.tested_texts == []
