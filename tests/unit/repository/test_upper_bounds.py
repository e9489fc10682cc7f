"""Each library whose private parts we use has an upper bound, because pipx ignores the lock files."""

from __future__ import annotations

import re
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[3]

# The private or undocumented names that we use, by library. Add undocumented names even if the scan can't find them.
PRIVATE_NAMES_BY_LIBRARY = {
    "apprise": {"_fetch", "_send", "apprise.plugins", "apprise.plugins.email.base", "apprise.plugins.email.smtp"},
    "certbot-dns-multi": {"lego_bridge"},
    "dns-lexicon": {"_request"},
    "flask-swagger-ui": {"flask_swagger_ui"},  # the layout of its files
    "h11": {"_readers"},
    "h2": {"connection.streams"},
    "httpcore": {"_connection", "_h11_state", "_stream"},
    "httpx": {"_httpcore_stream"},
    "hypercorn": {"_complete", "hypercorn.protocol", "hypercorn.trio.tcp_server"},
    "quart": {"response.buffer_size"},
    "quart-trio": {"_create_request_from_scope"},
    "requests": {"requests.Session.get_redirect_target", "requests.Session.send"},
    "trio": {"_handshook", "_ssl_object"},
    "urllib3": {"urllib3.connection"},
    "werkzeug": {"_compile_builder", "_get_current_object"},
}
PRIVATE_NAMES_OF_PYTHON = {
    "_asdict",
    "_current_frames",
    "_exit",
    "_fields",
    "_msg_callback",
    "_replace",
    "_ssl",
    "_sslobj",
}

PRIVATE_ATTRIBUTE = re.compile(r"\.(?<=[\w)\]]\.)(?<!\bself\.)(?<!\bcls\.)(_[a-zA-Z]\w*)")
IMPORT = re.compile(r"\n *(?:from|import) (?!acme_manager)[\w., ]+(?:\([^)]*\))?")
OTHER_PRIVATE_USES = (
    re.compile(r"super\(\)\.(_[a-zA-Z]\w*)"),
    re.compile(r'attr\([\w.]+, "(_[a-zA-Z]\w*)"'),
    re.compile(r'import_module\("(?!acme_manager)(\w+\.[\w.]+)"'),
    re.compile(r"\n *+([\w.]++) = .*method-assign"),  # mypy requires this comment for a patched method
)


def find_private_names(source: str) -> set[str]:
    """Return the private names that a module uses, apart from the attributes of its own classes."""
    names = {
        match[1]
        for match in PRIVATE_ATTRIBUTE.finditer(source)
        if not re.search(rf"(def |self\.){match[1]}\b", source) and not is_in_text(source, match.start())
    }
    for statement in IMPORT.findall(source):
        names.update(re.findall(r"(?<! as )\b_[a-zA-Z]\w*", statement))
    for pattern in OTHER_PRIVATE_USES:
        names.update(pattern.findall(source))
    return names


def is_in_text(source: str, position: int) -> bool:
    """Return True if the position is in a comment or string, where names such as `_443._tcp` are no attributes."""
    line_start = source[:position].rpartition("\n")[2]
    return "# " in line_start or line_start.count('"') % 2 == 1 or source.count('"""', 0, position) % 2 == 1


@pytest.mark.parametrize(
    "statement",
    [
        "client.pool._hidden()",
        "from library import public, _hidden",
        "from library import (\n    _hidden,\n)",
        "import library._hidden",
        'getattr(client, "_hidden")',
        "def _hidden(self): super()._hidden()",
    ],
)
def test_scan_finds_private_uses(statement: str) -> None:
    assert find_private_names(f"self._own = 1\n{statement}\n") == {"_hidden"}


@pytest.mark.exhaustive
def test_list_of_private_names_is_complete_and_current() -> None:
    plugins = [path for path in ROOT.glob("plugins/**/*") if path.is_file() and not path.suffix]
    sources = {path: path.read_text() for path in (*ROOT.glob("acme_manager/**/*.py"), *plugins)}
    listed_names = set().union(*PRIVATE_NAMES_BY_LIBRARY.values())
    unlisted_uses = [
        f"{path.relative_to(ROOT)}: {name}"
        for path, source in sources.items()
        for name in find_private_names(source) - listed_names - PRIVATE_NAMES_OF_PYTHON
    ]
    assert not unlisted_uses, f"use a public interface, or add to PRIVATE_NAMES_BY_LIBRARY: {unlisted_uses}"
    assert [name for name in listed_names if not any(name in source for source in sources.values())] == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("library", PRIVATE_NAMES_BY_LIBRARY)
def test_upper_bound_excludes_the_next_breaking_release(library: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    requirements = map(
        Requirement, [*project["dependencies"], *extras["embedded"], *extras["lego"], *extras["lexicon"]]
    )
    specifiers = {requirement.name: requirement.specifier for requirement in requirements}
    installed = Version(version(library))
    next_breaking_release = f"{installed.major + 1}" if installed.major else f"0.{installed.minor + 1}"
    assert next_breaking_release not in specifiers[library]
