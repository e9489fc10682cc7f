"""Parses nginx's configuration, and edits `server` blocks to serve a certificate."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

import msgspec

from acme_manager.domain.hosts.service_snippets import NGINX
from acme_manager.setup.certbot import get_certbot_lineage_dir, strip_certbot_comments
from acme_manager.setup.host_commands import run_host_command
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
from acme_manager.web_config.model import Directive, WebConfigUnreadable
from acme_manager.web_config.nginx import parse_nginx_config

_CONFIG_FILE_HEADER = re.compile(r"^# configuration file (.+):$", re.MULTILINE)
_CERTIFICATE_DIRECTIVE = "ssl_certificate"
_KEY_DIRECTIVE = "ssl_certificate_key"
_TLS_PORT = 443
_COPIED_LISTEN_OPTIONS = {"ssl", "http2", "proxy_protocol"}  # kept when a `listen` is copied to a new block
_LISTEN_ADDRESS = re.compile(r"(?:(?P<address>\[[^\]]*\]|[^:]+):)?(?P<port>\d+)")


class _NginxServerBlock(msgspec.Struct, frozen=True):
    """A `server` block in the `http` context, and the file that contains it."""

    path: Path
    block: Directive

    def find_directives(self, name: str) -> Sequence[Directive]:
        return [directive for directive in self.block.children if directive.words[0] == name]

    @property
    def server_names(self) -> frozenset[str]:
        names = (word.lower() for directive in self.find_directives("server_name") for word in directive.words[1:])
        return frozenset(name for name in names if name not in {"", "_"})

    @property
    def has_tls(self) -> bool:
        return any("ssl" in listen.words for listen in self.find_directives("listen"))

    @property
    def is_default_server(self) -> bool:
        return any({"default_server", "default"} & set(listen.words) for listen in self.find_directives("listen"))

    @property
    def is_redirect_only(self) -> bool:
        return any(
            directive.words[1:2] and directive.words[1].startswith("30") for directive in self.find_directives("return")
        )


def plan_nginx_certificate_change(
    names: Sequence[str], paths: Sequence[str], policy: CertificateRetentionPolicy = REPLACE_ALL
) -> WebServerConfigChange:
    """Return the change that makes nginx serve these names with a certificate and key. Raises WebServerRefused."""
    files = {
        Path(name): read_text_losslessly(Path(name))
        for name in _CONFIG_FILE_HEADER.findall(run_host_command(["nginx", "-T"]))
    }
    try:
        parsed = {path: parse_nginx_config(text, path) for path, text in files.items()}
    except WebConfigUnreadable as error:
        raise WebServerRefused(f"{error} with `nginx -t`") from error
    sites = [
        _NginxServerBlock(path, block)
        for path, directives in parsed.items()
        for block in _iter_server_blocks(directives)
    ]
    target_sites, edit_block = _select_server_blocks_to_edit(sites, names)
    main_file = next(iter(files))
    inherited = [directive for block in parsed[main_file] if block.words[0] == "http" for directive in block.children]
    texts = {site.path: files[site.path] for site in target_sites}
    previous: list[SiteCertificate] = []
    for site in reversed(target_sites):  # from the end, so that earlier offsets stay valid
        existing_pairs = _extract_certificate_key_paths(site.block.children) or (
            _extract_certificate_key_paths(inherited) if site.has_tls else []
        )
        reviewed = policy.mark_retained_certificates(
            (main_file.parent / pair.certificate for pair in existing_pairs), paths[0], names
        )
        staying = [pair for pair, certificate in zip(existing_pairs, reviewed, strict=True) if certificate.is_retained]
        before = texts[site.path]
        after = edit_block(before, site, names, _CertificateKeyPaths(*paths), staying)
        if edit_block is _set_certificate_in_server_block:
            previous += reviewed
            if not any(
                get_certbot_lineage_dir(certificate.path) for certificate in reviewed if certificate.is_retained
            ):
                block_end = site.block.end + len(after) - len(before)
                block = strip_certbot_comments(after[site.block.start : block_end])
                after = after[: site.block.start] + block + after[block_end:]
        texts[site.path] = after
    check_address = next((address for site in target_sites for address in _list_local_tls_addresses(site)), "")
    return WebServerConfigChange(
        edits=build_file_edits(texts), check=check_address, previous=exclude_certificate_at_path(paths[0], previous)
    )


class _CertificateKeyPaths(msgspec.Struct, frozen=True):
    """The files of a certificate and its key, as the configuration names them."""

    certificate: str
    key: str

    @property
    def directive_lines(self) -> Sequence[str]:
        return [
            f"{_CERTIFICATE_DIRECTIVE} {_quote_path_if_needed(self.certificate)};",
            f"{_KEY_DIRECTIVE} {_quote_path_if_needed(self.key)};",
        ]


def _quote_path_if_needed(path: str) -> str:
    return f'"{path}"' if re.search(r"[\s;{}#']", path) else path


def _extract_certificate_key_paths(directives: Sequence[Directive]) -> Sequence[_CertificateKeyPaths]:
    """Return the certificates among the directives. nginx matches certificates and keys by their order."""
    certificates = [directive.words[1] for directive in directives if directive.words[0] == _CERTIFICATE_DIRECTIVE]
    keys = [directive.words[1] for directive in directives if directive.words[0] == _KEY_DIRECTIVE]
    return [_CertificateKeyPaths(certificate, key) for certificate, key in zip(certificates, keys, strict=False)]


_ServerBlockEditor = Callable[
    [str, _NginxServerBlock, Sequence[str], _CertificateKeyPaths, Sequence[_CertificateKeyPaths]], str
]


def _select_server_blocks_to_edit(
    sites: Sequence[_NginxServerBlock], names: Sequence[str]
) -> tuple[Sequence[_NginxServerBlock], _ServerBlockEditor]:
    """Return the blocks that serve the names, and the function that edits them. Other names stay unaffected.

    Raises WebServerRefused.
    """
    matching_sites = [
        site for site in sites if any(matches_any_name_pattern(names, name) for name in site.server_names)
    ]
    tls_sites = [site for site in matching_sites if site.has_tls]
    if tls_sites:
        served = [name for site in tls_sites for name in site.server_names]
        require_served_names_covered(served, names, f"a separate `server` block in {tls_sites[0].path}")
        return tls_sites, _set_certificate_in_server_block
    candidates = matching_sites or [
        site for site in sites if any(matches_any_name_pattern(site.server_names, name) for name in names)
    ]
    if not candidates:
        candidates = [site for site in sites if site.is_default_server]
    if not candidates and len(sites) == 1:
        candidates = list(sites)
    plain_sites = [site for site in candidates if not (site.has_tls or site.is_redirect_only)]
    if plain_sites:
        return plain_sites, _set_certificate_in_server_block
    tls_sites = [site for site in candidates if site.has_tls]
    if tls_sites:
        return tls_sites[:1], _clone_server_block_for_names
    raise WebServerRefused(
        f"nginx has no `server` block for {names[0]} that does more than redirect: add one that serves the site, and "
        "run the install command again"
    )


def _clone_server_block_for_names(
    text: str,
    site: _NginxServerBlock,
    names: Sequence[str],
    new_pair: _CertificateKeyPaths,
    staying: Sequence[_CertificateKeyPaths],
) -> str:
    """Return the text with a copy of the `server` block that serves only these names, with the new certificate."""
    if new_pair.certificate in (directive.words[1] for directive in site.find_directives(_CERTIFICATE_DIRECTIVE)):
        return text
    lines = []
    for listen in site.find_directives("listen"):
        if "ssl" in listen.words:
            arguments = [word for word in listen.words[1:] if word in _COPIED_LISTEN_OPTIONS or word is listen.words[1]]
            lines.append(f"listen {' '.join(arguments)};")
    lines.append(f"server_name {' '.join(names)};")
    for pair in (new_pair, *staying):
        lines += pair.directive_lines
    body = text[site.block.body_start : site.block.end]
    for directive in reversed(site.block.children):
        if directive.words[0] in {"listen", "server_name", _CERTIFICATE_DIRECTIVE, _KEY_DIRECTIVE}:
            start = directive.start - site.block.body_start
            end = directive.end - site.block.body_start
            body = re.sub(r"\n[ \t]*\Z", "", body[:start]) + body[end:]
    new_directives = "".join(f"\n\t{line}" for line in lines)
    return (
        f"{text[: site.block.end]}\n\nserver {{{new_directives}{strip_certbot_comments(body)}{text[site.block.end :]}"
    )


def _set_certificate_in_server_block(
    text: str,
    site: _NginxServerBlock,
    _names: Sequence[str],
    new_pair: _CertificateKeyPaths,
    staying: Sequence[_CertificateKeyPaths],
) -> str:
    """Return the text with the new certificate in the block. Of its other certificates, only `staying` are kept."""
    lines = [] if site.has_tls else [f"listen {address} ssl;" for address in _derive_tls_listen_arguments(site)]
    existing_pairs = _extract_certificate_key_paths(site.block.children)
    if not existing_pairs:  # a certificate in the block overrides all inherited certificates
        lines += [line for pair in (new_pair, *staying) for line in pair.directive_lines]
    elif set(existing_pairs) <= set(staying):
        lines += new_pair.directive_lines
    else:
        text = _replace_certificate_directives(text, site, new_pair, {existing_pairs.index(pair) for pair in staying})
    first_offset = site.block.children[0].start if site.block.children else site.block.body_start
    indentation = re.search(r"[ \t]*\Z", text[:first_offset])
    added = "".join(f"\n{indentation[0] if indentation else ''}{line}" for line in lines)
    return text[: site.block.body_start] + added + text[site.block.body_start :]


def _replace_certificate_directives(
    text: str, site: _NginxServerBlock, new_pair: _CertificateKeyPaths, staying: Collection[int]
) -> str:
    """Put the new pair in place of the first pair whose index is not in `staying`, and remove further such pairs."""
    replacements: list[tuple[Directive, str]] = []
    for name, line in zip((_CERTIFICATE_DIRECTIVE, _KEY_DIRECTIVE), new_pair.directive_lines, strict=True):
        first, *others = (
            directive for index, directive in enumerate(site.find_directives(name)) if index not in staying
        )
        replacements += [(first, line), *((directive, "") for directive in others)]
    for directive, line in sorted(replacements, key=lambda replacement: -replacement[0].start):
        text = text[: directive.start] + line + text[directive.end :]
    return text


def _derive_tls_listen_arguments(site: _NginxServerBlock) -> Sequence[str]:
    """Return the arguments of new TLS `listen` directives: the block's addresses and PROXY protocol, on port 443."""
    arguments = []
    for listen in site.find_directives("listen"):
        if listen.words[1].startswith("unix:"):
            continue
        host = _parse_listen_host(listen.words[1])
        address = f"{host}:{_TLS_PORT}" if host else str(_TLS_PORT)
        arguments.append(" ".join((address, *_get_proxy_protocol_options(listen))))
    return list(dict.fromkeys(arguments)) or [str(_TLS_PORT)]


