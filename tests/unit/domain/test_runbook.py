"""Tests of acme_manager/domain/runbook.py: whatever tells of a trouble says what docs/troubles.md says."""

from __future__ import annotations

import re
from pathlib import Path

import yaml
from msgspec.structs import replace

from acme_manager.domain import causes
from acme_manager.domain.report import HostUse
from acme_manager.domain.runbook import Entry, entry_of, runbook

ROOT = Path(__file__).parents[3]
TABLE, _, LEFT = (ROOT / "docs/troubles.md").read_text().partition("## Not tried\n")
ROWS = dict(re.findall(r"^\| `([^`]+)` \| ([^|]+) \|", TABLE, re.MULTILINE))


def test_every_row_of_the_page_can_be_quoted() -> None:
    assert list(ROWS) == list(runbook())
    for key, entry in runbook().items():
        for text in (entry.advice, entry.shown, entry.others):
            assert text.endswith(".") or not text, key
        assert entry.for_everybody.lower().endswith(entry.advice.lower())
        assert entry.for_everybody.startswith(entry.others or entry.advice)


def test_a_row_is_found_by_any_name_in_it() -> None:
    for key, entry in runbook().items():
        assert entry_of(key.replace("…", "a b")) is entry


def test_an_entry_has_places_for_names_and_says_until_when_it_stands() -> None:
    one = Entry("Issuer \u2026 and \u2026 are down", "Ask them.", "Shown for an hour.", "")
    assert one.about("le", "zero") == "Issuer le and zero are down"
    assert (one.standing, replace(one, shown="").standing) == ("Ask them. Shown for an hour.", "Ask them.")


def test_every_alert_is_in_a_row_and_ends_with_its_advice() -> None:
    groups = yaml.safe_load((ROOT / "config/alerts.yml").read_text())["groups"]
    said = {rule["alert"]: rule["annotations"]["description"] for group in groups for rule in group["rules"]}
    rows = {name: key for key, title in ROWS.items() for name in re.findall(r"`([A-Z]\w+)`", title)}
    assert rows.keys() == said.keys()
    for name, key in rows.items():
        assert said[name].endswith(f" {runbook()[key].advice}"), name


def test_every_cause_of_a_failure_and_every_fault_of_a_host_has_a_row() -> None:
    named = {name for name, _cure in (*causes._BY_PROBLEM.values(), *causes._BY_DNS.values())}
    assert named | {use for use in HostUse if use.wrong} <= runbook().keys()


def test_every_row_is_tried_or_says_why_not() -> None:
    files = ("unit/web/test_troubles.py", "integration/test_troubles.py", "unit/web/test_home.py")
    files += ("unit/services/problems/test_host_problems.py", "unit/services/problems/test_crl_expiry.py")
    files += ("unit/services/dane/test_tlsa_monitor.py",)
    files += ("integration/issuance/test_identity_scan.py",)
    tried = set(re.findall(r'"([^"\n]+)"', "".join((ROOT / "tests" / file).read_text() for file in files)))
    tried |= {f"{one.partition(' ')[0]} …" for one in tried}
    excused = {
        key for keys in re.findall(r"^\| (`[^|]+) \| \w", LEFT, re.MULTILINE) for key in re.findall(r"`(.+?)`", keys)
    }
    assert excused <= runbook().keys()
    assert runbook().keys() - excused <= tried


def test_what_a_line_of_the_log_is_told_as_is_a_row() -> None:
    code = "".join(file.read_text() for file in (ROOT / "acme_manager").rglob("*.py"))
    told = set(re.findall(r'\btold="([^"]+)"', code))
    assert len(told) > 10
    assert told <= runbook().keys()
