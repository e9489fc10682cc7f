"""Limits the memory for the long lists in a configuration of nginx or Apache, such as tables, denials and redirects.

A parsed directive needs about twenty times the memory of its text. So from the thousandth rule of a file or a block
on, consecutive rules that can't affect a site's certificate or start page become one directive. That directive spans
the text of the rules and has their digest, so edits and comparisons work as for any other directive.
"""

from __future__ import annotations

import hashlib
import re
from collections import deque
from collections.abc import Iterator, Sequence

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
