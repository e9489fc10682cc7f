"""Finds and parses the `.htaccess` files of an Apache site. The site's users write these files, so none is trusted."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from acme_manager.agent.web_config.apache import parse_apache_config
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import (
    Directive,
    WebConfigBroken,
    WebConfigUnreadable,
    list_arguments,
    walk_directives,
)

_DEFAULT_FILE_NAME = ".htaccess"
_MAX_ENTRIES = 100_000  # per site; the folders nearest to the document root are searched first
_MAX_SITE_MEBIBYTES = 2  # of all files of a site


def read_access_files(site: Directive, inherited: Sequence[Directive], server_root: Path) -> Iterator[Directive]:
    """Yield the directives of the files above and below a site's document root, and below the site's aliases.

    `inherited` are the directives outside the virtual hosts. Unless some folder allows overrides, Apache reads no file.
    Raises WebConfigUnreadable if the files exceed a limit.
    """
    directives = [*inherited, *site.children]
    nested = list(walk_directives(directives))
    overrides = [*list_arguments(nested, "allowoverride"), *list_arguments(nested, "allowoverridelist")]
    if all(word.lower() == "none" for word in overrides):
        return
    names = [_DEFAULT_FILE_NAME, *list_arguments(directives, "accessfilename")]
    aliases = [directive.words[-1] for directive in walk_directives(site.children) if directive.name == "alias"]
    roots = [server_root / folder for folder in (*list_arguments(directives, "documentroot")[-1:], *aliases)]
    total_bytes = 0
    for folder in (*{parent for root in roots for parent in root.parents}, *_list_folders(roots)):
        for name in names:
            path = folder / name
            with suppress(OSError, WebConfigBroken):  # for a file with a syntax error, Apache answers with an error
                total_bytes += path.stat().st_size
                if total_bytes > _MAX_SITE_MEBIBYTES << 20:
                    raise WebConfigUnreadable(f"the site's {name} files exceed {_MAX_SITE_MEBIBYTES} MiB with {path}")
                yield from parse_apache_config(ConfigFiles().read_text(path), path)


def _list_folders(roots: Iterable[Path]) -> Iterator[Path]:
    """Yield the roots and the folders below them, breadth first. Links are followed, as Apache does by default."""
    pending = deque(roots)
    visited = set[tuple[int, int]]()
    entries_left = _MAX_ENTRIES
    while pending:
        folder = pending.popleft()
        with suppress(OSError):
            status = folder.stat()
            if (status.st_dev, status.st_ino) in visited:
                continue
            visited.add((status.st_dev, status.st_ino))
            yield folder
            with os.scandir(folder) as entries:
                for entry in islice(entries, entries_left):
                    entries_left -= 1
                    with suppress(OSError):
                        if entry.is_dir():
                            pending.append(Path(entry.path))
