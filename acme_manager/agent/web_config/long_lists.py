"""Limits the memory for the long lists in a web server's configuration, such as tables, denials and redirects.

A parsed directive needs about twenty times the memory of its text. So from the thousandth rule of a file or a block
on, consecutive rules that can't affect a site's certificate or start page become one directive. That directive spans
the text of the rules and has their digest, so edits and comparisons work as for any other directive. HAProxy's
rules are never compared or copied, and so are omitted instead.
"""

from __future__ import annotations

import hashlib
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

from acme_manager.agent.web_config.model import Directive, walk_directives
from acme_manager.agent.web_config.site_roles import ANY_PATH, REDIRECT_DIRECTIVES, is_apache_proxy_rule

MAX_SEPARATE_RULES = 1000
_FOLDED_NAME = "(a long list of rules)"
# The directives that the agent evaluates wherever they are.
_SETTING = re.compile(
    r"(?:server|ssl|include|load|proxy|remoteip|mdomain|allowoverride)\w*|if\w+|\w+_(?:pass|param|modules|lua_file)"
    r"|http|upstream|listen|virtualhost|root|documentroot|directory|alias|balancermember|requestheader|mdmember"
    r"|define|undefine|macro|use|pidfile|accessfilename|satisfy|order|requireall|requireany"
)
_ORIGIN = re.compile(r"https?://[$%]?\{?[\w.-]*", re.IGNORECASE)
_HAPROXY_RULES = frozenset({"acl", "http-request", "http-response", "tcp-request", "redirect", "use_backend"})
# A host name, a variable, or a comment for the agent.
_EVALUATED_HAPROXY_TEXT = re.compile(r"\(host\)|ssl_fc_sni|var\(|\$[{\w]|acme-manager", re.IGNORECASE)
_PLACEHOLDER = re.compile(r"folded-[0-9a-f]{64}-\d+;")


class DirectiveList:
    """Collects the directives of one file or block, in their order."""

    def __init__(self) -> None:
        self._directives = list[Directive]()
        self._rule_count = 0
        self._conditions = deque[Directive]()  # of Apache's next `RewriteRule`, with which they are kept or folded
        self._seen_traits = set[tuple[str, str]]()
        self._first_folded: Directive | None = None
        self._folded_end = 0
        self._folded_hash = hashlib.sha256()

    def append(self, directive: Directive) -> None:
        """Add the next directive, which has all its children."""
        name = directive.name
        if name == "rewritecond":
            self._conditions.append(directive)
            if len(self._conditions) > MAX_SEPARATE_RULES:
                self._fold(self._conditions.popleft())
            return
        group = [*self._conditions, directive]
        self._conditions.clear()
        if not _SETTING.fullmatch(name):
            self._rule_count += 1
            if self._rule_count > MAX_SEPARATE_RULES and not self._is_needed(group):
                for member in group:
                    self._fold(member)
                return
        self._end_folding()
        self._directives += group

    def finish(self) -> list[Directive]:
        """Return the directives."""
        self._end_folding()
        return [*self._directives, *self._conditions]

    def _is_needed(self, group: Sequence[Directive]) -> bool:
        """Return True if a rule applies to all requests, contains a setting, or is the first with one of its traits."""
        rule = group[-1]
        if _applies_to_all_requests(rule) or is_apache_proxy_rule(rule):
            return True
        if rule.children and any(_SETTING.fullmatch(child.name) for child in walk_directives(rule.children)):
            return True
        known_count = len(self._seen_traits)
        self._seen_traits.update(_list_traits(group))
        return len(self._seen_traits) > known_count

    def _fold(self, directive: Directive) -> None:
        if self._first_folded is None:
            self._first_folded = directive
        self._folded_end = directive.end
        for member in walk_directives([directive]) if directive.children else (directive,):
            self._folded_hash.update("\0".join([*member.words, "\n"]).encode("utf-8", "surrogateescape"))

    def _end_folding(self) -> None:
        first = self._first_folded
        if first is not None:
            words = [_FOLDED_NAME, self._folded_hash.hexdigest()]
            self._directives.append(Directive(words, first.path, first.start, self._folded_end))
            self._first_folded = None
            self._folded_hash = hashlib.sha256()


