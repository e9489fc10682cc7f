"""Turns the configuration of nginx, Apache or HAProxy into blocks of one form. Everything here blocks."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.site_changes.certificates import CertificateFileReader
from acme_manager.agent.site_changes.exclusions import is_block_excluded, list_excluded_haproxy_names
from acme_manager.agent.site_changes.model import CertificateFile, FileOrigin, SiteBlock, SiteSource
from acme_manager.agent.web_config import apache, haproxy, nginx
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import (
    ANY_IPV4_ADDRESS,
    ANY_PORT,
    HTTP_PORT,
    HTTPS_PORT,
    Directive,
    ServerSites,
    Site,
)
from acme_manager.agent.web_config.site_roles import (
    is_apache_https_redirect,
    is_catch_all,
    is_generated_file,
    is_nginx_https_redirect,
)
from acme_manager.domain.certificates.wildcards import is_name_covered

NGINX = "nginx"
APACHE = "apache"
HAPROXY = "haproxy"


def list_site_blocks(
    files: ConfigFiles, source: SiteSource, sites: ServerSites, reader: CertificateFileReader
) -> Sequence[SiteBlock]:
    """Return the blocks of nginx or Apache. In each file, they keep their order."""
    is_nginx = source.web_server == NGINX
    list_names = nginx.list_server_names if is_nginx else apache.list_server_names
    is_redirect = is_nginx_https_redirect if is_nginx else is_apache_https_redirect
    main_file = Path(source.main_file)
    fallbacks = _list_https_fallbacks(sites.tls)
    blocks = []
    for site in sites.tls:
        names = list(dict.fromkeys([*list_names(site.block), *sorted(site.names)]))
        certificates = [reader.describe(path, main_file) for path in site.certificate_files]
        block = SiteBlock(
            source=source,
            file=site.block.path,
            names=names,
            http_hosts=_list_http_hosts(site.block),
            https_hosts=[address.host for address in site.addresses if address.port == HTTPS_PORT],
            has_tls=True,
            certificates=_apply_mod_md(certificates, names, sites, main_file),
            is_catch_all=is_catch_all(site.block),
            is_default=site.is_default,
            is_https_fallback=any(site is fallback for fallback in fallbacks),
            is_generated=is_generated_file(files.read_text(site.block.path)),
            directive=site.block,
            inherited_rules=sites.inherited_rules,
        )
        blocks.append((site.block, block))
    for position, (directive, plain_names) in enumerate(sites.plain):
        http_hosts = _list_http_hosts(directive)
        block = SiteBlock(
            source=source,
            file=directive.path,
            names=plain_names,
            http_hosts=http_hosts,
            certificates=_apply_mod_md([], plain_names, sites, main_file),
            plain_position=position,
            redirects_to_https=is_redirect(directive, plain_names),
            is_editable=bool(http_hosts),
            directive=directive,
            inherited_rules=sites.inherited_rules,
        )
        blocks.append((directive, block))
    return [
        _describe_text(block, directive, files.read_text(directive.path))
        for directive, block in sorted(blocks, key=lambda pair: (pair[0].path, pair[0].start))
    ]


def _describe_text(block: SiteBlock, directive: Directive, file_text: str) -> SiteBlock:
    excluded_names = block.names if is_block_excluded(file_text, directive) else ()
    digest = hashlib.sha256(file_text[directive.start : directive.end].encode("utf-8", "surrogateescape"))
    return replace(block, text_digest=digest.hexdigest(), excluded_names=excluded_names)


def _list_https_fallbacks(sites: Sequence[Site]) -> Sequence[Site]:
    """Return the site that gets the unknown names at each address with port 443."""
    sites_by_host: dict[str, Site] = {}
    for site in sorted(sites, key=lambda site: not site.is_default):
        for address in site.addresses:
            if address.port == HTTPS_PORT:
                sites_by_host.setdefault(address.host, site)
    return list(sites_by_host.values())


def _apply_mod_md(
    certificates: Sequence[CertificateFile], names: Sequence[str], sites: ServerSites, main_file: Path
) -> Sequence[CertificateFile]:
    """Return a block's certificates, with one of unknown origin if Apache orders the certificate itself."""
    if sites.mod_md_domains and any(is_name_covered(sites.mod_md_domains, name) for name in names):
        return [*certificates, CertificateFile(path=main_file, origin=FileOrigin.UNKNOWN)]
    return certificates


def _list_http_hosts(block: Directive) -> Sequence[str]:
    """Return the addresses at which a block has port 80."""
    if block.name == "virtualhost":
        addresses = (apache.parse_address(word) for word in block.words[1:])
        return [address.host for address in addresses if address.port in {HTTP_PORT, ANY_PORT}]
    if all(child.name != "listen" for child in block.children):
        return [ANY_IPV4_ADDRESS]
    listens = nginx.parse_listen_directives(block)
    return [host for (host, port), _ in listens if port == HTTP_PORT and not host.startswith("unix:")]


def list_haproxy_blocks(
    files: ConfigFiles, source: SiteSource, paths: Sequence[Path], binds: Sequence[Site], reader: CertificateFileReader
) -> Sequence[SiteBlock]:
    """Return the blocks of HAProxy, whose option -f has these `paths`."""
    excluded_names = set(list_excluded_haproxy_names(files, paths))
    return [
        replace(block, excluded_names=excluded_names.intersection(block.names))
        for block in _list_bind_blocks(source, binds, haproxy.list_plain_only_names(files, paths), reader)
    ]


def _list_bind_blocks(
    source: SiteSource, binds: Sequence[Site], plain_names: Iterable[str], reader: CertificateFileReader
) -> Iterator[SiteBlock]:
    """Yield a block for each certificate of a `bind`, with the names that it serves, and one for each other name.

    HAProxy serves a certificate for all its names, whatever the rules are. Other names get the first certificate,
    or none with `strict-sni`.
    A name of a managed certificate does not count for the other files of that `bind`, such as an old file in a folder,
    because the setup changes no `bind` that already has the agent's certificate.
    """
    main_file = Path(source.main_file)
    for bind in binds:
        files = [reader.describe(path, main_file) for path in bind.certificate_files]
        exact_names = {name for file in files for name in file.names}
        other_names = sorted(bind.names - exact_names)
        managed_names = {name for file in files if file.identity for name in _list_served_names(file, other_names)}
        for file in files:
            names = [
                name for name in _list_served_names(file, other_names) if file.identity or name not in managed_names
            ]
            yield SiteBlock(
                source=source,
                file=bind.block.path,
                names=names,
                has_tls=True,
                certificates=[file],
                is_catch_all=True,
                may_be_leftover=haproxy.may_be_leftover_file(bind, file.path, file.names),
            )
        # A name without a certificate is new, also if the first certificate is a purchased one.
        default_files = [file for file in files[:1] if file.identity and not haproxy.has_strict_sni(bind)]
        default_files += [file for file in files if file.origin is FileOrigin.UNKNOWN]
        for name in other_names:
            if not is_name_covered(exact_names, name):
                yield SiteBlock(
                    source=source, file=bind.block.path, names=[name], has_tls=True, certificates=default_files
                )
    for name in plain_names:
        yield SiteBlock(source=source, file=main_file, names=[name])


def _list_served_names(file: CertificateFile, other_names: Sequence[str]) -> Sequence[str]:
    return [*file.names, *(name for name in other_names if is_name_covered(file.names, name))]
