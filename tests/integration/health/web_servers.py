"""Runs nginx, Apache and HAProxy with a layout, which each server's class writes in a random style.

Every configuration also has names that no TLS client can request: `plain` is a site without TLS, `commented` is in a
comment, and `disabled` is in a file that nothing includes.
"""

from __future__ import annotations

import shutil
import signal
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random

from tests.integration.health.layouts import ANY_ADDRESS, HTTPS_PORT, Layout, Listener, SiteOption, VirtualHost
from tests.integration.site import eventually
from tests.support.program import WAIT_TIMEOUT_SECONDS, Program, executes, new_folder

DOCUMENT_ROOTS = Path("/var/www")  # Apache reads each site's page from a folder that is named after the content
GENERATED_FILE = "conf/panel/site.conf"
NGINX_STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")
_GENERATED_HEADER = "# DO NOT MODIFY THIS FILE BECAUSE IT WAS GENERATED AUTOMATICALLY"
_RSA_CIPHERS = "ECDHE-RSA-AES128-GCM-SHA256:ECDHE-RSA-AES256-GCM-SHA384"


class WebServer(ABC):
    """A web server whose main file is in `conf`, with further files there and in `elsewhere`.

    With `is_packaged`, the files are for Debian's service, on a host that mounts `conf` at the package's folder.
    """

    name: str
    packaged_main_file: Path
    _custom_main_file = "main.conf"
    _reload_signal: signal.Signals
    _loaded_message: str

    def __init__(self, parent: Path, rng: Random, *, is_packaged: bool = False) -> None:
        self.domain = f"{self.name}.example.test"
        self.folder = new_folder(parent, self.name)
        self.certificate_files: dict[str, Path] = {}  # by label; each file includes the key
        self.program = Program(argv=self._build_command(), folder=self.folder)
        self._rng = rng
        self._is_packaged = is_packaged
        self._main_file = f"conf/{self.packaged_main_file.name if is_packaged else self._custom_main_file}"

    async def load(self, layout: Layout) -> None:
        """Start or reload the server, and wait until no worker has the previous configuration."""
        for name in ("conf", "elsewhere"):
            shutil.rmtree(self.folder / name, ignore_errors=True)
        self.write_configuration(layout)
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
    def write_configuration(self, layout: Layout) -> None: ...

    def _list_workers(self) -> list[int]:
        children = Path(f"/proc/{self.program.pid}/task/{self.program.pid}/children").read_text()
        return [int(pid) for pid in children.split()]

    def _write(self, relative_path: str, lines: Iterable[str]) -> Path:
        path = self.folder / relative_path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(f"{line}\n" for line in lines))
        return path

    def _include_site(self, number: int, site: VirtualHost, lines: list[str], directive: str) -> list[str]:
        if SiteOption.GENERATED_FILE in site.options:
            return [directive.format(self._write(GENERATED_FILE, [_GENERATED_HEADER, *lines]))]
        return self._include_at_random(f"site{number}", lines, directive)

    def _include_settings(self, number: int, site: VirtualHost, lines: list[str], directive: str) -> list[str]:
        if site.options & {SiteOption.GENERATED_FILE, SiteOption.TEMPLATE}:
            return lines
        return self._include_at_random(f"tls{number}", lines, directive)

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
    packaged_main_file = Path("/etc/nginx/nginx.conf")
    _reload_signal = signal.SIGHUP
    _loaded_message = "start worker process "

    def _build_command(self) -> tuple[str, ...]:
        return ("nginx", "-e", "stderr", "-p", str(self.folder), "-c", f"{self.folder}/conf/main.conf")

    def write_configuration(self, layout: Layout) -> None:
        has_explicit_default = self._rng.random() < 0.5
        sites = self._rng.sample(layout.sites, len(layout.sites)) if has_explicit_default else layout.sites
        lines = ["daemon off; pid pid; error_log stderr notice;"]
        if self._is_packaged:
            lines = [f"pid /run/nginx.pid; error_log {self.folder}/log;"]
        if layout.stream_target:
            lines.append(f"load_module {NGINX_STREAM_MODULE};")
            lines.append(f"stream {{ server {{ listen 443; ssl_preread on; proxy_pass {layout.stream_target}; }} }}")
        lines += ["events {}", "http {", "access_log off;"]
        if not self._is_packaged:
            lines += (f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        lines += ["server_names_hash_bucket_size 128;", "ssl_protocols TLSv1.2 TLSv1.3;"]
        if any("wildcard" in site.certificates for site in sites):
            lines += self._format_certificate("wildcard")
        lines.append(f"server {{ listen {layout.plain_listener}; server_name plain.{layout.domain}; }}")
        for number, site in enumerate(sites):
            options = ["ssl"] if site.certificates else []
            if site.certificates and layout.has_proxy_protocol:
                options.append("proxy_protocol")
            if has_explicit_default and site is layout.list_sites_at(site.listeners[0])[0]:
                options.append("default_server")
            lines += self._include_site(number, site, self._format_site(number, site, options), "include {};")
        self._write(self._main_file, [*lines, "}"])
        disabled = VirtualHost([f"disabled.{layout.domain}"], ["wildcard"], list(layout.listeners))
        self._write("conf/disabled.conf", self._format_site(len(sites), disabled, ["ssl"]))

    def _format_site(self, number: int, site: VirtualHost, listen_options: list[str]) -> list[str]:
        addresses = (str(listener).removeprefix("*:") for listener in site.listeners)
        settings = [f"listen {' '.join([address, *listen_options])};" for address in addresses]
        inherits_certificate = site.certificates == ["wildcard"] and self._rng.random() < 0.5
        variables = []
        if SiteOption.TEMPLATE in site.options:
            file = self.certificate_files[site.certificates[0]]
            variables.append(f"map $ssl_server_name $file{number} {{ default {file}; }}")
            settings += [f"ssl_certificate $file{number};", f"ssl_certificate_key $file{number};"]
        elif not inherits_certificate:
            for label in site.certificates:
                settings += self._format_certificate(label)
        separator = self._rng.choice([" ", "\n    ", "; server_name "])
        return [
            *variables,
            "server {",
            f"server_name {separator.join(site.names) or '_'};  # server_name commented.{self.domain};",
            *self._include_settings(number, site, [*settings, *self._format_options(site)], "include {};"),
            self._format_response(site),
            "}",
        ]

    def _format_options(self, site: VirtualHost) -> Iterator[str]:
        if SiteOption.CLIENT_CERTIFICATES in site.options:
            yield f"ssl_verify_client on; ssl_client_certificate {self.certificate_files['client-ca']};"
        if SiteOption.RSA_CIPHERS_ONLY in site.options:
            yield f"ssl_ciphers {_RSA_CIPHERS};"
        if SiteOption.TLS_1_2_ONLY in site.options:
            yield "ssl_protocols TLSv1.2;"
        if SiteOption.REDIRECTED_PATH in site.options:
            yield f"location /docs {{ return 301 https://docs.{self.domain}/; }}"

    def _format_response(self, site: VirtualHost) -> str:
        if not site.redirect:
            return f'location / {{ return 200 "{site.content}\\n}} #"; }}'
        target = "$host" if site.redirect in site.names else site.redirect
        redirect = f"return 301 https://{target}$request_uri;"
        return f"location / {{ {redirect} }}" if SiteOption.REDIRECT_IN_LOCATION in site.options else redirect

    def _format_certificate(self, label: str) -> list[str]:
        file = self.certificate_files[label]
        return [f"ssl_certificate {file};", f"ssl_certificate_key {file};"]


class Apache(WebServer):
    name = "apache"
    packaged_main_file = Path("/etc/apache2/apache2.conf")
    _reload_signal = signal.SIGUSR1
    _loaded_message = "resuming normal operations"

    def _build_command(self) -> tuple[str, ...]:
        return ("apache2", "-d", f"{self.folder}/conf", "-f", "main.conf", "-DFOREGROUND")

    def write_configuration(self, layout: Layout) -> None:
        modules = ("mpm_event", "authz_core", "ssl", "alias", "dir", "macro", "remoteip", "rewrite")
        lines = [f"LoadModule {module}_module /usr/lib/apache2/modules/mod_{module}.so" for module in modules]
        lines += [f"ServerName {layout.server_name}", "User nobody", "Group nogroup"]
        lines += ["StartServers 1", "MinSpareThreads 1"]
        lines += [f"PidFile {self.folder}/pid", f"ErrorLog {self.folder}/log", f"DefaultRuntimeDir {self.folder}"]
        lines.append(f"Define DOMAIN {layout.domain}")
        shared_ports = {listener.port for listener in layout.listeners if listener.address == ANY_ADDRESS}
        lines += (f"Listen {port}" for port in shared_ports)
        lines += (f"Listen {listener}" for listener in layout.listeners if listener.port not in shared_ports)
        lines.append(f"Listen {layout.plain_listener}")
        lines += [f"<VirtualHost {layout.plain_listener}>", f"ServerName plain.{layout.domain}", "</VirtualHost>"]
        for number, site in enumerate(layout.sites):
            directive = self._rng.choice(["Include {}", "IncludeOptional {}"])
            lines += self._include_site(number, site, self._format_site(number, site, layout), directive)
        self._write(self._main_file, lines)
        disabled = VirtualHost([f"disabled.{layout.domain}"], ["wildcard"], list(layout.listeners))
        self._write("conf/disabled.conf", self._format_site(len(layout.sites), disabled, layout))

    def _format_site(self, number: int, site: VirtualHost, layout: Layout) -> list[str]:
        domain = self._rng.choice([self.domain, self.domain.upper(), "${DOMAIN}"])
        name, *aliases = [name.replace(self.domain, domain) for name in site.names] or ["localhost"]
        lines = [f"<VirtualHost {' '.join(map(str, site.listeners))}>", f"# ServerAlias commented.{self.domain}"]
        if site.names or not self._is_packaged:
            port = HTTPS_PORT if site.certificates else site.listeners[0].port
            lines.append(self._rng.choice([f"ServerName {name}", f'servername "{name}"', f"ServerName {name}:{port}"]))
        else:
            lines[0] = lines[0].replace("*:443", self._rng.choice(["*:443", "_default_:443"]))
        if aliases:
            lines.append("ServerAlias " + self._rng.choice([" ", " \\\n    ", "\nServerAlias "]).join(aliases))
        lines += self._include_settings(number, site, list(self._format_settings(site, layout)), "Include {}")
        lines.append("</VirtualHost>")
        if SiteOption.TEMPLATE in site.options:
            body = (line.replace(name, "$name") for line in lines)
            return [f"<Macro Site{number} $name>", *body, "</Macro>", f"Use Site{number} {name}"]
        return self._rng.choice([lines, ["<IfModule mod_ssl.c>", *lines, "</IfModule>"]])

    def _format_settings(self, site: VirtualHost, layout: Layout) -> Iterator[str]:
        if site.certificates:
            yield "SSLEngine on"
            yield from (f"SSLCertificateFile {self.certificate_files[label]}" for label in site.certificates)
            if layout.has_proxy_protocol:
                yield "RemoteIPProxyProtocol On"
        if SiteOption.CLIENT_CERTIFICATES in site.options:
            yield "SSLVerifyClient require"
            yield f"SSLCACertificateFile {self.certificate_files['client-ca']}"
        if SiteOption.RSA_CIPHERS_ONLY in site.options:
            yield f"SSLCipherSuite {_RSA_CIPHERS}"
        if SiteOption.TLS_1_2_ONLY in site.options:
            yield "SSLProtocol TLSv1.2"
        if SiteOption.REDIRECTED_PATH in site.options:
            yield f"Redirect /docs https://docs.{self.domain}/"
        if site.redirect:
            rewrite = f"RewriteEngine on\nRewriteRule ^ https://{site.redirect}%{{REQUEST_URI}} [END,R=permanent]"
            yield self._rng.choice([f"Redirect permanent / https://{site.redirect}/", rewrite])
        elif self._is_packaged:
            yield f"DocumentRoot {DOCUMENT_ROOTS / site.content}"


class Haproxy(WebServer):
    name = "haproxy"
    packaged_main_file = Path("/etc/haproxy/haproxy.cfg")
    _custom_main_file = "main.cfg"
    _reload_signal = signal.SIGUSR2
    _loaded_message = "Loading success"

    def _build_command(self) -> tuple[str, ...]:
        return ("haproxy", "-W", "-db", "-f", "conf/main.cfg", "-f", f"{self.folder}/elsewhere")

    def write_configuration(self, layout: Layout) -> None:
        lines = ["global", "nbthread 1", "maxconn 100", "hard-stop-after 1s", "defaults", "mode http"]
        lines += (f"timeout {kind} 60s" for kind in ("client", "connect", "server"))
        plain = VirtualHost([f"plain.{layout.domain}"], [], [layout.plain_listener])
        lines += ["frontend plain", f"bind {layout.plain_listener}", *self._format_rule(plain)]
        for number, listener in enumerate(layout.listeners):
            if not layout.list_sites_at(listener):
                continue
            frontend = self._format_frontend(f"web{number}", layout, listener)
            if self._is_packaged or self._rng.random() < 0.5:
                lines += frontend
            else:
                self._write(f"elsewhere/web{number}.cfg", frontend)
        for site in (plain, *layout.sites):
            lines += [f"backend {site.content}", self._format_response(site)]
        self._write(self._main_file, lines)
        disabled = VirtualHost([f"disabled.{layout.domain}"], ["wildcard"], list(layout.listeners))
        bind = f"bind {layout.listeners[0]} ssl crt {self.certificate_files['wildcard']}"
        self._write("elsewhere/old.disabled", ["frontend old", bind, *self._format_rule(disabled)])

    def _format_frontend(self, name: str, layout: Layout, listener: Listener) -> list[str]:
        sites = layout.list_sites_at(listener)
        labels = dict.fromkeys(label for site in sites for label in site.certificates)
        # Without SNI filters, HAProxy chooses by the certificates' names, and prefers an ECDSA wildcard to RSA.
        needs_filters = layout.mistake is not None or "pay" in labels or any(map(self._format_options, sites))
        routed_sites = sites
        if not labels:
            bind_options = []
        elif needs_filters or self._rng.random() < 0.3:
            entries = (
                f"{self.certificate_files[label]}{self._format_options(site)} {' '.join(site.names)}"
                for site in sites
                for label in site.certificates
            )
            bind_options = ["ssl", f"crt-list {self._write(f'conf/{name}.list', entries)}"]
            if not self._is_packaged:
                routed_sites = self._rng.sample(sites, len(sites) // 2)
        else:
            bind_options = ["ssl", *(f"crt {self.certificate_files[label]}" for label in labels)]
        if labels:
            bind_options += self._rng.choice([[], ["strict-sni"]])
            bind_options += self._format_bind_options(layout, sites[0])
        if sites[0].names:  # without a catch-all, ports 80 and 443 share their rules
            routed_sites = [*routed_sites, *layout.list_http_only_sites(listener)]
        lines = [f"frontend {name}", " ".join([f"bind {listener}", *bind_options])]
        for site in routed_sites:
            if site.names:
                lines += self._format_rule(site)
        return [*lines, f"default_backend {sites[0].content}  # if {{ hdr(host) commented.{self.domain} }}"]

    def _format_bind_options(self, layout: Layout, default_site: VirtualHost) -> Iterator[str]:
        if layout.has_proxy_protocol:
            yield "accept-proxy"
        if SiteOption.RSA_CIPHERS_ONLY in default_site.options:
            yield f"ciphers {_RSA_CIPHERS}"
        if SiteOption.TLS_1_2_ONLY in default_site.options:
            yield "ssl-max-ver TLSv1.2"

    def _format_options(self, site: VirtualHost) -> str:
        if SiteOption.CLIENT_CERTIFICATES in site.options:
            return f" [verify required ca-file {self.certificate_files['client-ca']}]"
        return ""

    def _format_response(self, site: VirtualHost) -> str:
        if site.redirect:
            return f"http-request redirect prefix https://{site.redirect} code 301"
        return f"http-request return status 200 content-type text/plain string {site.content}"

    def _format_rule(self, site: VirtualHost) -> list[str]:
        names = site.names
        sample = self._rng.choice(["hdr(host)", "req.hdr(Host)", "ssl_fc_sni" if site.certificates else "hdr(Host)"])
        patterns = " ".join(names)
        if self._rng.random() < 0.3:
            patterns = f"-f {self._write(f'conf/{site.content}.hosts', names)}"
        if self._rng.random() < 0.5:
            return [f"use_backend {site.content} if {{ {sample} -i {patterns} }}"]
        acl = f"is_{names[0].partition('.')[0]}"
        return [f"acl {acl} {sample} -i {patterns}", f"use_backend {site.content} if {acl}"]
