"""Finds the names that a site lists, but whose requests the web server gives to another site. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase

from acme_manager.agent.site_changes.model import HiddenName, SiteBlock, SiteSource, UnicodeName
from acme_manager.agent.site_changes.names import select_site_names
from acme_manager.agent.web_config.model import ANY_ADDRESS, ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS
from acme_manager.domain.certificates.names import normalize_name

_ANY_HOSTS = frozenset({ANY_ADDRESS, ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS})
_LOOPBACK_HOSTS = frozenset({"127.0.0.1", "::1", "localhost"})  # such as a status page


def list_unicode_names(blocks: Sequence[SiteBlock]) -> Iterator[UnicodeName]:
    """Yield the names that only have their Unicode form. Clients send the ASCII form, which then matches no site."""
    listed = {name for block in blocks for name in block.names}
    for block in blocks:
        for name in block.names if block.is_editable else ():
            ascii_name = name if name.isascii() else normalize_name(name)
            if ascii_name not in listed:
                listed.add(ascii_name)
                yield UnicodeName(name=name, ascii_name=ascii_name, file=block.file)


def list_hidden_names(blocks: Sequence[SiteBlock]) -> Iterator[HiddenName]:
    """Yield the names of the sites for any address, at each address whose port 80 belongs to other sites."""
    blocks_by_address = defaultdict[tuple[SiteSource, str], list[SiteBlock]](list)
    for block in blocks:
        for host in set(block.http_hosts) - _ANY_HOSTS - _LOOPBACK_HOSTS:
            blocks_by_address[block.source, host].append(block)
    for (source, host), own_blocks in blocks_by_address.items():
        covering_hosts = {ANY_ADDRESS, ANY_IPV6_ADDRESS if ":" in host else ANY_IPV4_ADDRESS}
        own_names = {name for block in own_blocks for name in block.names}
        patterns = [name for name in own_names if not set(name).isdisjoint("*?~")]
        for block in blocks:
            if block.source != source or not block.is_editable or covering_hosts.isdisjoint(block.http_hosts):
                continue
            for name in select_site_names(block.names):
                may_match = any(pattern.startswith("~") or fnmatchcase(name, pattern) for pattern in patterns)
                if not (name in own_names or may_match or name.startswith("*")):
                    yield HiddenName(name=name, address=host, hiding_file=own_blocks[0].file)
