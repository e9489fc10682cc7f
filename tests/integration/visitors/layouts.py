"""Generates the files of an nginx or Apache host: listeners, default sites, redirects, snippets and site contents."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from random import Random

import attrs

from tests.integration.commands.sites import APACHE, NGINX, WebServer
from tests.integration.install.certificates import issue_old_certificate
from tests.integration.install.scenarios import OldCertificate

IPV4 = "127.0.0.1"
SECOND_IPV4 = "127.0.0.5"  # the only address that sites name
IPV6 = "::1"
PATHS = ("/", "/old/")
APPLICATION_PATH = "/app/"
PRIVATE_PATH = "/private/"  # which each site refuses over HTTPS, as for a missing client certificate
PRIVATE_PAGE = "private/index.html"
_ANY_IPV4 = "*"
_ANY_IPV6 = "[::]"
_BACK_TO_HTTP = {
    "nginx": "if ($https) { return 301 http://$host$request_uri; }\n",
    "apache2": "RewriteEngine on\nRewriteCond %{HTTPS} on\nRewriteRule ^ http://%{HTTP_HOST}%{REQUEST_URI} [R=301,L]\n",
}
_REFUSAL_OVER_HTTPS = {
    "nginx": [f"location {PRIVATE_PATH} {{ if ($https) {{ return 403; }} }}"],
    "apache2": [f"<Location {PRIVATE_PATH}>", "Require expr %{HTTPS} == 'off'", "</Location>"],
}


@attrs.frozen(kw_only=True)
class Site:
    """A site with its own file. Each page of the site starts with the `label`."""

    label: str
    names: Sequence[str]
    path: Path
    may_loop: bool = False  # a folder sends HTTPS back to HTTP


class Layout:
    """A random host, whose `files` grow with each site."""

    def __init__(self, web_server: WebServer, rng: Random, domain: str, application_url: str) -> None:
        self.files: dict[Path, str] = {}
        self.sites: list[Site] = []
        self.ipv6_names: set[str] = set()  # that have an AAAA record
        self._web_server = web_server
        self._is_nginx = web_server is NGINX
        self._rng = rng
        self._domain = domain
        self._application_url = application_url
        self._has_aaaa_records = rng.random() < 0.5
        self._has_dual_stack_socket = self._is_nginx and rng.random() < 0.2
        self._write_main_file()
        self._write_default_site()

    def add_plain_site(self, *, is_simple: bool = False) -> Site:
        """Add a site on port 80, with an alias that is served, is redirected, or is missing."""
        label, name, path = self._name_site()
        alias = "none" if is_simple else self._rng.choice(["none", "served", "redirected"])
        may_loop = not is_simple and self._rng.random() < 0.25
        hosts = self._choose_hosts()
        lines = self._write_content(label, may_loop=may_loop)
        names = [name] if alias == "none" else [name, f"www.{name}"]
        text = self._format_block(hosts, 80, names if alias == "served" else [name], lines)
        if alias == "redirected":
            redirect = f"return 301 $scheme://{name}$request_uri;" if self._is_nginx else f"Redirect / http://{name}/"
            text += self._format_block(hosts, 80, names[1:], [redirect])
        return self._register(Site(label=label, names=names, path=path, may_loop=may_loop), text)

    def add_tls_site(self) -> Site:
        """Add a site with a purchased certificate in a snippet, at addresses that ignore those of its port 80."""
        label, name, path = self._name_site()
        content = self._write_content(label, may_loop=False)
        tls_hosts = self._rng.choice([[_ANY_IPV4], [_ANY_IPV4, SECOND_IPV4], [_ANY_IPV4, _ANY_IPV6]])
        redirect = "return 301 https://$host$request_uri;" if self._is_nginx else f"Redirect / https://{name}/"
        text = self._format_block(tls_hosts, 443, [name], [*content, self._write_certificate(name)])
        text += self._format_block(self._choose_hosts(), 80, [name], self._rng.choice([content, [redirect]]))
        return self._register(Site(label=label, names=[name], path=path), text)

    def add_wildcard_site(self) -> Site:
        """Add a site on port 80 that also has all names below its own name."""
        label, name, path = self._name_site()
        names = [name, f"*.{name}"]
        text = self._format_block([_ANY_IPV4], 80, names, self._write_content(label, may_loop=False))
        return self._register(Site(label=label, names=[name, f"any.{name}"], path=path), text)

    def add_site_below(self, parent: Site) -> Site:
        """Add a site on port 80 that overrides a site's wildcard. For Apache, its file has to be loaded first."""
        label, _, _ = self._name_site()
        names = [f"{label}.{parent.names[0]}"]
        text = self._format_block([_ANY_IPV4], 80, names, self._write_content(label, may_loop=False))
        return self._register(Site(label=label, names=names, path=parent.path.with_stem(f"1-{label}")), text)

    def add_alias(self, site: Site, text: str) -> tuple[Site, str]:
        """Return a site and the present text of its file with one more name, which only the block for port 80 gets."""
        alias = f"alias.{site.names[0]}"
        name = re.escape(site.names[0])
        pattern = rf"(listen \S*80;.*?server_name {name})" if self._is_nginx else rf"(:80>.*?ServerName {name})"
        addition = f" {alias}" if self._is_nginx else f"\nServerAlias {alias}"
        changed = attrs.evolve(site, names=[*site.names, alias])
        self.sites[self.sites.index(site)] = changed
        if self._has_aaaa_records:
            self.ipv6_names.add(alias)
        return changed, re.sub(pattern, rf"\1{addition}", text, count=1, flags=re.DOTALL)

    def _name_site(self) -> tuple[str, str, Path]:
        label = f"site{len(self.sites)}"
        file_name = f"{self._rng.choice('abxy')}-{label}.conf"  # the order of the files selects the default sites
        return label, f"{label}.{self._domain}", self._web_server.sites_folder / file_name

    def _register(self, site: Site, text: str) -> Site:
        self.files[site.path] = text.replace("\n", self._rng.choice(["\n", "\n", "\r\n"]))
        self.sites.append(site)
        if self._has_aaaa_records:
            self.ipv6_names.update(site.names)
        return site

    def _choose_hosts(self) -> Sequence[str]:
        if self._has_dual_stack_socket:
            return [_ANY_IPV6]
        return self._rng.choices(
            [[_ANY_IPV4], [_ANY_IPV4, _ANY_IPV6], [_ANY_IPV4, _ANY_IPV6, SECOND_IPV4], [_ANY_IPV6]], [4, 6, 1, 1]
        )[0]

    def _write_main_file(self) -> None:
        text = self._web_server.main_text
        if self._web_server is APACHE:
            text = text.replace("Listen 443", self._rng.choice(["Listen 443"] * 3 + ["Listen 0.0.0.0:443"]))
            for module in ("proxy", "proxy_http"):
                text += f"LoadModule {module}_module /usr/lib/apache2/modules/mod_{module}.so\n"
            text += f"UseCanonicalName {self._rng.choice(['On', 'Off'])}\n"
            text += "<Directory /var/www>\n    AllowOverride All\n</Directory>\n"
        self.files[self._web_server.main_file] = text

    def _write_default_site(self) -> None:
        kind = self._rng.choice(["none", "content", "content with TLS"])
        if kind == "none" and not self._has_dual_stack_socket:
            return
        content = self._write_content("default", may_loop=False)
        options = " default_server ipv6only=off" if self._has_dual_stack_socket else " default_server"
        text = self._format_block(self._choose_hosts(), 80, [], content, options)
        if kind == "content with TLS":
            hosts = self._rng.choice([[_ANY_IPV4], [_ANY_IPV4, _ANY_IPV6]])
            certificate = self._write_certificate(f"default.{self._domain}")
            text += self._format_block(hosts, 443, [], [*content, certificate], " default_server")
        self.files[self._web_server.sites_folder / f"{self._rng.choice(['000-', ''])}default.conf"] = text

    def _write_content(self, label: str, *, may_loop: bool) -> Sequence[str]:
        """Write a site's pages, and return the lines that serve them."""
        root = Path("/var/www", self._domain, label)
        for page in ("index.html", "old/index.html", PRIVATE_PAGE):
            self.files[root / page] = f"{label}: {page}"
        line = f"root {root};" if self._is_nginx else f"DocumentRoot {root}"
        lines = [self._write_snippet(f"{label}-root", f"{line}\n") if self._rng.random() < 0.4 else line]
        backend = f"{self._application_url}/{label}/"
        if self._is_nginx:
            lines.append(f"location {APPLICATION_PATH} {{ proxy_pass {backend}; }}")
        else:
            lines.append(f"ProxyPass {APPLICATION_PATH} {backend}")
        lines += _REFUSAL_OVER_HTTPS[self._web_server.program]
        rule = _BACK_TO_HTTP[self._web_server.program]
        if may_loop and self._is_nginx:
            lines.append(f"location /old/ {{ {self._write_snippet(f'{label}-old', rule)} }}")
        elif may_loop:
            self.files[root / "old/.htaccess"] = rule
        return lines

    def _write_certificate(self, name: str) -> str:
        file = Path("/etc/ssl/sites", f"{name}.pem")
        self.files[file] = issue_old_certificate(OldCertificate("ec256", (name,)))
        if self._is_nginx:
            return self._write_snippet(name, f"ssl_certificate {file};\nssl_certificate_key {file};\n")
        return self._write_snippet(name, f"SSLEngine on\nSSLCertificateFile {file}\n")

    def _write_snippet(self, name: str, text: str) -> str:
        path = self._web_server.main_file.parent / "snippets" / f"{name}.conf"
        self.files[path] = text
        return f"include {path};" if self._is_nginx else f"Include {path}"

    def _format_block(
        self, hosts: Sequence[str], port: int, names: Sequence[str], lines: Sequence[str], options: str = ""
    ) -> str:
        if self._is_nginx:
            options += " ssl" if port == 443 else ""
            listens = [f"listen {host}:{port}{options};".replace("*:", "") for host in hosts]
            start, end = "server {", "}"
            lines = [*listens, f"server_name {' '.join(names) or '_'};", *lines]
        else:
            addresses = dict.fromkeys(f"{host.replace(_ANY_IPV6, _ANY_IPV4)}:{port}" for host in hosts)
            start, end = f"<VirtualHost {' '.join(addresses)}>", "</VirtualHost>"
            lines = [*(f"Server{'Alias' if index else 'Name'} {name}" for index, name in enumerate(names)), *lines]
        indentation = self._rng.choice(["\t", "  ", "    "])
        return "".join(f"{line}\n" for line in (start, *(indentation + line for line in lines), end))
