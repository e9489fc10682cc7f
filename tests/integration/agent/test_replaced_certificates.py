"""What else real web servers serve after the install command has replaced one certificate."""

from __future__ import annotations

import pytest

from tests.integration.agent.web_server import NAME, WebServer
from tests.support.self_signed import write_certificate

WWW = f"www.{NAME}"
OTHER = "other.example.test"


@pytest.mark.parametrize("kind", ["nginx", "apache2"])
@pytest.mark.parametrize("old_names", [[NAME, WWW], [NAME, WWW, f"blog.{NAME}"]])
async def test_site_with_a_pattern_is_edited_in_place_unless_a_name_needs_the_old_certificate(
    kind, old_names, tmp_path, monkeypatch
):
    server = WebServer(kind, tmp_path, monkeypatch)
    old = tmp_path / "old.pem"
    new = tmp_path / "agent/new.pem"
    old_der = write_certificate(old, "ECDSA", old_names)
    new_der = write_certificate(new, "ECDSA", [NAME, WWW])
    server.configure_sites([([NAME, f"*.{NAME}"], [old])])
    change = server.apply(server.describe(new, "ECDSA", [NAME, WWW]))
    is_superseded = old_names == [NAME, WWW]
    assert bool(change.left_out) != is_superseded
    async with server.running():
        assert server.fetch_certificate(f"blog.{NAME}") == (new_der if is_superseded else old_der)


@pytest.mark.parametrize("order", [[NAME, OTHER], [OTHER, NAME]])
async def test_haproxy_keeps_the_default_certificate_of_a_folder(order, tmp_path, monkeypatch):
    server = WebServer("haproxy", tmp_path, monkeypatch)
    default_der = write_certificate(tmp_path / "certs/a.pem", "ECDSA", [OTHER])
    write_certificate(tmp_path / "certs/b.pem", "ECDSA", [NAME])
    server.configure_sites([([NAME, OTHER], [tmp_path / "certs"])])
    for name in order:
        new = tmp_path / f"agent/{name}.pem"
        new_der = write_certificate(new, "ECDSA", [name])
        assert not server.install(new, "ECDSA", [name])
        if name == OTHER:
            default_der = new_der
        async with server.running():
            assert server.fetch_certificate(name) == new_der
            assert server.fetch_certificate(None) == default_der


def test_default_certificate_of_haproxy_that_loses_a_name_is_announced(tmp_path, monkeypatch):
    server = WebServer("haproxy", tmp_path, monkeypatch)
    old = tmp_path / "agent/old.pem"
    new = tmp_path / "agent/new.pem"
    write_certificate(old, "ECDSA", [NAME, OTHER])
    write_certificate(new, "ECDSA", [NAME])
    server.configure(old)
    assert f"clients without SNI get, changes from {old} to {new}" in server.install(new, "ECDSA")


def test_replaced_link_in_the_folder_of_haproxy_is_named_with_its_key(tmp_path, monkeypatch):
    server = WebServer("haproxy", tmp_path, monkeypatch)
    old = tmp_path / "live/old.pem"
    new = tmp_path / "agent/new.pem"
    link = tmp_path / "certs/shop.pem"
    write_certificate(old, "ECDSA", [NAME])
    write_certificate(new, "ECDSA", [NAME])
    link.parent.mkdir()
    link.symlink_to(old)
    link.with_name("shop.pem.key").symlink_to(old)
    server.configure(link.parent)
    assert f"remove {link} and {link}.key" in server.install(new, "ECDSA")
