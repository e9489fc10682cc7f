"""Edits Apache's virtual hosts to serve a certificate. A plain virtual host is copied, as TLS needs another port."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from acme_manager.domain.hosts.service_snippets import APACHE
from acme_manager.setup.host_commands import HostCommandFailed, find_executable, run_host_command
from acme_manager.setup.web_servers.change import (
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    build_file_edits,
    exclude_certificate_at_path,
    read_text_losslessly,
    require_served_names_covered,
)
from acme_manager.setup.web_servers.key_types import (
    REPLACE_ALL,
    CertificateRetentionPolicy,
    SiteCertificate,
    matches_any_name_pattern,
)

_VHOST_LOCATION = re.compile(r"\((/[^()\n]+):(\d+)\)")
_VHOST_END_TAG = re.compile(r"^[ \t]*</VirtualHost>[^\n]*\n?", re.MULTILINE | re.IGNORECASE)
_VHOST_START_TAG = re.compile(r"<VirtualHost\s+([^>]+)>", re.IGNORECASE)
_PORT = re.compile(r":\d+(?=\s|$)|(?<=[^:\d])$")
_NAME_DIRECTIVES = re.compile(r"^[ \t]*Server(?:Name|Alias)[ \t]+([^\n#]+)", re.MULTILINE | re.IGNORECASE)
_SSL_ENGINE_ON = re.compile(r"^[ \t]*SSLEngine[ \t]+on\b", re.MULTILINE | re.IGNORECASE)
_SSL_FILE_DIRECTIVES = re.compile(r"^[ \t]*SSLCertificate(?:Key|Chain)?File\b[^\n]*\n", re.MULTILINE | re.IGNORECASE)
_CERTIFICATE = re.compile(r'^[ \t]*SSLCertificateFile[ \t]+("[^"\n]*"|\S+)', re.MULTILINE | re.IGNORECASE)
_KEY = re.compile(r'^[ \t]*SSLCertificateKeyFile[ \t]+("[^"\n]*"|\S+)', re.MULTILINE | re.IGNORECASE)
_CHAIN = re.compile(r"^[ \t]*SSLCertificateChainFile\b", re.MULTILINE | re.IGNORECASE)
_REDIRECT = re.compile(r"^[ \t]*(?:Redirect|RewriteRule)\b[^\n]*https:", re.MULTILINE | re.IGNORECASE)
_RED_HAT_SERVER_ROOT = Path("/etc/httpd")
_DEBIAN_SERVER_ROOT = Path("/etc/apache2")


class _ApacheVirtualHost(msgspec.Struct, frozen=True):
    path: Path
    start: int
    text: str

    @property
    def server_names(self) -> frozenset[str]:
        words = " ".join(_NAME_DIRECTIVES.findall(self.text)).lower().split()
        return frozenset(word.partition(":")[0] for word in words)


def plan_apache_certificate_change(
    names: Sequence[str], paths: Sequence[str], policy: CertificateRetentionPolicy = REPLACE_ALL
) -> WebServerConfigChange:
    """Return the change that makes Apache serve these names with a certificate and key. Raises WebServerRefused."""
    # Red Hat's apachectl only starts and stops Apache.
    program = "httpd" if _RED_HAT_SERVER_ROOT.is_dir() else "apachectl"
    sites = _load_virtual_hosts(run_host_command([program, "-t", "-D", "DUMP_VHOSTS"]))
    matching_sites = [
        site for site in sites if any(matches_any_name_pattern(names, name) for name in site.server_names)
    ]
    port = "443"
    new_directives = f"\tSSLCertificateFile {paths[0]}\n\tSSLCertificateKeyFile {paths[1]}\n"
    previous: list[SiteCertificate] = []
    tls_sites = [site for site in matching_sites if _SSL_ENGINE_ON.search(site.text)]
    if tls_sites:
        served = [name for site in tls_sites for name in site.server_names]
        require_served_names_covered(served, names, f"a separate virtual host in {tls_sites[0].path}")
        changed = {}
        for tls_site in tls_sites:
            reviewed = policy.mark_retained_certificates(_list_vhost_certificate_files(tls_site), paths[0], names)
            previous += reviewed
            changed[tls_site] = _set_certificate_in_vhost(tls_site, new_directives, paths[0], reviewed)
        start_tag = tls_sites[0].text.partition("\n")[0]
        port = next(iter(re.findall(r":(\d+)(?=[\s>])", start_tag)), port)
    else:
        plain_sites = matching_sites or [site for site in sites if not site.server_names] or sites[:1]
        site = next((candidate for candidate in plain_sites if not _REDIRECT.search(candidate.text)), None)
        if site is None:
            raise WebServerRefused(
                f"Apache has no virtual host for {names[0]} that does more than redirect: add one that serves the "
                "site, and run the install command again"
            )
        head, body = site.text.split("\n", 1)
        tls_start_tag = _VHOST_START_TAG.sub(lambda tag: f"<VirtualHost {_PORT.sub(':443', tag[1].strip())}>", head)
        if not matching_sites:
            server_name = names[0].replace("*", "www")  # only an alias can have an asterisk
            new_directives += f"\tServerName {server_name}\n" + "".join(
                f"\tServerAlias {name}\n" for name in names if name != server_name
            )
            body = _SSL_FILE_DIRECTIVES.sub("", _NAME_DIRECTIVES.sub("", body))
        engine_directive = "" if _SSL_ENGINE_ON.search(body) else "\tSSLEngine on\n"
        changed = {site: f"{site.text.rstrip()}\n\n{tls_start_tag}\n{new_directives}{engine_directive}{body}"}
    texts = {site.path: read_text_losslessly(site.path) for site in changed}
    for site in sorted(changed, key=lambda site: -site.start):  # from the end, so that earlier offsets stay valid
        text = texts[site.path]
        texts[site.path] = text[: site.start] + changed[site] + text[site.start + len(site.text) :]
    return WebServerConfigChange(
        edits=build_file_edits(texts),
        check=f"127.0.0.1:{port}",
        module="" if "ssl_module" in run_host_command([program, "-M"]) else _get_ssl_module_to_enable(),
        previous=exclude_certificate_at_path(paths[0], previous),
    )


def _list_vhost_certificate_files(site: _ApacheVirtualHost) -> Sequence[Path]:
    server_root = _RED_HAT_SERVER_ROOT if _RED_HAT_SERVER_ROOT.is_dir() else _DEBIAN_SERVER_ROOT
    return [server_root / file.strip('"') for file in _CERTIFICATE.findall(site.text)]


def _set_certificate_in_vhost(
    site: _ApacheVirtualHost, new_lines: str, new_file: str, reviewed: Sequence[SiteCertificate]
) -> str:
    """Return the virtual host's text with the new certificate, and only the other certificates marked as staying.

    Raises WebServerRefused if a certificate that stays depends on a separate chain file.
    """
    files = _CERTIFICATE.findall(site.text)
    keys = _KEY.findall(site.text)
    blocks = [] if new_file in files else [new_lines]
    for index, certificate in enumerate(reviewed):
        if files[index] == new_file and new_lines not in blocks:
            blocks.append(new_lines)
        if not certificate.is_retained:
            continue
        if _CHAIN.search(site.text):
            raise WebServerRefused(
                f"the SSLCertificateChainFile in {site.path} would give the new certificate the wrong chain: append "
                f"the chain file to the existing certificate {certificate.path}, remove the directive, and run the "
                "command again"
            )
        key = keys[index] if index < len(keys) else files[index]  # Apache matches them by their order
        blocks.append(f"\tSSLCertificateFile {files[index]}\n\tSSLCertificateKeyFile {key}\n")
    head, body = site.text.split("\n", 1)
    return f"{head}\n{''.join(blocks)}{_SSL_FILE_DIRECTIVES.sub('', body)}"


def _get_ssl_module_to_enable() -> str:
    """Return the name of the TLS module for `a2enmod`. Raises WebServerRefused if the user must enable it manually."""
    if find_executable("a2enflag"):
        commands = "a2enmod ssl; a2enflag SSL; systemctl restart apache2"
        raise WebServerRefused(f"Apache has no TLS yet: run `{commands}` as root, then run the install command again")
    if not find_executable("a2enmod"):
        raise WebServerRefused(
            "Apache has no TLS yet: install mod_ssl, restart httpd, and run the install command again"
        )
    return "ssl"


def disable_unused_apache_modules(names: Sequence[str], reload_command: Sequence[str]) -> None:
    """Disable these modules, unless a site uses TLS by now or another module depends on them."""
    sites = _DEBIAN_SERVER_ROOT.glob("sites-enabled/*")
    if names and not any(
        _SSL_ENGINE_ON.search(read_text_losslessly(site_file)) for site_file in sites if site_file.is_file()
    ):
        for name in (*names, *names):  # twice, because modules may depend on each other
            with suppress(HostCommandFailed):
                run_host_command(["a2dismod", "-q", name])
        run_host_command(reload_command)


def _load_virtual_hosts(vhost_dump: str) -> list[_ApacheVirtualHost]:
    sites = []
    for name, line in dict.fromkeys(_VHOST_LOCATION.findall(vhost_dump)):
        text = read_text_losslessly(Path(name))
        start = sum(map(len, text.splitlines(keepends=True)[: int(line) - 1]))
        end = _VHOST_END_TAG.search(text, start)
        if end:
            sites.append(_ApacheVirtualHost(Path(name), start, text[start : end.end()]))
    return sites


WEB_SERVER = WebServerDriver(
    kind=APACHE,
    program="apachectl",
    process_names=["apache2", "httpd"],
    test_command=["apachectl", "-t"],
    reload_command=["apachectl", "graceful"],
    plan_change=plan_apache_certificate_change,
)
