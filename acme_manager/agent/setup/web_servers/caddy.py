"""Edits the `tls` directive of a site in the Caddyfile of Caddy's package."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.setup.web_servers.change import (
    Replacement,
    WebServerConfigChange,
    WebServerDriver,
    build_file_edits,
)
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.name_planner import NamePlanner
from acme_manager.agent.setup.web_servers.routing import Address, Listener
from acme_manager.agent.setup.web_servers.sites import EditableSite, SiteEdit, SiteFinder, build_site_listeners
from acme_manager.agent.web_config.commands import CADDY_CONFIG, find_test_command
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import ANY_ADDRESS, HTTP_PORT, HTTPS_PORT, Directive, split_host_and_port
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.hosts.service_snippets import CADDY

CONFIG = CADDY_CONFIG
SITE = re.compile(r"^(?P<addresses>[^\s#{}(][^\n#{}]*?)[ \t]*\{[ \t\r]*\n(?P<body>.*?)^\}", re.MULTILINE | re.DOTALL)
_TLS = re.compile(r"^[ \t]*tls\b[^\n{]*\n", re.MULTILINE)
_TLS_FILES = re.compile(r"^[ \t]*tls[ \t]+(?P<certificate>[^\s#{]+)[ \t]+[^\s#{]+[^\n]*\n", re.MULTILINE)
_TLS_BLOCK = re.compile(r"^[ \t]*tls\b[^\n#]*\{", re.MULTILINE)
_SNIPPET = re.compile(r"^\((\S+)\)[ \t]*\{[ \t\r]*\n(.*?)^\}", re.MULTILINE | re.DOTALL)
_IMPORT = re.compile(r'^[ \t]*import[ \t]+(?P<target>"[^"\n]*"|\S+)[^\n]*\n?', re.MULTILINE)


def _list_code_files(files: ConfigFiles) -> Iterable[Path]:
    visited = {CONFIG}
    pending = [CONFIG]
    while pending:
        path = pending.pop()
        for target in _IMPORT.findall(files.read_text(path)):
            imported = {file.resolve() for file in files.expand(path.parent / target.strip('"')) if files.exists(file)}
            pending += imported - visited
            visited |= imported
    return visited


def _read_sites(files: ConfigFiles) -> Mapping[EditableSite, str]:
    """Return each site with its body, in which the snippets that have certificates are expanded."""
    text = files.read_text(CONFIG)
    snippets = {
        name: body for name, body in _SNIPPET.findall(text) if _TLS_FILES.search(body) or _TLS_BLOCK.search(body)
    }
    sites = {}
    for match in SITE.finditer(text):
        words = match["addresses"].replace(",", " ").split()
        body = _IMPORT.sub(lambda line: snippets.get(line["target"], line[0]), match["body"])
        tls_addresses = [parse_site_address(word) for word in words if not _is_plain_address(word)]
        addresses = tls_addresses or [parse_site_address(word) for word in words]
        http_addresses = [(ANY_ADDRESS, HTTP_PORT)] if any(port == HTTP_PORT for _, port in addresses) else []
        is_catch_all = not all(name for name, _ in addresses)
        site = EditableSite(
            block=Directive(words, CONFIG, match.start(), match.end(), body_start=match.start("body")),
            names=list(dict.fromkeys(name for name, _ in addresses if name)),
            tls_addresses=list(dict.fromkeys((ANY_ADDRESS, port) for _, port in tls_addresses)),
            certificate_files=[Path(file) for file in _TLS_FILES.findall(body)],
            default_addresses=[(ANY_ADDRESS, port) for name, port in addresses if not name],
            http_addresses=http_addresses,
            is_catch_all=is_catch_all,
            obstacle=f"the site's `tls` directive in {CONFIG} has options or placeholders"
            if _TLS_BLOCK.search(body)
            else "",
        )
        sites[site] = body
    return sites


def parse_site_address(address: str) -> Address:
    """Return the name and port of a site address such as `https://example.com/path`."""
    default_port = HTTP_PORT if address.startswith("http://") else HTTPS_PORT
    return split_host_and_port(address.lower().rpartition("://")[2].partition("/")[0], default_port)


def _is_plain_address(address: str) -> bool:
    name, port = parse_site_address(address)
    return address.startswith("http://") or port == HTTP_PORT or not (name or port == HTTPS_PORT)


def _index_sites(sites: Sequence[EditableSite]) -> SiteFinder:
    by_name = {name: site for site in reversed(sites) for name in site.names}
    return lambda name: by_name.get(name) or by_name.get(get_covering_wildcard(name))


def _read_listeners(files: ConfigFiles, new: NewCertificate) -> Mapping[Address, Listener]:
    return build_site_listeners(
        list(_read_sites(files)), new, _index_sites, first_is_default=False, has_automatic_https=True
    )


def _plan_edits(files: ConfigFiles, new: NewCertificate) -> WebServerConfigChange:
    bodies = _read_sites(files)
    edits, change = NamePlanner(list(bodies), new, _index_sites).plan()
    replacements: list[Replacement] = []
    for edit in edits:
        replacements += _list_replacements(edit, bodies[edit.site], new)
    return replace(change, edits=build_file_edits(files, {CONFIG: replacements}))


def _list_replacements(edit: SiteEdit, body: str, new: NewCertificate) -> Iterator[Replacement]:
    site = edit.site
    block = site.block
    existing = zip(_TLS_FILES.finditer(body), edit.previous, strict=False)
    retained = "".join(line[0] for line, certificate in existing if certificate.is_retained)
    new_body = f"\ttls {' '.join(new.paths)}\n{retained}{_TLS.sub('', body)}}}"
    if not site.tls_addresses:
        addresses = list(filter(new.match, edit.site_names)) or list(new.names)
    elif edit.copy_names:
        addresses = [word for word in block.words if parse_site_address(word)[0] in edit.copy_names]
        if addresses:
            remaining = [word for word in block.words if word not in addresses]
            yield Replacement(block.start, block.body_start, f"{', '.join(remaining)} {{\n")
        for name in edit.copy_names:
            if name not in site.names:
                addresses += [f"{name}:{port}".removesuffix(f":{HTTPS_PORT}") for _, port in site.tls_addresses]
    else:
        yield Replacement(block.body_start, block.end, new_body)
        return
    yield Replacement(block.end, block.end, f"\n\n{', '.join(addresses)} {{\n{new_body}")


WEB_SERVER = WebServerDriver(
    kind=CADDY,
    program="caddy",
    process_names=["caddy"],
    build_test_command=lambda: find_test_command("caddy"),
    # Without `--force`, Caddy keeps the old certificates if its configuration is unchanged.
    reload_command=["caddy", "reload", "--config", str(CONFIG), "--force"],
    locate_main_file=lambda: CONFIG,
    plan_edits=_plan_edits,
    read_listeners=_read_listeners,
    list_code_files=_list_code_files,
    shares_ports=True,
)
