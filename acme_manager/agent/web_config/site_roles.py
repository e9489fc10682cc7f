"""Recognizes the sites that have no content of their own, and the files that another program generates."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

from acme_manager.agent.web_config.model import Directive, list_arguments
from acme_manager.domain.certificates.wildcards import is_name_covered

_NAME_DIRECTIVES = ("server_name", "servername", "serveralias")
_HTTPS_HOST = re.compile(r"https://(?:([\w.-]+)|[$%]\{?(?:host|http_host|server_name)\b)", re.IGNORECASE)
_HTTP_HOST = re.compile(r"http://(?:([\w.-]+)|[$%])", re.IGNORECASE)  # a variable or a capture may be any name
_PROXY_FLAG = re.compile(r"^\[(?:.*,)?(?:P|proxy)[,\]]", re.IGNORECASE)
REDIRECT_DIRECTIVES = frozenset(
    {"return", "rewrite", "rewriterule", "redirect", "redirectmatch", "redirectpermanent", "redirecttemp"}
)
ANY_PATH = re.compile(r"\^?/?\??(?:\(?/?\.[*?]?\)?\$?)?")
_SCHEME_CONDITION = re.compile(r"https|scheme|port\}", re.IGNORECASE)
_LEADING_COMMENTS = re.compile(r"(?:\s*+#.*)*")
_GENERATED_NOTICE = re.compile(
    r"do ?n[o']t (?:\w+ )?(?:edit|modify)|auto(?:matically |-)?generated|generated automatically"
    r"|will be (?:lost|overwritten)|ansible managed|managed by (?:ansible|chef|puppet|salt)",
    re.IGNORECASE,
)


def is_generated_file(text: str) -> bool:
    """Return True if the comments at the start of a file say that a program overwrites the file."""
    header = _LEADING_COMMENTS.match(text)
    return bool(header and _GENERATED_NOTICE.search(header[0]))


def is_nginx_https_redirect(server: Directive, names: Collection[str]) -> bool:
    """Return True if a `server` block redirects to its own names over HTTPS, whatever the request's scheme is."""
    for directive in _list_root_directives(server):
        match directive.words:
            case ["return", *_, target] if _leads_to_own_name(target, names):
                return True
            case ["rewrite", path, target, *_] if ANY_PATH.fullmatch(path) and _leads_to_own_name(target, names):
                return True
            case ["if", "($host", *_]:  # as certbot writes redirects
                if any(_leads_to_own_name(word, ()) for word in list_arguments(directive.children, "return")):
                    return True
    return False


def list_names_without_certbot_redirect(server: Directive, names: Sequence[str]) -> Sequence[str]:
    """Return the names that get status 404 from a `server` block in which certbot redirects each name separately."""
    redirected_names = set[str]()
    for directive in server.children:
        match directive.words:
            case ["if", "($host", "=", name, *_]:
                if any(_leads_to_own_name(word, ()) for word in list_arguments(directive.children, "return")):
                    redirected_names.add(name.removesuffix(")").lower())
            case ["return", "404"] if redirected_names:
                return [name for name in names if name not in redirected_names]
    return []


def is_catch_all(block: Directive) -> bool:
    """Return True if a site has content for names that the site does not list. That includes any `bind` of HAProxy."""
    words = (word for directive in _NAME_DIRECTIVES for word in list_arguments(block.children, directive))
    names = {word.lower().partition(":")[0] for word in words}
    return ("_" in names or names <= {"", "localhost"}) and not is_nginx_dead_end(block)


def list_content_sources(block: Directive) -> frozenset[str]:
    """Return the folders and backends from which a site of nginx or Apache serves its start page."""
    sources = set[str]()
    for directive in _list_root_directives(block):
        match [directive.name, *directive.words[1:]]:
            case ["root" | "documentroot" | "proxy_pass" | "fastcgi_pass" | "uwsgi_pass", source]:
                sources.add(source.rstrip("/"))
            case ["proxypass", "/", source, *_]:
                sources.add(source.rstrip("/"))
    return frozenset(sources)


def is_nginx_dead_end(server: Directive) -> bool:
    """Return True if a `server` block rejects every request, as with `return 444`."""
    if "on" in list_arguments(server.children, "ssl_reject_handshake"):
        return True
    has_one_location = sum(map(_is_public_location, server.children)) == 1
    directives = _list_root_directives(server) if has_one_location else server.children
    return any(status.startswith("4") for status in list_arguments(directives, "return")[:1])


