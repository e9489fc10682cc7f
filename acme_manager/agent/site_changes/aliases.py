"""Finds the TLS blocks that certainly belong to a block for port 80, and so get the names that a person adds there."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence

from acme_manager.agent.site_changes.grouping import BlockGroup
from acme_manager.agent.site_changes.model import SiteBlock
from acme_manager.agent.site_changes.names import select_site_names
from acme_manager.agent.web_config.model import Directive, walk_directives
from acme_manager.agent.web_config.site_roles import has_redirect_to_https, list_content_sources

_NO_CONTENT = re.compile(  # what may differ between the blocks of one site
    r"listen|server_?name|serveralias|serveradmin|ssl\w*|http2|protocols|\w*log\w*|(?:add_)?header|include\w*"
)
_CONDITIONS = frozenset({"if", "rewritecond"})
_REDIRECT_RULE = re.compile(r"if|return|rewrite\w*|redirect\w*")
_AGENT_FOLDER_NAME = "acme-manager"  # with the files of routes and redirects


def find_tls_partners(group: BlockGroup, name: str, tls_blocks: Sequence[SiteBlock]) -> Sequence[SiteBlock]:
    """Return the blocks for port 443 that should get a name which only blocks for port 80 have; none if in doubt.

    `tls_blocks` are all TLS blocks of the web server that share a name with those blocks for port 80.
    """
    partners = [block for block in tls_blocks if block.https_hosts]
    blocks_per_host = Counter(host for block in partners for host in set(block.https_hosts))
    if "*" in name or max(blocks_per_host.values(), default=0) != 1:
        return []
    site_blocks = group.blocks
    is_certain = all(
        partner in site_blocks and _can_take_name(partner) and _is_same_site(plain, partner)
        for partner in partners
        for plain in group.blocks_by_name[name]
    )
    return partners if is_certain else []


def only_redirects(block: SiteBlock) -> bool:
    """Return True if a block for port 80 sends the visitors of all its names to HTTPS, and has no pages of its own."""
    if block.directive is None:
        return False
    return is_redirect_without_pages(block.directive, block.names, redirects_to_https=block.redirects_to_https)


def is_redirect_without_pages(block: Directive, names: Collection[str], *, redirects_to_https: bool) -> bool:
    """Return True if a block's own directives do nothing but redirect to HTTPS. The agent's redirect doesn't count."""
    directives = _list_content_directives(block)
    if redirects_to_https and _CONDITIONS.isdisjoint(directive.name for directive in directives):
        return True
    return bool(directives) and has_no_pages(block, names)


def has_no_pages(block: Directive, names: Collection[str]) -> bool:
    """Return True if a block has nothing but names, settings of logs and headers, and rules that redirect to HTTPS."""
    directives = _list_content_directives(block)
    has_only_rules = all(_REDIRECT_RULE.fullmatch(directive.name) for directive in directives)
    return has_only_rules and (not directives or has_redirect_to_https(walk_directives(directives), names))


def _can_take_name(block: SiteBlock) -> bool:
    """Return False for a block that must not be edited, that also has port 80, or whose names may set variables."""
    has_expression = any(name.startswith("~") for name in block.names)
    return not (block.is_generated or block.excluded_names or block.http_hosts or has_expression)


def _is_same_site(plain: SiteBlock, tls: SiteBlock) -> bool:
    if plain.directive is None or tls.directive is None or set(select_site_names(plain.names)).isdisjoint(tls.names):
        return False
    if only_redirects(plain):
        return True
    sources = list_content_sources(plain.directive)
    if sources:
        return sources == list_content_sources(tls.directive)
    return _list_settings(plain.directive) == _list_settings(tls.directive)


def _list_content_directives(block: Directive) -> Sequence[Directive]:
    def is_from_agent(directive: Directive) -> bool:
        return directive.path != block.path and _AGENT_FOLDER_NAME in directive.path.parts[-3:-1]

    return [child for child in block.children if not (_NO_CONTENT.fullmatch(child.name) or is_from_agent(child))]


def _list_settings(block: Directive) -> Sequence[Sequence[str]]:
    """Return the words of all directives that may decide what a block serves."""
    directives = walk_directives(_list_content_directives(block))
    return [[directive.name, *directive.words[1:]] for directive in directives]
