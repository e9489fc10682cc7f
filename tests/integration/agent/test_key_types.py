"""After the install command's changes, real web servers serve RSA beside ECDSA."""

from __future__ import annotations

import ssl

import attrs
import pytest

from acme_manager.agent.setup.web_servers.change import WebServerRefused
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.tls_probe.visits import visit_tls_site
from tests.integration.agent.web_server import KINDS, NAME, WebServer
from tests.support.self_signed import write_certificate


@pytest.fixture(params=KINDS)
def server(request, tmp_path, monkeypatch):
    return WebServer(request.param, tmp_path, monkeypatch)


def certificate(server, name, algorithm, **options):
    file = server.folder / f"{name}.pem"
    return file, write_certificate(file, algorithm, [NAME], **options)


async def test_each_install_command_replaces_only_the_certificate_of_its_key_type(server):
    (old_rsa, _), (old_ecdsa, old_ecdsa_der) = certificate(server, "a", "RSA"), certificate(server, "b", "ECDSA")
    (rsa, rsa_der), (ecdsa, ecdsa_der) = certificate(server, "agent/a", "RSA"), certificate(server, "agent/b", "ECDSA")
    server.configure(old_ecdsa, old_rsa)
    assert f"{old_ecdsa} stays, but the agent does not renew it" in server.install(rsa, "RSA")
    assert await server.served() == (rsa_der, old_ecdsa_der)
    assert f"{rsa} stays beside the new one" in server.install(ecdsa, "ECDSA")
    assert await server.served() == (rsa_der, ecdsa_der)


@pytest.mark.parametrize(("old_algorithm", "new_algorithm"), [("RSA", "ECDSA"), ("ECDSA", "RSA")])
async def test_second_key_type_stays_beside_a_managed_certificate_until_it_is_replaced(
    server, old_algorithm, new_algorithm
):
    old, old_der = certificate(server, "agent/a", old_algorithm)
    new, new_der = certificate(server, "agent/b", new_algorithm)
    certificates = {old_algorithm: old_der, new_algorithm: new_der}
    server.configure(old)
    server.install(new, new_algorithm)
    async with server.running():
        for algorithm, served in certificates.items():
            assert server.fetch_certificate(NAME, f"a{algorithm}") == served
        visit = await visit_tls_site(ProbeTarget(host="127.0.0.1", port=server.port), NAME, certificates)
        assert server.fetch_certificate(NAME) == certificates[visit.browser_key_type]

    server.apply(attrs.evolve(server.describe(new, new_algorithm), replaces_exact=True, replaces_other_key_type=True))
    async with server.running():
        assert server.fetch_certificate(NAME) == new_der
        assert server.fetch_certificate(NAME, f"a{old_algorithm}") is None


@pytest.mark.parametrize("beside_another", [False, True])
def test_certificate_that_is_expired_or_alone_and_unmanaged_is_replaced_with_a_note(server, beside_another):
    old, _ = certificate(server, "old", "RSA", days=-1 if beside_another else 30)
    other, new = certificate(server, "other", "ECDSA")[0], certificate(server, "agent/new", "ECDSA")[0]
    server.configure(*([other, old] if beside_another else [old]))
    assert "clients that support only RSA can no longer connect" in server.install(new, "ECDSA")
    assert [file for file in (old, other, new) if str(file) in server.config.read_text()] == [new]


async def test_note_names_the_certificate_that_haproxy_still_loads_with_its_folder(tmp_path, monkeypatch):
    server = WebServer("haproxy", tmp_path, monkeypatch)
    old, old_der = certificate(server, "certs/old", "RSA")
    new, new_der = certificate(server, "agent/new", "ECDSA")
    server.configure(old.parent)
    notes = server.install(new, "ECDSA")
    assert await server.served() == (old_der, new_der)
    assert f"will still get {old}" in notes
    assert "can no longer connect" not in notes
    assert f"still send {old} to clients that offer only TLS 1.3" in notes

    old.unlink()  # as the note advises
    async with server.running():
        assert server.fetch_certificate(NAME) == new_der


@pytest.mark.parametrize(("old_algorithm", "new_algorithm"), [("RSA", "ECDSA"), ("ECDSA", "RSA")])
async def test_haproxy_keeps_a_replaced_certificate_only_for_its_other_names(
    tmp_path, monkeypatch, old_algorithm, new_algorithm
):
    server = WebServer("haproxy", tmp_path, monkeypatch)
    old = server.folder / "old.pem"
    other_name = "other.example.org"
    old_der = write_certificate(old, old_algorithm, [NAME, other_name])
    new, new_der = certificate(server, "agent/new", new_algorithm)
    server.configure(old)
    assert f"clients that support only {old_algorithm} can no longer connect" in server.install(new, new_algorithm)
    async with server.running():
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            assert [server.fetch_certificate(name, version=version) for name in (NAME, other_name)] == [
                new_der,
                old_der,
            ]

    newest = server.folder / "agent/other.pem"
    newest_der = write_certificate(newest, new_algorithm, [other_name])
    server.install(newest, new_algorithm, names=[other_name])
    async with server.running():
        assert server.fetch_certificate(other_name, version=ssl.TLSVersion.TLSv1_3) == newest_der


async def test_nginx_site_keeps_the_other_key_type_that_it_has_inherited(tmp_path, monkeypatch):
    server = WebServer("nginx", tmp_path, monkeypatch)
    (rsa, rsa_der), (old, _) = certificate(server, "a", "RSA"), certificate(server, "b", "ECDSA")
    new, new_der = certificate(server, "agent/b", "ECDSA")
    server.configure()
    pairs = "".join(f"ssl_certificate {file.name};\nssl_certificate_key {file.name};\n" for file in (rsa, old))
    server.config.write_text(server.config.read_text().replace("http {\n", f"http {{\n{pairs}"))
    server.install(new, "ECDSA")
    assert await server.served() == (rsa_der, new_der)


def test_apache_site_with_a_shared_chain_file_is_refused(tmp_path, monkeypatch):
    server = WebServer("apache2", tmp_path, monkeypatch)
    rsa, ecdsa = certificate(server, "a", "RSA")[0], certificate(server, "b", "ECDSA")[0]
    server.configure(rsa, ecdsa)
    server.config.write_text(server.config.read_text().replace("</Virt", f"SSLCertificateChainFile {rsa}\n</Virt"))
    with pytest.raises(WebServerRefused, match=f"to the existing certificate {rsa}"):
        server.install(certificate(server, "agent/b", "ECDSA")[0], "ECDSA")
