"""Tests that the documentation matches the code."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from acme_manager.server.cli.installation.init_questions import CA_DIRECTORY_URLS
from scripts.generators import admin_cli_reference, command_reference, reference_tables
from scripts.generators.reference_tables import MISSING_DESCRIPTION, render_updated_page
from scripts.support.markdown_pages import blocks, pages
from tests.support.manual import steps

ROOT = Path(__file__).parents[3]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
CODE_READMES = [*ROOT.glob("acme_manager/**/README.md"), *ROOT.glob("tests/**/README.md")]
INTERNALS = sorted(ROOT.glob("docs/internals/*.md"))
REPOSITORY_PAGES = sorted([*ROOT.glob("*.md"), *CODE_READMES, *INTERNALS, *ROOT.glob("config/README.md")])
CODE_BLOCK = re.compile(r"(?ms)^ *```.*?^ *```")


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to a page's headings."""
    headings = re.findall(r"^#+ (.+)$", CODE_BLOCK.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.exhaustive
@pytest.mark.parametrize("page", REPOSITORY_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_of_pages_outside_the_manual_lead_to_a_file_and_heading(page: Path) -> None:
    """The build of the manual's website checks the links of its own pages."""
    links = re.findall(r"\]\(([^)#\s]*)(?:#([^)]*))?\)", page.read_text())
    local = [(page.parent / file if file else page, anchor) for file, anchor in links if "://" not in file]
    assert [target for target, _ in local if not target.exists()] == []
    assert [(target.name, anchor) for target, anchor in local if anchor and anchor not in anchors(target)] == []


def test_contributing_links_every_page_of_the_internals() -> None:
    """The manual's index and navigation don't list these pages."""
    text = (ROOT / "CONTRIBUTING.md").read_text()
    assert [page.name for page in INTERNALS if f"(docs/internals/{page.name})" not in text] == []


@pytest.mark.exhaustive
def test_every_python_file_in_the_pages_for_contributors_exists() -> None:
    files = [str(file) for folder in ("acme_manager", "scripts", "tests") for file in (ROOT / folder).rglob("*.py")]
    pages = [ROOT / "CONTRIBUTING.md", *CODE_READMES, *INTERNALS]
    pages += [ROOT / "docs/reference/performance.md", ROOT / "docs/reference/threat-model.md"]
    named = {name for page in pages for name in re.findall(r"`([\w/]+\.py)`", page.read_text())}
    missing = {name for name in named if not any(file.endswith(f"/{name}") for file in files)}
    # Another project's program, and the file that a recipe adds.
    assert missing <= {"acme_tiny.py", "tests/unit/server/services/collections/samples/notes.py"}


@pytest.mark.exhaustive
def test_every_page_referenced_in_code_exists() -> None:
    places = [file for folder in ("acme_manager", "config", "plugins") for file in (ROOT / folder).rglob("*.*")]
    texts = (
        file.read_text(encoding="utf-8")
        for file in places
        if file.suffix in {".py", ".html", ".yml", ".hcl", ".service"}
    )
    named = {name for text in texts for name in re.findall(r"""(?:docs/|manual\(['"]|page=")([\w/-]+\.md)""", text)}
    assert len(named) > 10
    assert {name for name in named if not (ROOT / "docs" / name).is_file()} == set()


@pytest.mark.exhaustive
def test_every_python_file_referenced_in_code_exists() -> None:
    texts = {file: file.read_text(encoding="utf-8") for file in ROOT.glob("acme_manager/**/*.py")}
    existing = "\n".join(map(str, [*texts, *ROOT.glob("tests/**/*.py")]))
    named = {name for text in texts.values() for name in re.findall(r"[\w/]+\.py\b", text)}
    assert len(named) > 10
    assert {name for name in named if not re.search(rf"/{name}$", existing, re.MULTILINE)} == set()


@pytest.mark.exhaustive
@pytest.mark.parametrize("page", reference_tables.TABLES)
def test_generated_tables_are_up_to_date(page: str) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")
    assert text == render_updated_page(page), "run scripts/generate"
    assert f"| {MISSING_DESCRIPTION} |" not in text, "say what it means"


def test_every_command_of_the_manual_is_run_or_says_that_it_is_an_example() -> None:
    """See docs/internals/common-changes.md for these words."""
    commands = [block for page in pages() for block in blocks(page) if block.language in {"sh", "bash", "console"}]
    assert len(commands) > 20
    assert [block for block in commands if block.run not in {"dev", "tested", "example"}] == []


def test_commands_in_console_blocks_continue_only_after_a_backslash() -> None:
    """Otherwise, the website's copy button would leave out the rest of the command as output."""
    consoles = [block for page in pages() for block in blocks(page) if block.language == "console"]
    for command in (step.command for block in consoles for step in steps(block)):
        assert not re.search(r"(\||&&|(?<!<)<< ?'?\w+'?)$", command), command
        assert shlex.split(command, comments=True), command  # raises ValueError on an open quote


def test_only_the_upgrade_page_names_a_release() -> None:
    """The manual describes today's product. Example output may show a version."""
    versions = re.findall(r"(?m)^(?:##|\|) (\d+\.\d+\.\d+) ", (ROOT / "CHANGELOG.md").read_text())
    release = re.compile(rf"(?<![\d.])(?:{'|'.join(map(re.escape, versions))})(?!\.?\d)")
    operator_pages = {name: path for name, path in pages().items() if not name.startswith("docs/internals/")}
    naming = {name for name, path in operator_pages.items() if release.search(CODE_BLOCK.sub("", path.read_text()))}
    assert naming == {"docs/operations/upgrade.md"}, "state the condition that the operator finds instead"


def test_ca_page_lists_every_ca_that_init_offers() -> None:
    page = (ROOT / "docs/certificates/certificate-authorities.md").read_text()
    urls = {name: url for name, url in CA_DIRECTORY_URLS.items() if name != "letsencrypt-staging"}
    assert {
        name for name, url in urls.items() if not re.search(rf"(?m)^\|.*`{name}` \| `{re.escape(url)}`", page)
    } == set()


@pytest.mark.exhaustive
def test_every_installation_is_from_a_lock_file_or_a_path() -> None:
    """Otherwise, pip could install a package of the same name from any publisher."""
    places = [
        *PAGES,
        *ROOT.glob("acme_manager/**/*.py"),
        *filter(Path.is_file, ROOT.glob("plugins/**/*")),
        ROOT / "scripts/support/lib.sh",
    ]
    commands = [line for place in places for line in re.findall(r"pip install\b(.*)", place.read_text())]
    assert len(commands) > 3
    allowed = re.compile(r" (-r \S+\.lock|--no-deps |'\.\[|.*\"\$@\")")
    assert [command for command in commands if not allowed.match(command)] == []


@pytest.mark.exhaustive
def test_every_protection_in_the_threat_model_names_existing_tests() -> None:
    page = (ROOT / "docs/reference/threat-model.md").read_text()
    rows = "".join(re.findall(r"\| Test \|\n\|---\|---\|\n((?:\|.*\n)+)", page)).splitlines()
    sources = "".join(file.read_text() for file in ROOT.glob("tests/**/test_*.py"))
    existing = set(re.findall(r"def (test_\w+)\(", sources))
    assert len(rows) > 20
    for row in rows:
        named = set(re.findall(r"`(test_\w+)`", row))
        assert named, row
        assert named <= existing, row


def test_command_line_reference_is_up_to_date() -> None:
    page = (ROOT / command_reference.PAGE).read_text(encoding="utf-8")
    assert page == command_reference.render_command_line_page(), "run scripts/generate"
    page = (ROOT / admin_cli_reference.PAGE).read_text(encoding="utf-8")
    assert page == admin_cli_reference.render_page(), "run scripts/generate"
