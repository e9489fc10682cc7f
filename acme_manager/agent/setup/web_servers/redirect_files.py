"""How the files of nginx and Apache show the redirect to HTTPS. These files are the only record of a redirect.

A site has one line, which includes a file of the agent. Most sites share a file that lists no names, so that the
redirect also applies to a name that is added later. A site has a file of its own if the site also answers for names
without the certificate, or if a name waits for its redirect. Release 0.6.0 wrote the rules between two comments.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path
from textwrap import wrap

import attrs

from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, Replacement, get_body_indentation
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import Directive

FOLDER_NAME = "acme-manager"  # beside the web server's main file
_SHARED_STEM = "redirect-to-https"
_SITE_STEM_SUFFIX = "_redirect"
_STEM = rf"{_SHARED_STEM}|[\w.-]+{_SITE_STEM_SUFFIX}"
_MAX_NAME_CHARACTERS_IN_STEM = 100
_MAX_NAME_CHARACTERS_PER_RULE = 1500  # nginx reads at most 4 KiB per word, and a pattern is up to twice as long
_HEADER = "# The redirect to HTTPS of ACME Manager's agent, which writes this file."
_NAMES_LABEL = "# Only for: "
_WAITING_LABEL = "# Not yet for: "
_BLOCKED_LABEL = "# Port 443 was closed for: "
_INCLUDE_LINE = re.compile(
    rf"(?:^|(?<=\{{))[ \t]*(?:include|IncludeOptional) \S*{FOLDER_NAME}/(?P<stem>{_STEM})\*\.conf;?"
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
    """The agent's redirect in one site, with its `file`. Unless it `lists_names`, the redirect is for any name.

    The `waiting_names` get the redirect as soon as their visitors can reach HTTPS. For the `blocked_names` among them,
    the server has found port 443 closed.
    """

    names: Sequence[str] = ()
    waiting_names: Sequence[str] = ()
    blocked_names: Sequence[str] = ()
    lists_names: bool = True
    file: Path | None = None


@attrs.frozen(kw_only=True)
class RedirectFiles:
    """The redirects' files of one configuration, which are in `folder`.

    `include_prefix` and `include_suffix` surround a file's name in the line that includes the file. `format_rule` gets
    a regular expression for some names, which is empty for any name.
    """

    files: ConfigFiles
    folder: Path
    include_prefix: str
    include_suffix: str = ""
    format_rule: Callable[[str], Iterable[str]]

    @property
    def shared_file(self) -> Path:
        """The file of all sites that redirect any name."""
        return self.folder / f"{_SHARED_STEM}.conf"

    def read_redirect(self, block: Directive, site_names: Sequence[str]) -> SiteRedirect:
        """Return the redirect of a site, which has no names if the site has no redirect."""
        text = self.files.read_text(block.path)
        line = _INCLUDE_LINE.search(text, block.start, block.end)
        file = self.folder / f"{line['stem']}.conf" if line else None
        included = self._read(file) if file else ""
        marked = _MARKED_LINES.search(text, block.start, block.end)
        names = list[str]()
        lists_names = True
        for rules in filter(_DIRECTIVE_LINE.search, (marked[0] if marked else "", included)):
            listed = _read_labeled_names(rules, _NAMES_LABEL)
            names += listed or site_names
            lists_names = lists_names and bool(listed)
        return SiteRedirect(
            names=list(dict.fromkeys(names)),
            waiting_names=_read_labeled_names(included, _WAITING_LABEL),
            blocked_names=_read_labeled_names(included, _BLOCKED_LABEL),
            lists_names=lists_names,
            file=file,
        )

    def choose_site_file(self, redirect: SiteRedirect, taken: Collection[Path]) -> Path:
        """Return a new file for one site. A file with other content may belong to a site that is disabled."""
        name = [*redirect.names, *redirect.waiting_names][0].replace("*", "_")[:_MAX_NAME_CHARACTERS_IN_STEM]
        stems = (name if number == 1 else f"{name}-{number}" for number in count(1))
        paths = (self.folder / f"{stem}{_SITE_STEM_SUFFIX}.conf" for stem in stems)
        return next(path for path in paths if path not in taken and self._read(path) in {"", self._format(redirect)})

    def plan_file_edits(self, redirects: Iterable[SiteRedirect]) -> Sequence[ConfigFileEdit]:
        """Return the edits of the files of some redirects. Of several redirects with one file, the last one counts."""
        texts = {redirect.file: self._format(redirect) for redirect in redirects if redirect.file}
        edits = (ConfigFileEdit(path=path, before=self._read(path), after=text) for path, text in texts.items())
        return [edit for edit in edits if edit.after != edit.before]

    def format_include_line(self, file: Path) -> str:
        """Return the line that includes a file. With the wildcard, a missing file is no error."""
        return f"{self.include_prefix}{file.stem}*.conf{self.include_suffix}"

    def plan_include_line(self, text: str, block: Directive, redirect: SiteRedirect) -> Sequence[Replacement]:
        """Return what gives a block in a text the line that includes a redirect, unless the block has that line."""
        file = redirect.file
        assert file is not None
        line = f"{get_body_indentation(text, block)}{self.format_include_line(file)}\n"
        earlier = _INCLUDE_LINE.search(text, block.start, block.end)
        if earlier:
            return [] if earlier["stem"] == file.stem else [Replacement(*earlier.span(), line)]
        offset = block.body_start
        if text.endswith("\n", 0, offset):
            return [Replacement(offset, offset, line)]
        rest_of_line = _REST_OF_LINE.match(text, offset)
        if rest_of_line:
            return [Replacement(rest_of_line.end(), rest_of_line.end(), line)]
        return [Replacement(offset, offset, f"\n{line}")]

    def _read(self, path: Path) -> str:
        return self.files.read_text(path) if self.files.exists(path) else ""

    def _format(self, redirect: SiteRedirect) -> str:
        lines = [_HEADER, *(_WAITING_LABEL + name for name in redirect.waiting_names)]
        lines += (_BLOCKED_LABEL + name for name in redirect.blocked_names)
        if redirect.lists_names:
            lines += (_NAMES_LABEL + name for name in redirect.names)
            lines += (line for pattern in _list_name_patterns(redirect.names) for line in self.format_rule(pattern))
        else:
            lines += self.format_rule("")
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


def is_redirect_file(path: Path) -> bool:
    """Return True for a file that the agent writes for a redirect."""
    return path.parent.name == FOLDER_NAME and re.fullmatch(rf"(?:{_STEM})\.conf", path.name) is not None


def list_unused_redirect_files(paths: Iterable[Path], texts: Collection[str]) -> Sequence[Path]:
    """Return the redirects' files among some paths that none of the texts mentions."""
    return [path for path in filter(is_redirect_file, paths) if not any(f"/{path.stem}" in text for text in texts)]
