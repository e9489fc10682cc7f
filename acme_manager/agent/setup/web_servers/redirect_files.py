"""How the files of nginx and Apache show the redirect to HTTPS. These files are the only record of a redirect.

A site has one line, which includes a file of the agent. That file lists the names that are redirected, so that no other
name is sent to a certificate that lacks the name. Each such file has its own folder, because the line's wildcard makes
every reader list the folder. Release 0.6.0 wrote the rules between two comments, and mostly for any name.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import count
from pathlib import Path
from textwrap import wrap

import attrs

from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, Replacement, get_body_indentation
from acme_manager.agent.setup.web_servers.redirect_rules import are_rules_outdated
from acme_manager.agent.web_config.files import ConfigFiles, join_path
from acme_manager.agent.web_config.model import Directive

FOLDER_NAME = "acme-manager"  # beside the web server's main file
_FILE_STEM = "redirect-to-https"
_FILE_REFERENCE = re.compile(rf"{FOLDER_NAME}/(?P<folder>[\w.-]+)/{_FILE_STEM}")
_MAX_FOLDER_NAME_CHARACTERS = 100
_MAX_NAME_CHARACTERS_PER_RULE = 1500  # nginx reads at most 4 KiB per word, and a pattern is up to twice as long
_HEADER = "# The redirect to HTTPS of ACME Manager's agent, which writes this file."
_NAMES_LABEL = "# Only for: "
_WAITING_LABEL = "# Not yet for: "
_BLOCKED_LABEL = "# Port 443 did not reach this host for: "
_ANY_BLOCKED_LABEL = f"(?:{_BLOCKED_LABEL}|# Port 443 was closed for: )"  # as release 0.7.0 wrote the label
_LOOPED_LABEL = "# Ended after a loop for: "
_INCLUDE_LINE = re.compile(
    rf"(?:^|(?<=\{{))[ \t]*(?:include|IncludeOptional) \S*{_FILE_REFERENCE.pattern}\*\.conf;?"
    r"[ \t]*(?:#[^\n]*)?\r?\n",
    re.MULTILINE,
)
_BEGIN_MARKER = "# BEGIN acme-manager redirect to HTTPS"
_END_MARKER = "# END acme-manager redirect to HTTPS"
_MARKED_LINES = re.compile(rf"[ \t]*{_BEGIN_MARKER}(?:(?!{_BEGIN_MARKER}).)*?{_END_MARKER}[^\n]*\n?", re.DOTALL)
_REST_OF_LINE = re.compile(r"[ \t]*(?:#[^\n]*)?\r?\n")
_DIRECTIVE_LINE = re.compile(r"^[ \t]*[^#\s]", re.MULTILINE)


@attrs.frozen(kw_only=True)
class SiteRedirect:
    """The agent's redirect in one site, with its `file`. Only marked lines can be for any name.

    The `waiting_names` get the redirect as soon as their visitors can reach HTTPS. For the `blocked_names` among them,
    the server has not reached this host on port 443. The `looped_names` among them have lost their redirect in a loop.
    """

    names: Sequence[str] = ()
    waiting_names: Sequence[str] = ()
    blocked_names: Sequence[str] = ()
    looped_names: Sequence[str] = ()
    is_for_any_name: bool = False
    has_outdated_rules: bool = False
    file: Path | None = None


@attrs.frozen(kw_only=True)
class RedirectFiles:
    """The redirects' files of one configuration, which are in `folder`.

    `include_prefix` and `include_suffix` surround a file's name in the line that includes the file. `format_rule` gets
    a regular expression for some names.
    """

    files: ConfigFiles
    folder: Path
    include_prefix: str
    include_suffix: str = ""
    format_rule: Callable[[str], Iterable[str]]

    def read_redirect(self, block: Directive, site_names: Sequence[str]) -> SiteRedirect:
        """Return the redirect of a site, which has no names if the site has no redirect."""
        text = self.files.read_text(block.path)
        line = _INCLUDE_LINE.search(text, block.start, block.end)
        file = self._get_file(line["folder"]) if line else None
        included = self._read(file) if file else ""
        marked = _MARKED_LINES.search(text, block.start, block.end)
        names = list[str]()
        is_for_any_name = False
        has_outdated_rules = False
        for rules in filter(_DIRECTIVE_LINE.search, (marked[0] if marked else "", included)):
            listed = _read_labeled_names(rules, _NAMES_LABEL)
            names += listed or site_names
            is_for_any_name = is_for_any_name or not listed
            has_outdated_rules = has_outdated_rules or are_rules_outdated(rules)
        return SiteRedirect(
            names=list(dict.fromkeys(names)),
            waiting_names=_read_labeled_names(included, _WAITING_LABEL),
            blocked_names=_read_labeled_names(included, _ANY_BLOCKED_LABEL),
            looped_names=_read_labeled_names(included, _LOOPED_LABEL),
            is_for_any_name=is_for_any_name,
            has_outdated_rules=has_outdated_rules,
            file=file,
        )

    def choose_site_file(self, name: str, redirect: SiteRedirect, taken: Container[Path]) -> Path:
        """Return a new file for one site. A file with other content may belong to a site that is disabled."""
        base = re.sub(r"[^\w.-]|^\.|^$", "_", name)[:_MAX_FOLDER_NAME_CHARACTERS]
        paths = (self._get_file(base if number == 1 else f"{base}-{number}") for number in count(1))
        return next(path for path in paths if path not in taken and self._read(path) in {"", self._format(redirect)})

    def plan_file_edits(self, redirects: Iterable[SiteRedirect]) -> Sequence[ConfigFileEdit]:
        """Return the edits of the files of some redirects."""
        texts = {redirect.file: self._format(redirect) for redirect in redirects if redirect.file}
        edits = (ConfigFileEdit(path=path, before=self._read(path), after=text) for path, text in texts.items())
        return [edit for edit in edits if edit.after != edit.before]

    def format_include_line(self, file: Path) -> str:
        """Return the line that includes a file. With the wildcard, a missing file is no error."""
        return f"{self.include_prefix}{file.parent.name}/{file.stem}*.conf{self.include_suffix}"

    def plan_include_line(self, text: str, block: Directive, redirect: SiteRedirect) -> Sequence[Replacement]:
        """Return what gives a block in a text the line that includes a redirect, in place of any marked lines."""
        file = redirect.file
        assert file is not None
        line = f"{get_body_indentation(text, block)}{self.format_include_line(file)}\n"
        removals = plan_redirect_removal(text, block)
        if removals:
            first, *others = removals
            is_present = self.format_include_line(file) in text[first.start : first.end]
            return others if is_present else [Replacement(first.start, first.end, line), *others]
        offset = block.body_start
        if text.endswith("\n", 0, offset):
            return [Replacement(offset, offset, line)]
        rest_of_line = _REST_OF_LINE.match(text, offset)
        if rest_of_line:
            return [Replacement(rest_of_line.end(), rest_of_line.end(), line)]
        return [Replacement(offset, offset, f"\n{line}")]

    def _get_file(self, folder_name: str) -> Path:
        return join_path(self.folder, f"{folder_name}/{_FILE_STEM}.conf")

    def _read(self, path: Path) -> str:
        return self.files.read_text(path) if self.files.exists(path) else ""

    def _format(self, redirect: SiteRedirect) -> str:
        lines = [_HEADER, *(_WAITING_LABEL + name for name in redirect.waiting_names)]
        lines += (_BLOCKED_LABEL + name for name in redirect.blocked_names)
        lines += (_LOOPED_LABEL + name for name in redirect.looped_names)
        lines += (_NAMES_LABEL + name for name in redirect.names)
        lines += (line for pattern in _list_name_patterns(redirect.names) for line in self.format_rule(pattern))
        return "".join(f"{line}\n" for line in lines)


def _read_labeled_names(text: str, label: str) -> Sequence[str]:
    return [name for names in re.findall(rf"{label}(.*)", text) for name in names.split()]


def _list_name_patterns(names: Sequence[str]) -> Iterator[str]:
    """Yield regular expressions that together match these names."""
    for group in wrap(" ".join(names), _MAX_NAME_CHARACTERS_PER_RULE, break_on_hyphens=False):
        yield "|".join(name.replace(".", "[.]").replace("*", "[^./]+") for name in group.split())


def plan_redirect_removal(text: str, block: Directive) -> Sequence[Replacement]:
    """Return the deletion of the agent's redirect from a block in a text, whatever any marked lines now are."""
    return [
        Replacement(*lines.span(), "")
        for pattern in (_INCLUDE_LINE, _MARKED_LINES)
        for lines in pattern.finditer(text, block.start, block.end)
    ]


