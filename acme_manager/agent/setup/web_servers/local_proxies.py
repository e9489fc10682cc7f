"""Finds the names that the sites of nginx or Apache request from their own web server, as proxies over plain HTTP.

A proxy passes a redirect on to its client, which may lack access to the target. Such a name gets no redirect to HTTPS.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.setup.web_servers.routing import ANY_HOSTS
from acme_manager.agent.setup.web_servers.sites import EditableSite
from acme_manager.agent.web_config.model import (
    HTTP_PORT,
    Directive,
    list_arguments,
    split_host_and_port,
    walk_directives,
)
from acme_manager.agent.web_config.site_roles import is_apache_proxy_rule

_HTTP_URL = re.compile(r"http://(\$?[^/$?]+)", re.IGNORECASE)  # a variable may follow in place of the path
_LOOPBACK_HOST = re.compile(r"localhost|::1|127\.[\d.]+")
_CLIENT_HOST_VARIABLES = frozenset({"$host", "$http_host", "$server_name"})
_DEFAULT_HOST_HEADER = "$proxy_host"


@attrs.frozen(kw_only=True)
class _ProxyRule:
    """A rule in `file` that sends the requests of a site to some addresses. `names` are the possible Host headers."""

    site: EditableSite
    file: Path
    addresses: Sequence[str]
    names: Sequence[str]


def find_nginx_proxied_names(
    sites: Sequence[EditableSite],
    http: Sequence[Directive],
    apply_includes: Callable[[Sequence[Directive]], Sequence[Directive]],
) -> Mapping[str, Path]:
    """Return the names that a `proxy_pass` may request from port 80 of this host, with that directive's file."""
    upstreams = {
        block.words[-1].lower(): [
            line.words[1] for line in apply_includes(block.children) if line.name == "server" and line.words[1:]
        ]
        for block in http
        if block.name == "upstream"
    }

    def list_rules(site: EditableSite, block: Directive, inherited_header: str) -> Iterator[_ProxyRule]:
        directives = apply_includes(block.children)
        header = _read_host_header(directives, inherited_header)
        for directive in directives:
            if directive.children:
                yield from list_rules(site, directive, header)
            elif directive.name == "proxy_pass":
                for address in _list_http_addresses(directive):
                    name, _ = split_host_and_port(header.replace(_DEFAULT_HOST_HEADER, address), HTTP_PORT)
                    names = site.names if name.partition(":")[0] in _CLIENT_HOST_VARIABLES else [name]
                    addresses = upstreams.get(address, [address])
                    yield _ProxyRule(site=site, file=directive.path, addresses=addresses, names=names)

    http_header = _read_host_header(http, _DEFAULT_HOST_HEADER)
    return _select_local_names(sites, (rule for site in sites for rule in list_rules(site, site.block, http_header)))


def find_apache_proxied_names(sites: Sequence[EditableSite], inherited: Sequence[Directive]) -> Mapping[str, Path]:
    """Return the names that a proxy rule may request from port 80 of this host, with that rule's file."""
    inherited_rules = list(filter(is_apache_proxy_rule, walk_directives(inherited)))
    inherited_modes = list_arguments(inherited, "proxypreservehost")
    rules = []
    for site in sites:
        directives = list(walk_directives(site.block.children))
        modes = ["off", *inherited_modes, *list_arguments(directives, "proxypreservehost")]
        for directive in (*inherited_rules, *filter(is_apache_proxy_rule, directives)):
            for address in _list_http_addresses(directive):
                name, _ = split_host_and_port(address, HTTP_PORT)
                names = site.names if modes[-1].lower() == "on" else [name]
                rules.append(_ProxyRule(site=site, file=directive.path, addresses=[address], names=names))
    return _select_local_names(sites, rules)


def _list_http_addresses(directive: Directive) -> Sequence[str]:
    return [url[1].lower() for url in map(_HTTP_URL.match, directive.words[1:]) if url]


def _read_host_header(directives: Sequence[Directive], inherited_header: str) -> str:
    """Return the Host header for nginx's proxies in a block. A block that sets any header inherits no header."""
    words = [word.lower() for word in list_arguments(directives, "proxy_set_header")]
    if not words:
        return inherited_header
    return dict(zip(words[::2], words[1::2], strict=False)).get("host", _DEFAULT_HOST_HEADER)


def _select_local_names(sites: Sequence[EditableSite], rules: Iterable[_ProxyRule]) -> Mapping[str, Path]:
    """Return the names that the rules may request from this host.

    A request for another site's name counts at any address, because the configuration doesn't list the host's
    addresses. A site's own name also goes to ordinary backends, and so counts only where that name has port 80.
    """
    hosts_by_name = defaultdict[str, set[str]](set)
    for site in sites:
        for name in site.names:
            hosts_by_name[name].update(host for host, _ in site.http_addresses)
    files_by_name: dict[str, Path] = {}
    for rule in rules:
        for address in rule.addresses:
            host, port = split_host_and_port(address, HTTP_PORT)
            if port != HTTP_PORT or host.startswith("unix:"):
                continue
            for name in rule.names:
                listening = hosts_by_name[name]
                is_open_loopback = _LOOPBACK_HOST.fullmatch(host) and not ANY_HOSTS.isdisjoint(listening)
                if name not in rule.site.names or host == name or host in listening or is_open_loopback:
                    files_by_name.setdefault(name, rule.file)
    return files_by_name
