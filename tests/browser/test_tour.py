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

# Checking a scene takes much more CPU time than opening the scene. test_pages.py checks the main pages.
SAMPLED_SCENES = {"operation", "health", "dns", "team", "new-phone-menu"}
# The scene in each comment passes through the same page and state, so only `--long` stops at these scenes.
INTERMEDIATE_SCENES = {
    "home",  # home-expanded
    "form-request-empty",  # form-request-csr
    "host",  # host-grant-form
    "host-sync-permission",  # host-grant-form
    "host-add",  # host-add-error
    "approvals",  # approvals-deny
    "approvals-of-requester",  # approvals-withdraw-request
    "approvals-acme-clients",  # approvals-acme-client-deny
    "teams",  # find-dialog
    "team-new",  # team-new-error
    "receivers",  # receivers-test-failed
    "receiver-new-slack",  # receiver-new-error
    "login",  # login-error
    "user-offboard",  # user-offboarded
    "cluster",  # cluster-resync
    "cluster-node-down",  # cluster-remove-node
    "new-home",  # new-phone-menu
}


def test_no_scene_has_a_violation(browser, tmp_path, pytestconfig):
    problems = []
    visited_paths = set()
    visited_scenes = set()
    is_long = pytestconfig.getoption("--long")
    for name, person in visit_scenes(browser, tmp_path, skipped=() if is_long else INTERMEDIATE_SCENES):
        visited_scenes.add(name)
        visited_paths.add(urlsplit(person.page.url).path.rpartition("/")[2])
        if is_long:
            for variant in show_variants(person):
                rules = ["color-contrast"] if variant.endswith("dark") else []  # dark mode changes only colours
                problems += [f"{name}, {variant}: {violation}" for violation in violations(person.page, *rules)]
        elif name in SAMPLED_SCENES:
            problems += [f"{name}: {violation}" for violation in violations(person.page)]
        else:
            continue
        problems += [f"{name}: {problem}" for problem in too_wide_for_phone(person)]
    problems += [f"{path}: the tour has no scene of this page" for path in list_page_paths() - visited_paths]
    problems += [f"{name}: the tour has no such scene" for name in SAMPLED_SCENES - visited_scenes]
    assert not problems, "\n".join(problems)
