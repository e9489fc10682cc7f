"""The install command's last line for each name."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from acme_manager.agent.setup.sites.name_results import NameStatus, list_name_results
from acme_manager.agent.setup.web_servers import caddy, nginx
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from tests.support.self_signed import write_certificate


@pytest.fixture
def judge_www(tmp_path, monkeypatch):
    """Return a function that returns the result for www.a.test, if clients get what the plan predicts."""
    config = tmp_path / "config"
    monkeypatch.setattr(caddy, "CONFIG", config)
    monkeypatch.setattr(nginx, "_locate_configuration", lambda: (tmp_path, config))
    write_certificate(tmp_path / "old.pem", "ECDSA", ["b.test"])

    def judge(module, text):
        config.write_text(text)
        new = NewCertificate(names=["www.a.test", "a.test"], paths=[str(tmp_path / "new.pem")] * 2)
        change = module.WEB_SERVER.plan_change(new)
        confirmed = [outcome for outcome in change.outcomes if outcome.gets_file(new.file)]
        return list_name_results(Mock(server=module.WEB_SERVER, certificate=new, change=change), confirmed)[0]

    return judge


@pytest.mark.parametrize("addresses", ["a.test", "a.test, www.a.test", "*.a.test", ":443", ":80"])
def test_caddy_serves_a_name_only_through_a_site(judge_www, addresses):
    result = judge_www(caddy, f"{addresses} {{\n\tfile_server\n}}\n")
    assert result.status is (NameStatus.NOT_SERVED if addresses == "a.test" else NameStatus.SERVED)


def test_site_without_ipv6_gets_no_warning_from_the_configuration_alone(judge_www):
    """Deployment verification reports such a site if its name has an AAAA record for this host."""
    other = "server { listen 443 ssl; listen [::]:443 ssl; server_name b.test; ssl_certificate old.pem; }"
    result = judge_www(nginx, f"http {{ {other} server {{ listen 80; server_name www.a.test; }} }}")
    assert (result.status, result.details) == (NameStatus.SERVED, " by nginx on port 443")


def test_name_is_left_out_if_both_ports_have_a_site_for_the_same_pattern(judge_www):
    tls_site = "server { listen 443 ssl; server_name www.*; ssl_certificate old.pem; ssl_certificate_key old.pem; }"
    result = judge_www(nginx, f"http {{ {tls_site} server {{ listen 80; server_name www.*; }} }}")
    assert result.status is NameStatus.NOT_SERVED
    assert result.reason.startswith("the site on port 80")