class HaproxyLineList:
    """Collects the `lines` of one section in a text of HAProxy.

    Of a long list, the first rule of each kind and the last line stay, because the route's place depends on them.
    """

    def __init__(self, text: str) -> None:
        self.lines = list[Directive]()
        self._text = text
        self._seen_kinds = set[tuple[str, bool, bool]]()
        self._is_last_line_optional = False

    def append(self, line: Directive) -> None:
        """Add the next line."""
        is_optional = len(self.lines) >= MAX_SEPARATE_RULES and not self._is_needed(line)
        if is_optional and self._is_last_line_optional:
            self.lines.pop()
        self.lines.append(line)
        self._is_last_line_optional = is_optional

    def _is_needed(self, line: Directive) -> bool:
        name = line.name
        if name not in _HAPROXY_RULES or _EVALUATED_HAPROXY_TEXT.search(self._text, line.start, line.end):
            return True
        known_count = len(self._seen_kinds)
        self._seen_kinds.add((name, "redirect" in line.words, "ssl" in line.words))
        return len(self._seen_kinds) > known_count


class ListPlaceholders:
    """Takes the folded rules out of the blocks that are being edited, because each step of an edit copies its text."""

    def __init__(self) -> None:
        self._lists: dict[str, tuple[str, slice]] = {}  # by placeholder: a text, and the place of the rules in it

    def shorten(self, text: str, directives: Iterable[Directive], start: int, end: int) -> str:
        """Return a part of a text, with a placeholder for each folded directive among some directives of that text."""
        parts = []
        offset = start
        for directive in directives:
            if directive.words[0] != _FOLDED_NAME or not offset <= directive.start < end:
                continue
            if text.find("acme-manager", directive.start, directive.end) >= 0:  # an edit may need the agent's comments
                continue
            placeholder = f"folded-{directive.words[1]}-{len(self._lists)};"
            parts += [text[offset : directive.start], placeholder]
            offset = directive.end
            while text[offset - 1] in "\r\n":  # Apache's placeholder needs the line end
                offset -= 1
            self._lists[placeholder] = text, slice(directive.start, offset)
        return "".join([*parts, text[offset:end]])

    def restore(self, text: str) -> str:
        """Return an edited text with the rules in place of their placeholders."""
        return _PLACEHOLDER.sub(self._read_rules, text) if self._lists else text

    def _read_rules(self, placeholder: re.Match[str]) -> str:
        text, span = self._lists[placeholder[0]]
        return text[span]


def _applies_to_all_requests(rule: Directive) -> bool:
    match [rule.name, *rule.words[1:]]:
        case ["rewrite" | "rewriterule", path, *_] | ["location", *_, path]:
            return ANY_PATH.fullmatch(path) is not None
        case [name, *_, path, _] if name in REDIRECT_DIRECTIVES and name != "return":
            return ANY_PATH.fullmatch(path) is not None
        case ["allow" | "deny" | "require", *sources]:
            return not {"all", "0.0.0.0/0"}.isdisjoint(map(str.lower, sources))
    return rule.name == "return"


def _list_traits(group: Sequence[Directive]) -> Iterator[tuple[str, str]]:
    """Yield the scheme and host to which some directives redirect, and the variables that their conditions test."""
    for directive in walk_directives(group):
        name = directive.name
        if name == "rewritecond":
            yield name, "".join(directive.words[1:2])
        elif name in REDIRECT_DIRECTIVES:
            yield from ((name, origin[0]) for origin in map(_ORIGIN.match, directive.words[1:]) if origin)
