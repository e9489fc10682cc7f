"""Builds the manual as a website with Zensical. `scripts/docs`, `scripts/check` and the wheel's build hook run this.

`build/manual/docs` gets a self-contained copy of the Markdown pages, and `build/manual/site` the website.
Both leave out `docs/internals`, which is for contributors.
This module imports only the standard library, because it also runs in pip's isolated build environment.
"""

from __future__ import annotations

import fcntl
import hashlib
import posixpath
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator, Mapping
from importlib.metadata import version
from pathlib import Path

ROOT = Path(__file__).parents[2]
OUTPUT = ROOT / "build/manual"
CONFIG = ROOT / "config/website/manual.toml"
_INTERNALS = ROOT / "docs/internals"
_ADDED_FILES = {
    "config/website/manual.css": "manual.css",
    "CHANGELOG.md": "changelog.md",
    "acme_manager/server/web/static/icon.svg": "images/icon.svg",
}
_TEST_MARKER = re.compile(r"(?m)^( *```\w+) (?:dev|tested|example)$")
_TERMINAL_COLOR = re.compile(r"\x1b\[[\d;]*m")
_CODE_OR_LINK = re.compile(
    r"(?ms)^ *```.*?^ *```$|`[^`\n]*`|\[(?P<text>[^\[\]]*)\]\((?P<path>[^)#\s:]+)(?P<anchor>#[^)\s]*)?\)"
)


class ManualBuildError(Exception):
    """The manual has a broken link, or its navigation doesn't match its pages."""


def build() -> Path:
    """Build the manual unless it is up to date, and return the folder with `docs` and `site`.

    Raises ManualBuildError. wheel_hook.py looks this function up by name.
    """
    files = _prepare_source_files()
    fingerprint = hashlib.sha256(repr((version("zensical"), CONFIG.read_bytes(), files)).encode()).hexdigest()
    stamp = OUTPUT / "fingerprint"
    OUTPUT.parent.mkdir(exist_ok=True)
    with OUTPUT.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # checks and tests run at the same time, and share one build
        if not stamp.exists() or stamp.read_text() != fingerprint:
            _run_zensical(files)
            _check_navigation(files)
            stamp.write_text(fingerprint)
    return OUTPUT


def _prepare_source_files() -> dict[str, bytes]:
    """Return the content of each source file of the website, by its path there."""
    all_files = (path for path in (ROOT / "docs").rglob("[!.]*") if path.is_file())
    sources = sorted(path for path in all_files if not path.is_relative_to(_INTERNALS))
    places = {path.relative_to(ROOT).as_posix(): path.relative_to(ROOT / "docs").as_posix() for path in sources}
    places |= _ADDED_FILES
    files = {}
    for source, place in places.items():
        content = (ROOT / source).read_bytes()
        if source.endswith(".md"):
            content = prepare_page(content.decode(), source, places).encode()
        files[place] = content
    return files


def prepare_page(text: str, source: str, places: Mapping[str, str]) -> str:
    """Remove the test markers from code blocks, and adapt links. `places` maps repository paths to website paths.

    A link to a file that is only in the repository, such as source code, becomes plain text.
    """

    def rewrite_link(link: re.Match[str]) -> str:
        if link["path"] is None:
            in_table = link.string.startswith("|", link.string.rfind("\n", 0, link.start()) + 1)
            return link[0].replace("\\|", "|") if in_table else link[0]  # only GitHub needs that escape in code
        target = posixpath.normpath(posixpath.join(posixpath.dirname(source), link["path"]))
        if target in places:
            path = posixpath.relpath(places[target], posixpath.dirname(places[source]) or ".")
            return f"[{link['text']}]({path}{link['anchor'] or ''})"
        if (ROOT / target).exists():
            return link["text"]
        return link[0]  # Zensical reports the broken link

    return _CODE_OR_LINK.sub(rewrite_link, _TEST_MARKER.sub(r"\1", text))


def github_slugify() -> Callable[[str, str], str]:
    """Return a function that derives anchors as GitHub does, so that a link works both there and on the website."""
    return _slugify_heading  # Zensical pickles its configuration, so this can't be a lambda


def _slugify_heading(heading: str, separator: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def _run_zensical(files: Mapping[str, bytes]) -> None:
    shutil.rmtree(OUTPUT, ignore_errors=True)
    for place, content in files.items():
        path = OUTPUT / "docs" / place
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    shutil.copy(CONFIG, OUTPUT / "zensical.toml")
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--config-file", str(OUTPUT / "zensical.toml")]
    # Zensical imports `github_slugify` from the working directory: pip's build isolation can remove a PYTHONPATH entry.
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        report = _TERMINAL_COLOR.sub("", result.stdout + result.stderr)
        raise ManualBuildError(f"Zensical could not build the manual:\n{report}")
    (OUTPUT / "site/404.html").unlink()  # its links assume that the website is at the root of a host


def _check_navigation(files: Mapping[str, bytes]) -> None:
    listed = set(_walk_navigation_pages(tomllib.loads(CONFIG.read_text(encoding="utf-8"))["project"]["nav"]))
    pages = {place for place in files if place.endswith(".md")}
    errors = [f"add {page} to `nav` in config/website/manual.toml" for page in sorted(pages - listed)]
    errors += [f"config/website/manual.toml lists {page}, which is not in docs/" for page in sorted(listed - pages)]
    if errors:
        raise ManualBuildError("\n".join(errors))


def _walk_navigation_pages(navigation: list) -> Iterator[str]:
    for entry in navigation:
        if isinstance(entry, str):
            yield entry
        else:
            for section in entry.values():
                yield from _walk_navigation_pages(section)


if __name__ == "__main__":
    try:
        build()
    except ManualBuildError as error:
        sys.exit(str(error))