def _is_public_location(directive: Directive) -> bool:
    return directive.name == "location" and all(child.name != "internal" for child in directive.children)


def is_apache_https_redirect(block: Directive, names: Collection[str]) -> bool:
    """Return True if a virtual host redirects to its own names over HTTPS, whatever the request's scheme is."""
    return any(list_apache_https_redirects(block, names))


def list_apache_https_redirects(block: Directive, names: Collection[str]) -> Iterator[Directive]:
    """Yield the rules that `is_apache_https_redirect` finds in a virtual host, each after its conditions."""
    conditions = list[Directive]()
    for directive in block.children:
        match [directive.name, *directive.words[1:]]:
            case ["rewritecond", _, *_]:
                conditions.append(directive)
            case ["rewriterule", path, target, *_]:
                applies_with_tls = ANY_PATH.fullmatch(path) and not any(map(_is_scheme_condition, conditions))
                if applies_with_tls and _leads_to_own_name(target, () if conditions else names):
                    yield from (*conditions, directive)
                conditions = []
            case ["redirect" | "redirectmatch" | "redirectpermanent", *_, path, target]:
                if ANY_PATH.fullmatch(path) and _leads_to_own_name(target, names):
                    yield directive


def has_apache_scheme_redirect(block: Directive, names: Collection[str]) -> bool:
    """Return True if a virtual host checks the request's scheme, and has a rule that redirects to HTTPS."""
    directives = [directive for directive in block.children if directive.path == block.path]
    conditions = (directive for directive in directives if directive.name == "rewritecond")
    return any(map(_is_scheme_condition, conditions)) and has_redirect_to_https(directives, names)


def _is_scheme_condition(condition: Directive) -> bool:
    return _SCHEME_CONDITION.search(condition.words[1]) is not None


def has_redirect_to_own_name(directives: Iterable[Directive], names: Collection[str]) -> bool:
    """Return True if a directive redirects to one of a site's own names, with the fixed scheme `http` or `https`."""
    targets = (target.replace("http://", "https://", 1) for _, target in _list_redirect_targets(directives))
    return any(_leads_to_own_name(target, names) for target in targets)


def has_redirect_to_https(directives: Iterable[Directive], names: Collection[str]) -> bool:
    """Return True if a directive redirects to one of a site's own names over HTTPS, under any condition."""
    return any(_leads_to_own_name(target, names) for _, target in _list_redirect_targets(directives))


def find_redirect_to_http(directives: Iterable[Directive], names: Collection[str]) -> Path | None:
    """Return the file of the first directive that may redirect to one of a site's own names over HTTP."""
    for directive, target in _list_redirect_targets(directives):
        host = _HTTP_HOST.match(target)
        if host and (host[1] is None or is_name_covered(names, host[1].lower())):
            return directive.path
    return None


def is_apache_proxy_rule(directive: Directive) -> bool:
    """Return True if a directive of Apache names a backend to which requests are passed."""
    if directive.name == "rewriterule":
        return bool(_PROXY_FLAG.search(directive.words[-1]))
    return directive.name in {"proxypass", "proxypassmatch", "balancermember"}


def _list_redirect_targets(directives: Iterable[Directive]) -> Iterator[tuple[Directive, str]]:
    for directive in directives:
        if directive.name in REDIRECT_DIRECTIVES and not is_apache_proxy_rule(directive):
            yield from ((directive, word) for word in directive.words[1:])


def has_fixed_http_scheme(block: Directive) -> bool:
    """Return True if a site tells its application that every request has come without TLS."""
    words = [word.lower().replace("_", "-") for word in block.words]
    return ("x-forwarded-proto", "http") in pairwise(words) or any(map(has_fixed_http_scheme, block.children))


def _list_root_directives(server: Directive) -> Sequence[Directive]:
    locations = [directive for directive in server.children if list(directive.words) == ["location", "/"]]
    return [directive for block in (server, *locations) for directive in block.children]


def _leads_to_own_name(target: str, names: Collection[str]) -> bool:
    host = _HTTPS_HOST.match(target)
    return host is not None and (host[1] is None or host[1].lower() in names)