def _get_proxy_protocol_options(listen: Directive) -> Sequence[str]:
    return [word for word in listen.words if word == "proxy_protocol"]


def _parse_listen_host(listen_argument: str) -> str:
    """Return the host in the first argument of `listen`, or an empty string for all IPv4 addresses."""
    match = _LISTEN_ADDRESS.fullmatch(listen_argument)
    address = (match["address"] or "") if match else listen_argument
    return "" if address in {"*", "0.0.0.0"} else address  # noqa: S104 only compared, not bound


def _list_local_tls_addresses(site: _NginxServerBlock) -> Sequence[str]:
    """Return the addresses at which this host can reach a block over TLS. PROXY protocol listeners are skipped."""
    listens = [listen for listen in site.find_directives("listen") if "ssl" in listen.words] or site.find_directives(
        "listen"
    )
    addresses = []
    for listen in listens:
        argument = listen.words[1]
        if _get_proxy_protocol_options(listen) or argument.startswith("unix:"):
            continue
        match = _LISTEN_ADDRESS.fullmatch(argument)
        port = match["port"] if site.has_tls and match else str(_TLS_PORT)
        listen_host = _parse_listen_host(argument)
        host = {"": "127.0.0.1", "[::]": "[::1]"}.get(listen_host, listen_host)
        addresses.append(f"{host}:{port}")
    return addresses


def _iter_server_blocks(directives: Sequence[Directive]) -> Iterator[Directive]:
    for directive in directives:
        if directive.words[0] == "server" and directive.body_start:
            yield directive
        elif directive.words[0] == "http":
            yield from _iter_server_blocks(directive.children)


WEB_SERVER = WebServerDriver(
    kind=NGINX,
    program="nginx",
    process_names=["nginx"],
    test_command=["nginx", "-t"],
    reload_command=["nginx", "-s", "reload"],
    plan_change=plan_nginx_certificate_change,
)
