"""Accessibility and layout of every page and state.

The default run opens every scene, and checks a sample of the scenes on a desktop. `--long` checks every scene on a
desktop and a phone, in light and dark mode.
"""

from urllib.parse import urlsplit

import pytest

from tests.browser.axe import violations
from tests.browser.pages import list_page_paths, too_wide_for_phone
from tests.browser.tour import visit_scenes
from tests.browser.tour.harness import show_variants

# The tour has its own servers. After another test, the cluster that those tests share would idle throughout the tour.
pytestmark = pytest.mark.starts_first

SAMPLE_INTERVAL = 32  # checking a scene takes much more CPU time than opening the scene


def test_no_scene_has_a_violation(browser, tmp_path, pytestconfig):
    problems = []
    visited_paths = set()
    for number, (name, person) in enumerate(visit_scenes(browser, tmp_path)):
        visited_paths.add(urlsplit(person.page.url).path.rpartition("/")[2])
        if pytestconfig.getoption("--long"):
            for variant in show_variants(person):
                rules = ["color-contrast"] if variant.endswith("dark") else []  # dark mode changes only colours
                problems += [f"{name}, {variant}: {violation}" for violation in violations(person.page, *rules)]
        elif number % SAMPLE_INTERVAL == 0:
            problems += [f"{name}: {violation}" for violation in violations(person.page)]
        else:
            continue
        problems += [f"{name}: {problem}" for problem in too_wide_for_phone(person)]
    problems += [f"{path}: the tour has no scene of this page" for path in list_page_paths() - visited_paths]
    assert not problems, "\n".join(problems)
