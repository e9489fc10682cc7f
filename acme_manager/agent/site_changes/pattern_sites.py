"""Decides whether a site on port 80 needs its own TLS, although a pattern of a TLS site matches the site's name.

The comparison and the planner share this rule, so that `sync` plans only the repairs that it then makes.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase

from acme_manager.agent.site_changes.aliases import is_redirect_without_pages
from acme_manager.agent.web_config import apache, nginx
from acme_manager.agent.web_config.model import Directive, walk_directives
from acme_manager.agent.web_config.site_roles import (
    is_apache_https_redirect,
    is_apache_proxy_rule,
    is_nginx_dead_end,
    is_nginx_https_redirect,
    list_content_sources,
)

_URL_WITH_PORT_80 = re.compile(r"http://(?:\[[^]]*]|[^/:]+)(?::80)?(?:[/$].*)?", re.IGNORECASE)


def list_patterns(names: Iterable[str]) -> Sequence[str]:
    """Return the wildcards and regular expressions among a site's names."""
    return [name for name in names if not set(name).isdisjoint("*?~")]


def matches_pattern(pattern: str, name: str) -> bool:
    """Return True if a wildcard or a regular expression is known to match a name."""
    if not pattern.startswith("~"):
        return fnmatchcase(name, pattern)
    with suppress(re.error):
        return nginx.matches_expression(pattern, name)
    return False


def overrides_pattern_site(name: str, tls_blocks: Sequence[Directive], http_blocks: Sequence[Directive]) -> bool:
    """Return True if a name's own site on port 80 is an exception to a pattern that has content on both ports.

    Otherwise, a TLS site with a matching pattern is the front end for the name: that site proxies to port 80, or
    its pattern has no pages there. The blocks are those of nginx or Apache that have patterns.
    """
    patterns = (pattern for block in tls_blocks for pattern in list_patterns(_list_names(block)))
    matching = [pattern for pattern in patterns if matches_pattern(pattern, name)]
    if not matching:
        return False
    closest = max(matching, key=lambda pattern: (not pattern.startswith("~"), pattern.startswith("*"), len(pattern)))
    content_blocks = [block for block in http_blocks if closest in _list_names(block) and _has_content(block)]
    shared_backends = {backend for block in content_blocks for backend in _list_backends(block)}
    is_front_end = any(
        backend in list_content_sources(block) or _URL_WITH_PORT_80.fullmatch(backend)
        for block in tls_blocks
        if closest in _list_names(block)
        for backend in _list_backends(block)
        if backend not in shared_backends  # on port 80, such a backend can't lead back to port 80
    )
    return bool(content_blocks) and not is_front_end


def _list_names(block: Directive) -> Sequence[str]:
    return [*nginx.list_server_names(block), *apache.list_server_names(block)]


def _has_content(block: Directive) -> bool:
    names = _list_names(block)
    redirects = is_nginx_https_redirect(block, names) or is_apache_https_redirect(block, names)
    return not (is_nginx_dead_end(block) or is_redirect_without_pages(block, names, redirects_to_https=redirects))


def _list_backends(block: Directive) -> Collection[str]:
    rules = (
        directive
        for directive in walk_directives(block.children)
        if directive.name == "proxy_pass" or is_apache_proxy_rule(directive)
    )
    return {word.rstrip("/") for rule in rules for word in rule.words[1:] if "://" in word}
