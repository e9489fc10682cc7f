"""Accessibility and layout of every page and state, on a desktop and a phone, in light and dark mode."""

from urllib.parse import urlsplit

import pytest

from tests.browser.axe import violations
from tests.browser.test_pages import list_page_paths, too_wide_for_phone
from tests.browser.tour import visit_scenes
from tests.browser.tour.scene import show_variants


@pytest.mark.parametrize(
    "checked_variants",
    [
        pytest.param({"desktop-light"}, id="desktop"),
        pytest.param({"desktop-dark", "phone-dark", "phone-light"}, id="dark and phone", marks=pytest.mark.long),
    ],
)
def test_no_scene_has_a_violation(browser, tmp_path, checked_variants):
    problems = []
    visited_paths = set()
    for name, person in visit_scenes(browser, tmp_path):
        visited_paths.add(urlsplit(person.page.url).path.rpartition("/")[2])
        for variant in show_variants(person):
            if variant not in checked_variants:
                continue
            rules = ["color-contrast"] if variant.endswith("dark") else []  # dark mode changes only colours
            problems += [f"{name}, {variant}: {violation}" for violation in violations(person.page, *rules)]
        problems += [f"{name}: {problem}" for problem in too_wide_for_phone(person)]
    problems += [f"{path}: the tour has no scene of this page" for path in list_page_paths() - visited_paths]
    assert not problems, "\n".join(problems)
