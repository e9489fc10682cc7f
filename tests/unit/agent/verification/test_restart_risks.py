"""Which configurations count as a risk for a web server's next start."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.verification import web_servers
from acme_manager.agent.verification.restart_risks import find_restart_risks
from acme_manager.agent.web_config.nginx import read_nginx_sites
from acme_manager.domain.hosts.facts import ManualStepCode
from tests.unit.agent.certbot_files import write

LISTENER = TcpListener(LocalServiceId(unit="nginx"), "nginx", "127.0.0.1", 443, frozenset())


@pytest.fixture
def find_risks(tmp_path, monkeypatch):
    """Returns the steps for an nginx site with some lines."""
    main_file = tmp_path / "nginx/nginx.conf"
    monkeypatch.setitem(web_servers._READER_BY_PROGRAM, "nginx", lambda files, _: read_nginx_sites(files, main_file))

    def find(lines: str):
        site = f"server {{ listen 443 ssl; ssl_certificate {tmp_path}/agent/a.pem; {lines} }}"
        write(tmp_path, {"nginx/nginx.conf": f"http {{ {site} }}", "agent/a.pem": ""})
        write(tmp_path, {"old/account.conf": "", "old/options.conf": ""})
        config = web_servers._read_config(LISTENER, Path("/proc/self"), None)
        return find_restart_risks({config: LISTENER}, tmp_path / "agent")

    return find


@pytest.mark.parametrize(
    "lines", ["include gone;", "ssl_dhparam gone;", "ssl_certificate gone;", "location / { include gone; }", "{"]
)
def test_missing_file_or_syntax_error_is_a_risk(find_risks, lines):
    (step,) = find_risks(lines)
    assert step.code == ManualStepCode.WEB_SERVER_BROKEN
    assert step.message.startswith("nginx won't survive a restart")


@pytest.mark.parametrize(
    "lines", ["include gone/*;", "ssl_certificate $name.pem;", "ssl_certificate data:abc;", "include nginx.conf;"]
)
def test_path_that_need_not_exist_or_a_limit_of_the_reader_is_no_risk(find_risks, lines):
    assert find_risks(lines) == []


def test_file_in_the_folder_of_an_old_client_gets_the_command_that_copies_the_file(find_risks, tmp_path):
    (step,) = find_risks(f"include {tmp_path}/old/options.conf;")
    assert "setup --copy-tls-options" in step.message
    assert f"{tmp_path}/old/options.conf" in step.message
