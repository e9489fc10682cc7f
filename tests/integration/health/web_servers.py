"""Runs nginx, Apache and HAProxy with a layout, which each server's class writes in a random style.

Every configuration also has names that no TLS client can request: `plain` is a site without TLS, `commented` is in a
comment, and `disabled` is in a file that nothing includes.
"""

from __future__ import annotations

import shutil
import signal
from abc import ABC, abstractmethod
from collections.abc import Iterable
from pathlib import Path
from random import Random

from tests.integration.health.layouts import ANY_ADDRESS, Layout, Listener, VirtualHost
from tests.integration.site import eventually
from tests.support.program import WAIT_TIMEOUT_SECONDS, Program, executes, new_folder


class WebServer(ABC):
    """A web server whose main file is in `conf`, with further files there and in `elsewhere`."""

    name: str
    _reload_signal: signal.Signals
    _loaded_message: str

    def __init__(self, parent: Path, rng: Random) -> None:
        self.domain = f"{self.name}.example.test"
        self.folder = new_folder(parent, self.name)
        self.certificate_files: dict[str, Path] = {}  # by label; each file includes the key
        self.program = Program(argv=self._build_command(), folder=self.folder)
        self._rng = rng

    async def load(self, layout: Layout) -> None:
        """Start or reload the server, and wait until no worker has the previous configuration."""
        for name in ("conf", "elsewhere"):
            shutil.rmtree(self.folder / name, ignore_errors=True)
        self._write_configuration(layout)
        old_workers = []
        log_offset = 0
        if self.program.alive:
            old_workers = self._list_workers()
            log_offset = len(self.program.log())
            self.program.send(self._reload_signal)
        else:
            self.program.start()

        async def has_loaded() -> bool:
            log = self.program.log()[log_offset:]
            assert self.program.alive, log
            return self._loaded_message in log and not any(map(executes, old_workers))

        await eventually(has_loaded, WAIT_TIMEOUT_SECONDS)

    def copy_configuration(self, destination: Path) -> None:
        shutil.copytree(self.folder, destination / self.name, ignore=shutil.ignore_patterns("*.pem", "temp"))

    @abstractmethod
    def _build_command(self) -> tuple[str, ...]: ...

    @abstractmethod
    def _write_configuration(self, layout: Layout) -> None: ...

    def _list_workers(self) -> list[int]:
        children = Path(f"/proc/{self.program.pid}/task/{self.program.pid}/children").read_text()
        return [int(pid) for pid in children.split()]

    def _write(self, relative_path: str, lines: Iterable[str]) -> Path:
        path = self.folder / relative_path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(f"{line}\n" for line in lines))
        return path

    def _include_at_random(self, name: str, lines: list[str], directive: str) -> list[str]:
        """Return the lines, or move them into a file and return the `directive` that includes the file."""
        match self._rng.choice(["inline", "relative", "other folder", "linked"]):
            case "relative":
                self._write(f"conf/snippets/{name}.inc", lines)
                return [directive.format(f"snippets/{name}.inc")]
            case "other folder":
                path = self._write(f"elsewhere/{name}", lines)
                return [directive.format(f'"{path}"')]
            case "linked":
                enabled = self.folder / f"conf/{name}-enabled"
                enabled.mkdir(parents=True)
                (enabled / "site.conf").symlink_to(self._write(f"conf/sites-available/{name}.conf", lines))
                return [directive.format(f"{enabled}/*.conf")]
        return lines


