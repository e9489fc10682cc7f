"""The replacements that give one recognized site its original state, and keep the site's later edits."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

from acme_manager.agent.setup.challenges.model import strip_routes
from acme_manager.agent.setup.sites.blocks import (
    NAME_DIRECTIVES,
    SiteBlock,
    get_setting,
    is_certificate_setting,
    list_certificates,
)
from acme_manager.agent.setup.sites.originals import ChangedSite, DeletedSite, subtract_directives
from acme_manager.agent.setup.web_servers.change import Replacement, get_newline
from acme_manager.agent.setup.web_servers.redirect_files import plan_redirect_removal
from acme_manager.agent.web_config.model import Directive

_TLS_TUNING = re.compile(r"ssl(?!.*(?:verify|require))\w+|http2|protocols")  # but no access rule


class SiteRefused(Exception):
    """A site can't be restored without a guess. The message is `FILE:LINE: reason`."""

    def __init__(self, site: SiteBlock, reason: str, directive: Directive | None = None) -> None:
        super().__init__(f"{site.locate(directive)}: {reason}")


def restore_unchanged_text(text: str, before: str, after: str) -> str | None:
    """Return `before` if a text still equals `after`, else None. Routes may differ.

    If a route was removed or replaced since, the result has no routes.
    """
    if strip_routes(text) != strip_routes(after):
        return None
    remaining_lines = iter(text.splitlines())
    has_all_routes = all(line in remaining_lines for line in after.splitlines())
    return before if has_all_routes else strip_routes(before)


def restore_site(site: SiteBlock, change: ChangedSite, *, needs_names: bool = False) -> Sequence[Replacement]:
    """Return the replacements that revert a change of an existing site. Raises SiteRefused.

    A directive that the user has edited since stays, unless the certificate, or with `needs_names` a name, needs it.
    """
    original = change.original
    assert original is not None
    text = restore_unchanged_text(site.text, original.text, change.result.text)
    if text is not None:
        return [Replacement(site.block.start, site.block.end, text)]
    directives = site.block.children
    original_directives = original.block.children
    added = subtract_directives(change.result.block.children, original_directives)
    lost = subtract_directives(change.lost_directives, subtract_directives(directives, change.result.block.children))
    predecessors, unpaired = _pair_by_name(added, lost)
    has_inlined_include = any(directive.name.startswith(("include", "import")) for directive in unpaired)
    texts = {index: [site.get_text(directive)] for index, directive in enumerate(directives)}
    indexes = _match_directives(subtract_directives(original_directives, lost), directives)
    added_indexes = _match_directives(added, directives, taken=indexes.values())
    for directive, predecessor in zip(added, predecessors, strict=True):
        index = added_indexes.get(directive.start)
        is_required = is_certificate_setting(directive) or (needs_names and directive.name in NAME_DIRECTIVES)
        if index is not None and predecessor:
            texts[index] = [original.get_text(predecessor)]
            indexes[predecessor.start] = index
        elif index is not None:
            texts[index] = []
        elif is_required or (has_inlined_include and not predecessor):
            edited = next((other for other in directives if other.name == directive.name), None)
            reason = f"the setup wrote `{change.result.get_text(directive).splitlines()[0]}`, which has changed since"
            raise SiteRefused(site, reason, edited)
    if any(map(_is_tls_listen, added)) and not any(map(_is_tls_listen, original_directives)):
        _remove_tls_listens(site, original, texts)
    remaining = [directives[index] for index in texts if texts[index]]
    if not any(list_certificates([*remaining, *unpaired])):  # the certificate that stayed beside the new one is gone
        unpaired += filter(is_certificate_setting, subtract_directives(original_directives, directives))
    _insert_directives(site, original, unpaired, indexes, texts)
    return _remove_emptied_redirects(site, list(_list_replacements(site, texts)), texts)


def remove_certificate(site: SiteBlock, files: Collection[str]) -> Sequence[Replacement]:
    """Return the replacements that delete a certificate and its key from a site that has another certificate."""
    directives = enumerate(site.block.children)
    texts = {
        index: list[str]()
        for index, directive in directives
        if not directive.children and is_certificate_setting(directive) and set(directive.words) & set(files)
    }
    return list(_list_replacements(site, texts))


def delete_site(site: SiteBlock, change: ChangedSite, namesakes: Sequence[SiteBlock]) -> Replacement:
    """Return the deletion of a site that a setup has added. Raises SiteRefused if a later edit would be lost.

    An edit is not lost if one of the `namesakes`, which are the other sites of the same names, has it too.
    """
    known = {get_setting(directive) for other in (change.result, *namesakes) for directive in other.block.children}
    text_without_routes = strip_routes(site.text)
    for directive in site.block.children:
        is_route = site.get_text(directive) not in text_without_routes
        if not (get_setting(directive) in known or is_route or _TLS_TUNING.fullmatch(directive.name)):
            raise SiteRefused(site, "the setup added this site, and deleting the site would lose this line", directive)
    if site.addresses - change.result.addresses:
        raise SiteRefused(site, "the setup added this site, and deleting the site would close another address too")
    text = site.file_text
    start = _find_indentation_start(text, site.block.start)
    end = site.block.end
    separator = _get_site_separator(site)
    if text.endswith(separator, 0, start):
        return Replacement(start - len(separator), end, "")
    if text.startswith(separator, end):
        return Replacement(start, end + len(separator), "")
    return _delete_span(text, site.block)


