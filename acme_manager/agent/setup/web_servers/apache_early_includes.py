"""The lines with which one of Apache's files loads another file early, so that the other file's sites come first.

Apache has no `default_server`: the order of the files decides. A file that is loaded early is still included at its
usual place, so it gets an include guard. The files are the only record: a file has the guard while a line needs it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from acme_manager.agent.setup.web_servers.change import get_newline
from acme_manager.agent.web_config.apache import parse_apache_config
from acme_manager.agent.web_config.model import WebConfigUnreadable

_INCLUDE_COMMENT = "# acme-manager: Apache prefers the first site. The included site must stay ahead of the site below."
_GUARD_COMMENT = "# acme-manager: another site includes this file early. The condition skips the second inclusion."
_EARLY_INCLUDE = re.compile(rf'(?:\r?\n)?{re.escape(_INCLUDE_COMMENT)}\r?\n[ \t]*IncludeOptional "(.+)"\r?\n')
_GUARD_START = re.compile(rf"{re.escape(_GUARD_COMMENT)}\r?\n<IfDefine !(\w+)>\r?\nDefine \1\r?\n")
_FOLLOWING_SITE = re.compile(r"<VirtualHost\s[^>]*:443\b|SSLCertificateFile", re.IGNORECASE)


def format_early_includes(paths: Iterable[Path]) -> str:
    """Return the lines that load these files, each after a blank line. A disabled file is no error."""
    return "".join(f'\n{_INCLUDE_COMMENT}\nIncludeOptional "{path}"\n' for path in paths)


def list_early_includes(text: str) -> list[Path]:
    """Return the files that a text loads early."""
    return [Path(path) for path in _EARLY_INCLUDE.findall(text)]


def has_guard(text: str) -> bool:
    """Return True if a file's text has the include guard."""
    return _GUARD_START.search(text) is not None


def add_guard(path: Path, text: str) -> str:
    """Return a file's text with the include guard."""
    if has_guard(text):
        return text
    newline = get_newline(text)
    flag = "LOADED_" + re.sub(r"\W", "_", str(path).lstrip("/"), flags=re.ASCII)
    start = newline.join([_GUARD_COMMENT, f"<IfDefine !{flag}>", f"Define {flag}", ""])
    end = f"</IfDefine>{newline}" if text.endswith("\n") else f"{newline}</IfDefine>"
    return start + text + end


def strip_early_loading(text: str) -> str:
    """Return a file's text without the include guard and the early includes."""
    return _EARLY_INCLUDE.sub("", _remove_guard(text))


def reconcile_early_includes(texts: Mapping[Path, str]) -> Mapping[Path, str]:
    """Return all files without the early includes whose HTTPS site is gone, and with a guard only where needed."""
    texts = {path: _remove_stranded_includes(text) for path, text in texts.items()}
    included = {path for text in texts.values() for path in list_early_includes(text)}
    return {
        path: add_guard(path, text) if text and path in included else _remove_guard(text)
        for path, text in texts.items()
    }


def _remove_stranded_includes(text: str) -> str:
    return _EARLY_INCLUDE.sub(lambda lines: lines[0] if _FOLLOWING_SITE.search(text, lines.end()) else "", text)


def _remove_guard(text: str) -> str:
    start = _GUARD_START.search(text)
    if start is None:
        return text
    try:
        sections = parse_apache_config(text, Path())
    except WebConfigUnreadable:
        return text
    for section in sections:
        if section.name == "ifdefine" and section.start in range(*start.span()):
            body = text[start.end() : text.rindex("</", 0, section.end)]
            if not text.endswith("\n", 0, section.end):  # the file had no final line end
                body = body.removesuffix(get_newline(text))
            return text[: start.start()] + body + text[section.end :]
    return text