class Nginx(WebServer):
    name = "nginx"
    _reload_signal = signal.SIGHUP
    _loaded_message = "start worker process "

    def _build_command(self) -> tuple[str, ...]:
        return ("nginx", "-e", "stderr", "-p", str(self.folder), "-c", f"{self.folder}/conf/main.conf")

    def _write_configuration(self, layout: Layout) -> None:
        has_explicit_default = self._rng.random() < 0.5
        sites = self._rng.sample(layout.sites, len(layout.sites)) if has_explicit_default else layout.sites
        lines = ["daemon off; pid pid; error_log stderr notice;", "events {}", "http {", "access_log off;"]
        lines += (f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        lines += ["server_names_hash_bucket_size 128;", "ssl_protocols TLSv1.2 TLSv1.3;"]
        lines += self._format_certificate("wildcard")
        lines.append(f"server {{ listen {layout.plain_listener}; server_name plain.{layout.domain}; }}")
        for number, site in enumerate(sites):
            options = "ssl default_server" if has_explicit_default and site is layout.sites[0] else "ssl"
            lines += self._include_at_random(f"site{number}", self._format_site(number, site, options), "include {};")
        self._write("conf/main.conf", [*lines, "}"])
        disabled = VirtualHost([f"disabled.{layout.domain}"], ["wildcard"], list(layout.listeners))
        self._write("conf/disabled.conf", self._format_site(len(sites), disabled, "ssl"))

    def _format_site(self, number: int, site: VirtualHost, listen_options: str) -> list[str]:
        settings = [f"listen {str(listener).removeprefix('*:')} {listen_options};" for listener in site.listeners]
        inherits_certificate = site.certificates == ["wildcard"] and self._rng.random() < 0.5
        if not inherits_certificate:
            for label in site.certificates:
                settings += self._format_certificate(label)
        separator = self._rng.choice([" ", "\n    ", "; server_name "])
        return [
            "server {",
            f"server_name {separator.join(site.names) or '_'};  # server_name commented.{self.domain};",
            *self._include_at_random(f"tls{number}", settings, "include {};"),
            'location / { return 200 "} #"; }',
            "}",
        ]

    def _format_certificate(self, label: str) -> list[str]:
        file = self.certificate_files[label]
        return [f"ssl_certificate {file};", f"ssl_certificate_key {file};"]


class Apache(WebServer):
    name = "apache"
    _reload_signal = signal.SIGUSR1
    _loaded_message = "resuming normal operations"

    def _build_command(self) -> tuple[str, ...]:
        return ("apache2", "-d", f"{self.folder}/conf", "-f", "main.conf", "-DFOREGROUND")

    def _write_configuration(self, layout: Layout) -> None:
        modules = ("mpm_event", "authz_core", "ssl")
        lines = [f"LoadModule {module}_module /usr/lib/apache2/modules/mod_{module}.so" for module in modules]
        lines += ["ServerName localhost", "User nobody", "Group nogroup", "StartServers 1", "MinSpareThreads 1"]
        lines += [f"PidFile {self.folder}/pid", f"ErrorLog {self.folder}/log", f"DefaultRuntimeDir {self.folder}"]
        lines.append(f"Define DOMAIN {layout.domain}")
        shared_ports = {listener.port for listener in layout.listeners if listener.address == ANY_ADDRESS}
        lines += (f"Listen {port}" for port in shared_ports)
        lines += (f"Listen {listener}" for listener in layout.listeners if listener.port not in shared_ports)
        lines.append(f"Listen {layout.plain_listener}")
        lines += [f"<VirtualHost {layout.plain_listener}>", f"ServerName plain.{layout.domain}", "</VirtualHost>"]
        for number, site in enumerate(layout.sites):
            directive = self._rng.choice(["Include {}", "IncludeOptional {}"])
            lines += self._include_at_random(f"site{number}", self._format_site(number, site), directive)
        self._write("conf/main.conf", lines)
        disabled = VirtualHost([f"disabled.{layout.domain}"], ["wildcard"], list(layout.listeners))
        self._write("conf/disabled.conf", self._format_site(len(layout.sites), disabled))

    def _format_site(self, number: int, site: VirtualHost) -> list[str]:
        domain = self._rng.choice([self.domain, self.domain.upper(), "${DOMAIN}"])
        name, *aliases = [name.replace(self.domain, domain) for name in site.names] or ["localhost"]
        lines = [f"<VirtualHost {' '.join(map(str, site.listeners))}>", f"# ServerAlias commented.{self.domain}"]
        lines.append(self._rng.choice([f"ServerName {name}", f'servername "{name}"', f"ServerName {name}:443"]))
        if aliases:
            lines.append("ServerAlias " + self._rng.choice([" ", " \\\n    ", "\nServerAlias "]).join(aliases))
        settings = [f"SSLCertificateFile {self.certificate_files[label]}" for label in site.certificates]
        lines += self._include_at_random(f"tls{number}", ["SSLEngine on", *settings], "Include {}")
        lines.append("</VirtualHost>")
        return self._rng.choice([lines, ["<IfModule mod_ssl.c>", *lines, "</IfModule>"]])


class Haproxy(WebServer):
    name = "haproxy"
    _reload_signal = signal.SIGUSR2
    _loaded_message = "Loading success"

    def _build_command(self) -> tuple[str, ...]:
        return ("haproxy", "-W", "-db", "-f", "conf/main.cfg", "-f", f"{self.folder}/elsewhere")

    def _write_configuration(self, layout: Layout) -> None:
        lines = ["global", "nbthread 1", "maxconn 100", "hard-stop-after 1s", "defaults", "mode http"]
        lines += (f"timeout {kind} 60s" for kind in ("client", "connect", "server"))
        lines += ["frontend plain", f"bind {layout.plain_listener}", *self._format_rule([f"plain.{layout.domain}"])]
        for number, listener in enumerate(layout.listeners):
            frontend = self._format_frontend(f"tls{number}", layout, listener)
            if self._rng.random() < 0.5:
                lines += frontend
            else:
                self._write(f"elsewhere/tls{number}.cfg", frontend)
        self._write("conf/main.cfg", lines)
        self._write("elsewhere/backend.cfg", ["backend site", "http-request return status 200"])
        bind = f"bind {layout.listeners[0]} ssl crt {self.certificate_files['wildcard']}"
        self._write("elsewhere/old.disabled", ["frontend old", bind, *self._format_rule([f"disabled.{layout.domain}"])])

    def _format_frontend(self, name: str, layout: Layout, listener: Listener) -> list[str]:
        sites = layout.list_sites_at(listener)
        labels = dict.fromkeys(label for site in sites for label in site.certificates)
        # Without SNI filters, HAProxy chooses by the certificates' names, and prefers an ECDSA wildcard to RSA.
        needs_filters = layout.mistake is not None or "pay" in labels
        if needs_filters or self._rng.random() < 0.3:
            entries = (
                f"{self.certificate_files[label]} {' '.join(site.names)}"
                for site in sites
                for label in site.certificates
            )
            certificates = f"crt-list {self._write(f'conf/{name}.list', entries)}"
            routed_sites = self._rng.sample(sites, len(sites) // 2)
        else:
            certificates = " ".join(f"crt {self.certificate_files[label]}" for label in labels)
            routed_sites = sites
        lines = [f"frontend {name}", f"bind {listener} ssl {certificates}{self._rng.choice(['', ' strict-sni'])}"]
        for site in routed_sites:
            if site.names:
                lines += self._format_rule(site.names)
        return [*lines, f"default_backend site  # if {{ hdr(host) commented.{self.domain} }}"]

    def _format_rule(self, names: list[str]) -> list[str]:
        sample = self._rng.choice(["hdr(host)", "req.hdr(Host)", "ssl_fc_sni"])
        patterns = " ".join(names)
        if self._rng.random() < 0.3:
            patterns = f"-f {self._write(f'conf/{names[0]}.hosts', names)}"
        if self._rng.random() < 0.5:
            return [f"use_backend site if {{ {sample} -i {patterns} }}"]
        acl = f"is_{names[0].partition('.')[0]}"
        return [f"acl {acl} {sample} -i {patterns}", f"use_backend site if {acl}"]