def insert_site(deleted: DeletedSite, neighbor: SiteBlock) -> Replacement:
    """Return the insertion of a deleted site beside its former neighbor."""
    original = deleted.original
    text = original.file_text[_find_indentation_start(original.file_text, original.block.start) : original.block.end]
    if deleted.follows_neighbor:
        return Replacement(neighbor.block.end, neighbor.block.end, _get_site_separator(neighbor) + text)
    start = _find_indentation_start(neighbor.file_text, neighbor.block.start)
    return Replacement(start, start, text + _get_site_separator(neighbor))


def _match_directives(
    wanted: Sequence[Directive], directives: Sequence[Directive], taken: Collection[int] = ()
) -> dict[int, int]:
    """Return the index of an equal among `directives` for each of the `wanted` that has one, by its offset."""
    free = {index: get_setting(directive) for index, directive in enumerate(directives) if index not in taken}
    indexes = {}
    for directive in wanted:
        setting = get_setting(directive)
        index = next((index for index in free if free[index] == setting), None)
        if index is not None:
            indexes[directive.start] = index
            del free[index]
    return indexes


def _pair_by_name(
    added: Sequence[Directive], lost: Sequence[Directive]
) -> tuple[Sequence[Directive | None], list[Directive]]:
    """Return the lost directive that each added directive has replaced, if any, and the other lost directives."""
    unpaired = list(lost)
    predecessors = []
    for directive in added:
        predecessor = next((other for other in unpaired if other.name == directive.name), None)
        predecessors.append(predecessor)
        if predecessor:
            unpaired.remove(predecessor)
    return predecessors, unpaired


def _is_tls_listen(directive: Directive) -> bool:
    return directive.name == "listen" and not {"ssl", "quic"}.isdisjoint(directive.words)


def _remove_tls_listens(site: SiteBlock, original: SiteBlock, texts: dict[int, list[str]]) -> None:
    """Take TLS from an nginx site that had none. Raises SiteRefused if the site would then serve nothing."""
    if not original.addresses & site.addresses:
        raise SiteRefused(site, "this site had no TLS before the setup, and no longer listens on its plain port")
    listens = {index: directive for index, directive in enumerate(site.block.children) if directive.name == "listen"}
    plain_indexes = [index for index, directive in listens.items() if not _is_tls_listen(directive)]
    for index in listens.keys() - plain_indexes:
        texts[index] = []
    if any(texts[index] for index in plain_indexes):  # any `listen` ends the implied one, which the setup spelled out
        texts.update({index: [site.get_text(listens[index])] for index in plain_indexes})


def _insert_directives(
    site: SiteBlock,
    original: SiteBlock,
    lost: Sequence[Directive],
    indexes: Mapping[int, int],
    texts: dict[int, list[str]],
) -> None:
    """Put each lost directive after the directive that preceded it in the original site, or else at the top."""
    if lost and not texts:
        raise SiteRefused(site, "this site has become empty")
    top: list[str] = []
    index = None
    for directive in original.block.children:
        index = indexes.get(directive.start, index)
        if directive in lost:
            (top if index is None else texts[index]).append(original.get_text(directive))
    if top:
        texts[0] = top + texts[0]


def _remove_emptied_redirects(
    site: SiteBlock, replacements: Sequence[Replacement], texts: Mapping[int, Sequence[str]]
) -> Sequence[Replacement]:
    """Return the replacements, extended to the markers of a redirect to HTTPS that loses all its directives.

    A later command would take the empty markers for a working redirect, and would add none.
    """
    for removal in plan_redirect_removal(site.file_text, site.block):
        span = range(removal.start, removal.end)
        marked_texts = [texts[index] for index, directive in enumerate(site.block.children) if directive.start in span]
        if marked_texts and not any(marked_texts):
            replacements = [removal, *(replacement for replacement in replacements if replacement.start not in span)]
    return replacements


def _list_replacements(site: SiteBlock, texts: Mapping[int, Sequence[str]]) -> Iterator[Replacement]:
    """Yield the replacements that put these texts in the place of the site's directives, which are given by index."""
    text = site.file_text
    for index, new_texts in texts.items():
        directive = site.block.children[index]
        if not new_texts:
            yield _delete_span(text, directive)
            continue
        start = _find_indentation_start(text, directive.start)
        separator = get_newline(text) + text[start : directive.start] if _starts_line(text, start) else " "
        yield Replacement(directive.start, directive.end, separator.join(new_texts))


def _delete_span(text: str, directive: Directive) -> Replacement:
    """Return the deletion of a directive, and of its line if nothing else is there."""
    start = _find_indentation_start(text, directive.start)
    line_end = re.compile(r"[ \t]*\r?\n").match(text, directive.end)
    return Replacement(start, line_end.end() if line_end and _starts_line(text, start) else directive.end, "")


def _get_site_separator(site: SiteBlock) -> str:
    return get_newline(site.file_text) * (1 if site.is_haproxy else 2)


def _find_indentation_start(text: str, offset: int) -> int:
    return len(text[:offset].rstrip(" \t"))


def _starts_line(text: str, offset: int) -> bool:
    return offset == 0 or text[offset - 1] == "\n"
