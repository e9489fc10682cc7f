"""After the install command's changes, real web servers serve RSA beside ECDSA."""

from __future__ import annotations

import socket
import ssl
import subprocess

import pytest
import trio

from acme_manager.setup.web_servers import apache, caddy, haproxy, nginx
from acme_manager.setup.web_servers.change import WebServerRefused
from acme_manager.setup.web_servers.key_types import CertificateRetentionPolicy, format_key_algorithm_notes
from acme_manager.util.clock import SystemClock
from tests.parts.program import Program, find_program, free_port
from tests.parts.self_signed import write_certificate

NAME = "shop.example.test"


def output_of(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout


class WebServer:
    """A web server with one TLS site, whose certificate files contain their keys."""

    def __init__(self, kind, folder, monkeypatch):
        self.kind, self.folder, self.port = kind, folder, free_port()
        self.config = folder / "config"
        self.module = {"nginx": nginx, "apache2": apache, "haproxy": haproxy, "caddy": caddy}[kind]
        program, config = str(find_program(kind)), str(self.config)
        if kind == "nginx":
            base = (program, "-e", "stderr", "-p", str(folder), "-c", config)
            self.command = (*base, "-g", "daemon off; master_process off;")
            monkeypatch.setattr(nginx, "run_host_command", lambda command: output_of(*base, *command[1:]))
        elif kind == "apache2":
            self.command = (program, "-f", config, "-X")
            monkeypatch.setattr(
                apache, "run_host_command", lambda command: output_of(program, "-f", config, *command[1:])
            )
        else:
            monkeypatch.setattr(self.module, "CONFIG", self.config)
            caddy_command = ("env", f"HOME={folder}", program, "run", "--adapter", "caddyfile", "--config", config)
            self.command = (program, "-f", config) if kind == "haproxy" else caddy_command

    def configure(self, *files):
        address, folder = f"127.0.0.1:{self.port}", self.folder
        if self.kind == "nginx":
            kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            temporary = "".join(f"{kind}_temp_path {folder}/{kind};\n" for kind in kinds)
            pairs = "".join(f"ssl_certificate {file};\nssl_certificate_key {file};\n" for file in files)
            text = (
                f"pid {folder}/pid;\nevents {{}}\nhttp {{\naccess_log off;\n{temporary}"
                f"server {{\nlisten {address} ssl;\nserver_name {NAME};\n{pairs}}}\n}}\n"
            )
        elif self.kind == "apache2":
            modules = "".join(
                f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
                for name in ("mpm_prefork", "authz_core", "ssl")
            )
            certificates = "".join(f"SSLCertificateFile {file}\n" for file in files)
            text = (
                f"{modules}ServerName a\nPidFile {folder}/pid\nErrorLog /dev/stderr\nListen {address}\n"
                f"<VirtualHost {address}>\nServerName {NAME}\nSSLEngine on\n{certificates}</VirtualHost>\n"
            )
        elif self.kind == "haproxy":
            text = f"frontend web\n  timeout client 5s\n  bind {address} ssl{''.join(f' crt {f}' for f in files)}\n"
        else:
            options = f"admin off\nauto_https off\nhttps_port {self.port}\nservers {{\nprotocols h1\n}}"
            certificates = "".join(f"\ttls {file} {file}\n" for file in files)
            text = f"{{\n{options}\n}}\n{NAME} {{\n\tbind 127.0.0.1\n{certificates}}}\n"
        self.config.write_text(text)

    def install(self, file, algorithm):
        """Make the changes of the install command, and return its notes."""
        policy = CertificateRetentionPolicy(
            algorithm=algorithm, managed_folder=self.folder / "agent", now=SystemClock().now()
        )
        paths = [str(file)] if self.kind == "haproxy" else [str(file), str(file)]
        change = self.module.WEB_SERVER.plan_change([NAME], paths, policy)
        for edit in change.edits:
            edit.path.write_text(edit.after)
        assert not self.module.WEB_SERVER.plan_change([NAME], paths, policy).edits, "a second run changes nothing"
        return "\n".join(format_key_algorithm_notes(change.previous, algorithm))

    async def served(self):
        """Start the server, and return what a client with only RSA and a client with only ECDSA get."""

        async def listens():
            await (await trio.open_tcp_stream("127.0.0.1", self.port)).aclose()

        program = Program(argv=self.command, folder=self.folder)
        program.start()
        try:
            await program.ready(listens)
            return self._certificate_for("aRSA"), self._certificate_for("aECDSA")
        finally:
            program.kill()

    def _certificate_for(self, ciphers):
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(ciphers)
        with (
            socket.create_connection(("127.0.0.1", self.port), timeout=30) as connection,
            context.wrap_socket(connection, server_hostname=NAME) as tls,
        ):
            return tls.getpeercert(binary_form=True)


@pytest.fixture(params=["nginx", "apache2", "haproxy", "caddy"])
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


async def test_second_key_type_is_added_beside_a_managed_certificate(server):
    (rsa, rsa_der), (ecdsa, ecdsa_der) = certificate(server, "agent/a", "RSA"), certificate(server, "agent/b", "ECDSA")
    server.configure(rsa)
    server.install(ecdsa, "ECDSA")
    assert await server.served() == (rsa_der, ecdsa_der)


@pytest.mark.parametrize("beside_another", [False, True])
def test_certificate_that_is_expired_or_alone_and_unmanaged_is_replaced_with_a_note(server, beside_another):
    old, _ = certificate(server, "old", "RSA", days=-1 if beside_another else 30)
    other, new = certificate(server, "other", "ECDSA")[0], certificate(server, "agent/new", "ECDSA")[0]
    server.configure(*([other, old] if beside_another else [old]))
    assert "clients that support only RSA can no longer connect" in server.install(new, "ECDSA")
    assert [file for file in (old, other, new) if str(file) in server.config.read_text()] == [new]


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
