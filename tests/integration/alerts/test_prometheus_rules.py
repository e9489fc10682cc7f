"""Checks with promtool that each alerting rule fires when it should, and only then."""

from __future__ import annotations

import subprocess
from pathlib import Path

import yaml

from acme_manager.domain.alerts.runbook import get_runbook_entry
from scripts.generators.runbook import load_rule_groups

ROOT = Path(__file__).parents[3]
CASES = ROOT / "tests/data/alerts_test.yml"


def read_cases():
    """Read all values as text: to YAML, the series `0x100` would be a hexadecimal number."""
    return yaml.load(CASES.read_text(), yaml.BaseLoader)


def run_promtool(tmp_path, tests, page_url):
    """Run test cases whose expected annotations lack the runbook's advice and link."""
    entries = {rule.alert: get_runbook_entry(rule.runbook) for group in load_rule_groups() for rule in group.rules}
    cases = [case for test in tests for case in test["alert_rule_test"]]
    for case in cases:
        entry = entries[case["alertname"]]
        for alert in case.get("exp_alerts", ()):
            annotations = alert["exp_annotations"]  # cases may share these, so they are not changed in place
            description = f"{annotations['description']} {entry.advice}"
            alert["exp_annotations"] = {
                **annotations,
                "description": description,
                "runbook_url": f"{page_url}#{entry.anchor}",
            }
    document = {**read_cases(), "rule_files": [str(ROOT / "config/alerts.yml")], "tests": tests}
    file = tmp_path / "cases.yml"
    file.write_text(yaml.safe_dump(document))
    checked = subprocess.run(["promtool", "test", "rules", file], check=False, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_alert_rules_pass_their_promtool_cases(tmp_path):
    tests = read_cases()["tests"]
    run_promtool(tmp_path, tests, "file:///usr/share/acme-manager-server/manual/operations/alert-runbooks.html")


def test_alert_about_a_stopped_node_links_to_the_manual_on_a_running_node(tmp_path):
    series = {
        'up{job="acme-manager",instance="a"}': "1 0x20",
        'acme_manager_manual_info{instance="a",url="https://a:8989/ui/manual"}': "1 stale",
        'acme_manager_manual_info{instance="b",url="https://b:8989/ui/manual"}': "1x20",
    }
    alert = {
        "exp_labels": {"severity": "critical", "job": "acme-manager", "instance": "a"},
        "exp_annotations": {
            "summary": "ACME Manager instance a is down",
            "description": "Prometheus has not been able to scrape this node for 5 minutes.",
        },
    }
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "alert_rule_test": [{"alertname": "ACMEManagerDown", "eval_time": "15m", "exp_alerts": [alert]}],
    }
    run_promtool(tmp_path, [test], "https://b:8989/ui/manual/operations/alert-runbooks.html")


def test_every_rule_has_a_case_in_which_it_fires_and_one_in_which_it_does_not() -> None:
    groups = yaml.safe_load((ROOT / "config/alerts.yml").read_text())["groups"]
    cases = [case for test in yaml.safe_load(CASES.read_text())["tests"] for case in test["alert_rule_test"]]
    rules = {rule["alert"] for group in groups for rule in group["rules"]}
    assert len(rules) > 10
    assert {case["alertname"] for case in cases if case.get("exp_alerts")} == rules
    assert {case["alertname"] for case in cases if not case.get("exp_alerts")} == rules


def test_every_alert_has_severity_annotations_and_duration() -> None:
    groups = yaml.safe_load((ROOT / "config/alerts.yml").read_text())["groups"]
    for rule in (rule for group in groups for rule in group["rules"]):
        assert rule["labels"]["severity"] in {"warning", "critical"}, rule["alert"]
        assert set(rule["annotations"]) == {"summary", "description", "runbook_url"}, rule["alert"]
        assert rule["for"], rule["alert"]
