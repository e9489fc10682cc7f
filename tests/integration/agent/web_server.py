"""A real nginx, Apache, HAProxy or Caddy, whose configuration the install command changes."""

from __future__ import annotations

import socket
import ssl
import subprocess
from contextlib import asynccontextmanager, suppress

import trio

from acme_manager.agent.setup.web_servers import apache, caddy, haproxy, nginx
from acme_manager.agent.setup.web_servers.key_types import NewCertificate, format_key_algorithm_notes
from acme_manager.common.util.clock import SystemClock
from tests.support.program import Program, find_program, free_port

KINDS = ["nginx", "apache2", "haproxy", "caddy"]
NAME = "shop.example.test"


def output_of(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout


class WebServer:
    """A web server with TLS sites, whose certificate files contain their keys."""

    def __init__(self, kind, folder, monkeypatch):
        self.kind, self.folder, self.port = kind, folder, free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.config = folder / f"{kind}.conf"
        self.module = {"nginx": nginx, "apache2": apache, "haproxy": haproxy, "caddy": caddy}[kind]
        program, config = str(find_program(kind)), str(self.config)
        if kind == "nginx":
            base = (program, "-e", "stderr", "-p", str(folder), "-c", config)
            self.command = (*base, "-g", "daemon off; master_process off;")
            monkeypatch.setattr(nginx, "_locate_configuration", lambda: (folder, self.config))
        elif kind == "apache2":
            self.command = (program, "-f", config, "-X")
            monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", folder)
            monkeypatch.setattr(
                apache, "run_host_command", lambda command: output_of(program, "-f", config, *command[1:])
            )
        else:
            monkeypatch.setattr(self.module, "CONFIG", self.config)
            caddy_command = ("env", f"HOME={folder}", program, "run", "--adapter", "caddyfile", "--config", config)
            self.command = (program, "-f", config) if kind == "haproxy" else caddy_command

    def configure(self, *files):
        self.configure_sites([([NAME], files)])

    def configure_sites(self, sites, *, snippets=False):
        """Write the sites, each with its names and files. With `snippets`, the sites include their certificates."""
        self.config.write_text(getattr(self, f"_render_{self.kind}")(sites, snippets))

    def _render_nginx(self, sites, snippets):
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        temporary = "".join(f"{kind}_temp_path {self.folder}/{kind};\n" for kind in kinds)
        text = f"pid {self.folder}/pid;\nevents {{}}\nhttp {{\naccess_log off;\n{temporary}"
        for names, files in sites:
            lines = "".join(f"ssl_certificate {file};\nssl_certificate_key {file};\n" for file in files)
            if snippets:
                lines = f"include {self._write_snippet(files, lines)};\n"
            text += f"server {{\nlisten {self.address} ssl;\nserver_name {' '.join(names) or '_'};\n{lines}}}\n"
        text += "}\n"
        return text

    def _render_apache2(self, sites, snippets):
        text = "".join(
            f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
            for name in ("mpm_prefork", "authz_core", "ssl")
        )
        text += f"ServerName a\nPidFile {self.folder}/pid\nErrorLog /dev/stderr\nListen {self.address}\n"
        for names, files in sites:
            lines = "".join(f"SSLCertificateFile {file}\n" for file in files)
            if snippets:
                lines = f"Include {self._write_snippet(files, lines)}\n"
            lines += "".join(f"Server{'Alias' if index else 'Name'} {name}\n" for index, name in enumerate(names))
            text += f"<VirtualHost {self.address}>\nSSLEngine on\n{lines}</VirtualHost>\n"
        return text

    def _render_haproxy(self, sites, snippets):
        all_files = list(dict.fromkeys(file for _, files in sites for file in files))
        options = " ".join(f"crt {file}" for file in all_files)
        if snippets:
            lines = "".join(f"{file}\n" for file in all_files)
            options = f"crt-list {self._write_snippet(all_files, lines)}"
        text = f"frontend web\n  mode http\n  timeout client 5s\n  bind {self.address} ssl {options}\n"
        text += "".join(f"  acl site hdr(host) {name}\n" for names, _ in sites for name in names)
        return text

    def _render_caddy(self, sites, snippets):
        text = "{\n\tadmin off\n\tauto_https off\n\tservers {\n\t\tprotocols h1\n\t}\n}\n"
        for number, (names, files) in enumerate(sites):
            lines = "".join(f"\ttls {file} {file}\n" for file in files)
            if snippets:
                text += f"(tls{number}) {{\n{lines}}}\n"
                lines = f"\timport tls{number}\n"
            text += f"{', '.join(f'{name}:{self.port}' for name in names)} {{\n\tbind 127.0.0.1\n{lines}}}\n"
        return text

    def _write_snippet(self, files, lines):
        snippet = self.folder / f"{files[0].stem}.snippet"
        snippet.write_text(lines)
        return snippet

    def describe(self, file, algorithm, names=(NAME,)):
        """Return a certificate as the install command knows it."""
        paths = [str(file)] if self.kind == "haproxy" else [str(file), str(file)]
        return NewCertificate(
            names=names, paths=paths, algorithm=algorithm, managed_folder=self.folder / "agent", now=SystemClock().now()
        )

    def apply(self, new):
        """Make and return the change of the install command."""
        change = self.module.WEB_SERVER.plan_change(new)
        for edit in change.edits:
            edit.path.write_text(edit.after)
        assert not self.module.WEB_SERVER.plan_change(new).edits, "a second run changes nothing"
        return change

    def install(self, file, algorithm, names=(NAME,)):
        """Make the change of the install command, and return its warnings and its notes on key algorithms."""
        change = self.apply(self.describe(file, algorithm, names))
        notes = format_key_algorithm_notes(change.previous, algorithm, change.list_files_beside(file))
        return "\n".join([*change.warnings, *notes])

    @asynccontextmanager
    async def running(self):
        async def listens():
            await (await trio.open_tcp_stream("127.0.0.1", self.port)).aclose()

        program = Program(argv=self.command, folder=self.folder)
        program.start()
        try:
            await program.ready(listens)
            yield
        finally:
            program.kill()

    async def served(self):
        """Start the server, and return what a client with only RSA and a client with only ECDSA get."""
        async with self.running():
            return self.fetch_certificate(NAME, "aRSA"), self.fetch_certificate(NAME, "aECDSA")

    def fetch_certificate(self, name, ciphers="", version=None):
        """Return the certificate for a name in DER, or None if the server refuses the handshake."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if version:
            context.minimum_version = context.maximum_version = version
        if ciphers:
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.set_ciphers(ciphers)
        with (
            suppress(ssl.SSLError),
            socket.create_connection(("127.0.0.1", self.port), timeout=30) as connection,
            context.wrap_socket(connection, server_hostname=name) as tls,
        ):
            return tls.getpeercert(binary_form=True)
        return None
