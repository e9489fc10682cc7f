"""Accessibility checks with axe-core and HTML_CodeSniffer (WCAG 2, level AA)."""

from __future__ import annotations

from importlib.resources import files
from typing import Any

from playwright.sync_api import Page, expect

from tests.support.page_checkers import HTML_CODESNIFFER

_SOURCE = files("axe_playwright_python").joinpath("axe.min.js").read_text()
_RUN = """async (options) => (await axe.run(document, options)).violations.flatMap(
    (rule) => rule.nodes.map((node) => `${rule.id}: ${node.html.slice(0, 200)}: ${node.failureSummary}`))"""
_SNIFF = """() => new Promise((done) => HTMLCS.process("WCAG2AA", document, () => done(HTMLCS.getMessages()
    .filter((one) => one.type === HTMLCS.ERROR)
    .map((one) => `${one.code}: ${one.element.outerHTML?.slice(0, 200)}: ${one.msg}`))))"""
# A check can start at any time, for example after a pause in typing, and fades the results that it will replace.
_DISABLE_FADING = """() => {
    const sheet = new CSSStyleSheet();
    sheet.replaceSync('[aria-busy="true"] > * { opacity: 1 !important; transition: none !important; }');
    document.adoptedStyleSheets = [sheet];
}"""

# An option without a value submits its text, which browsers may translate.
_UNTOLD = """[...document.querySelectorAll("option:not([value])")].map((one) => `no value: ${one.outerHTML}`)"""


def check_many(page: Page) -> None:
    """Preload the checkers into every page opened from now on, which is faster than injecting them each time."""
    for checker in _checkers():
        page.add_init_script(checker)


def _checkers() -> list[str]:
    return [_SOURCE, *([HTML_CODESNIFFER.read_text()] if HTML_CODESNIFFER.exists() else [])]


def violations(page: Page, *rules: str, contrast: bool = True) -> list[str]:
    """Return the violations of all rules, or of the given axe-core rules.

    Waits until the page is complete and no check is running. Without `contrast`, only
    HTML_CodeSniffer (if installed) measures contrast, because that takes most of axe-core's time.
    """
    page.wait_for_load_state()
    expect(page.locator('[aria-busy="true"]')).to_have_count(0)
    page.evaluate(_DISABLE_FADING)
    options: dict[str, Any] = {"resultTypes": ["violations"]}
    if rules:
        options["runOnly"] = list(rules)
    elif not contrast and HTML_CODESNIFFER.exists():
        options["rules"] = {"color-contrast": {"enabled": False}}
    if page.evaluate("typeof axe === 'undefined'"):
        for checker in _checkers():
            page.evaluate(checker)
    problems = list(page.evaluate(_RUN, options))
    if not rules and HTML_CODESNIFFER.exists():
        problems += page.evaluate(_SNIFF)
    problems += page.evaluate(_UNTOLD)
    return problems
