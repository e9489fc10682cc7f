"""An install command for a site that has a certificate of the other key type."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from acme_manager.agent.cli import setup_host
from acme_manager.agent.cli.service_change import change_service
from acme_manager.agent.cli.service_flags import ServiceChangeFlags
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from tests.unit.agent.cli.installing_host import InstallingHost

pytestmark = pytest.mark.exhaustive


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    host = InstallingHost(tmp_path, monkeypatch, capsys)
    host.add_site("a.test")
    assert host.install("a.test", name="first") == 0, host.output
    return host


def list_served(host):
    return [name for name in ("first", "second", "third") if f"{name}.fullchain.pem" in host.sites.read_text()]


@pytest.mark.parametrize(("answer", "served"), [("", ["second"]), ("no", ["first", "second"])])
def test_terminal_asks_and_proposes_the_replacement(host, monkeypatch, answer, served):
    answers = iter([answer, "yes"])
    monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: True)
    monkeypatch.setattr("builtins.input", lambda _: next(answers))
    assert host.install("a.test", name="second", key_type="rsa2048", confirms=False) == 0, host.output
    assert "Replace the ECDSA certificate?" in host.output
    assert list_served(host) == served


@pytest.mark.parametrize("has_terminal", [False, True])
def test_unattended_command_keeps_both_until_it_gets_the_flag(host, monkeypatch, has_terminal):
    monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: has_terminal)
    assert host.install("a.test", name="second", key_type="rsa2048") == 0, host.output
    assert list_served(host) == ["first", "second"]
    assert "Browsers get the ECDSA certificate" in host.output

    assert host.install("a.test", "--replace", name="second", key_type="rsa2048") == 0, host.output
    assert list_served(host) == ["second"]
    assert "Browsers get" not in host.output


def test_change_of_one_certificate_keeps_the_other_key_type(host, monkeypatch):
    assert host.install("a.test", name="second", key_type="rsa2048") == 0, host.output
    assert host.install("a.test", "--web-server=none", name="third", key_type="rsa2048") == 0, host.output
    enrollment = HostEnrollment("web", ["a.test"], {"issuer": "le", "domain": "a.test", "name": "third"}, "", "rsa2048")
    monkeypatch.setattr(HostEnroller, "fetch_installed_enrollments", AsyncMock(return_value={"third": enrollment}))
    assert change_service(host.places, "second", ServiceChangeFlags(certificate="third", yes=True)) == 0
    assert list_served(host) == ["first", "third"]