def list_included_redirect_names(text: str, block: Directive, texts: Mapping[Path, str]) -> Sequence[str]:
    """Return the names that a block's included redirect lists, or that wait for it; none if the names are unknown."""
    line = _INCLUDE_LINE.search(text, block.start, block.end)
    if line is None or _MARKED_LINES.search(text, block.start, block.end):
        return []
    included = "".join(texts[path] for path in texts if is_redirect_file(path) and path.parent.name == line["folder"])
    return [*_read_labeled_names(included, _NAMES_LABEL), *_read_labeled_names(included, _WAITING_LABEL)]


def is_redirect_file(path: Path) -> bool:
    """Return True for a file that the agent writes for a redirect."""
    return path.name == f"{_FILE_STEM}.conf" and path.parent.parent.name == FOLDER_NAME


def is_same_redirect(path: Path, text: str, other_text: str) -> bool:
    """Return True if two texts of a redirect's file list the same names, whichever release has written their rules."""
    if not (is_redirect_file(path) and text and other_text):
        return False
    labels = (_NAMES_LABEL, _WAITING_LABEL, _ANY_BLOCKED_LABEL, _LOOPED_LABEL)
    return all(_read_labeled_names(text, label) == _read_labeled_names(other_text, label) for label in labels)


def list_unused_redirect_files(paths: Iterable[Path], texts: Collection[str]) -> Sequence[Path]:
    """Return the redirects' files among some paths that none of the texts mentions."""
    used_folders = {folder for text in texts for folder in _FILE_REFERENCE.findall(text)}
    return [path for path in filter(is_redirect_file, paths) if path.parent.name not in used_folders]
