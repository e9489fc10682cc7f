"""Generates the alert runbooks, the Prometheus alert rules and the page about ACME clients.

`python -m scripts.generators.runbook` writes them. The sources are runbook.toml and targets/acme.toml below
acme_manager/domain, and alert_rules.toml and introductions/ in this directory.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Literal

import msgspec

from acme_manager.domain.acme_server.client_guides import AcmeClientGuide, load_acme_client_guides
from acme_manager.domain.alerts.advice import Steps, add_commands, format_advice
from acme_manager.domain.alerts.runbook import RunbookEntry, load_runbook_entries, load_runbook_sections
from scripts.support.markdown_pages import ROOT

_FILE_CONDITIONS = {"issuer": "config.yml defines the issuer", "dns_credentials": "a file defines the credentials"}
_COMMENT_COLUMNS = 120
_PAGE_COLUMNS = 130
_UNBREAKABLE = re.compile(r"`[^`]+`|\[[^]]+\]")
_INSTALLED_PAGE = "file:///usr/share/acme-manager-server/manual/operations/alert-runbooks.html"
_PAGE_URL = (
    '{{ with query "acme_manager_manual_info" }}{{ . | first | label "url" }}/operations/alert-runbooks.html'
    "{{ else }}" + _INSTALLED_PAGE + "{{ end }}"
)
"""A Prometheus template for the page's URL. `instance` won't do: many alerts lack it, or name a node that is down."""


class AlertRule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A Prometheus alerting rule. `runbook` is the key of the entry that has the advice."""

    alert: str
    comment: str = ""
    expr: str
    duration: str = msgspec.field(name="for")
    severity: Literal["warning", "critical"]
    summary: str
    description: str
    runbook: str


class RuleGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A Prometheus rule group."""

    name: str
    rules: Sequence[AlertRule]


def load_rule_groups() -> Sequence[RuleGroup]:
    """Return the groups in alert_rules.toml."""
    content = Path(__file__).with_name("alert_rules.toml").read_bytes()
    return msgspec.toml.decode(content, type=dict[str, list[RuleGroup]])["groups"]


def _read_introduction(name: str) -> str:
    return (Path(__file__).with_name("introductions") / name).read_text(encoding="utf-8").rstrip()


def alert_rules() -> str:
    """Return the text of config/alerts.yml."""
    groups = []
    for group in load_rule_groups():
        rules = "\n".join(textwrap.indent(_render_rule_yaml(rule), " " * 6) for rule in group.rules)
        groups.append(f"  - name: {group.name}\n    interval: 30s\n    rules:\n{rules}")
    return _read_introduction("alerts.yml") + "\ngroups:\n" + "\n".join(groups)


def _render_rule_yaml(rule: AlertRule) -> str:
    entry = load_runbook_entries()[rule.runbook]
    description = f"{rule.description} {entry.advice}"
    lines = [
        *(f"# {line}" for line in textwrap.wrap(rule.comment, _COMMENT_COLUMNS)),
        f"- alert: {rule.alert}",
        "  expr: |",
        textwrap.indent(rule.expr.rstrip(), " " * 4),
        f"  for: {rule.duration}",
        "  labels:",
        f"    severity: {rule.severity}",
        "  annotations:",
        f"    summary: {json.dumps(rule.summary)}",  # a JSON string is a YAML string
        f"    description: {json.dumps(description)}",
        f"    runbook_url: '{_PAGE_URL}#{entry.anchor}'",
    ]
    return "\n".join(lines) + "\n"


def render_runbooks_page() -> str:
    """Return the text of docs/operations/alert-runbooks.md."""
    rules = [rule for group in load_rule_groups() for rule in group.rules]
    paragraphs = [_read_introduction("alert-runbooks.md")]
    for section in load_runbook_sections():
        paragraphs.append(f"## {section.title}")
        for key, entry in section.entries.items():
            alerts = [rule.alert for rule in rules if rule.runbook == key]
            paragraphs += _render_entry_paragraphs(key, entry, alerts)
    return "\n\n".join(paragraphs) + "\n"


def _render_entry_paragraphs(key: str, entry: RunbookEntry, alerts: Sequence[str]) -> Iterator[str]:
    yield f"### {entry.heading or entry.title}"
    yield _wrap_paragraph(_render_steps(entry.alert_steps))
    other_advice = [f"{case.when}: {_render_steps(case.steps)}" for case in entry.cases.values()]
    if entry.more_steps:
        other_advice.append(_render_steps(entry.more_steps))
    edited_kinds = dict.fromkeys(step.edits for step in entry.steps + entry.more_steps if step.edits)
    other_advice += [f"If {_FILE_CONDITIONS[kind]}, make the change in that file instead." for kind in edited_kinds]
    yield from map(_wrap_paragraph, other_advice)
    facts = []
    if entry.heading:
        facts.append(f'Shown as: "{entry.title}"')
    if alerts:
        facts.append("Prometheus alerts: " + ", ".join(f"`{alert}`" for alert in alerts))
    facts.append(f"Key: `{key}`")
    if entry.see:
        facts.append(f"See also: {entry.see}")
    yield "\n".join(_wrap_paragraph(f"- {fact}", indent="  ") for fact in facts)


def _render_steps(steps: Steps) -> str:
    return add_commands(format_advice(steps), steps)


def _wrap_paragraph(paragraph: str, indent: str = "") -> str:
    """Break a paragraph into lines, but not inside a code span or a link, which readers search for and copy."""
    protected = _UNBREAKABLE.sub(lambda span: span[0].replace(" ", "\0"), paragraph)
    lines = textwrap.wrap(
        protected, _PAGE_COLUMNS, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    return "\n".join(lines).replace("\0", " ")


def render_acme_clients_page() -> str:
    """Return the text of docs/deployment/acme-clients.md."""
    paragraphs = [_read_introduction("acme-clients.md")]
    for guide in load_acme_client_guides():
        paragraphs += _render_guide_paragraphs(guide)
    return "\n\n".join(paragraphs) + "\n"


def _render_guide_paragraphs(guide: AcmeClientGuide) -> Iterator[str]:
    yield f"## {guide.name}"
    for step in guide.steps:
        is_file_name = "/" in step.where or "." in step.where
        if step.where:
            yield f"`{step.where}`:" if is_file_name else f"{step.where}:"
        yield f"```\n{step.text}\n```"
    if guide.note:
        yield textwrap.fill(guide.note, _PAGE_COLUMNS, break_long_words=False, break_on_hyphens=False)


GENERATED: Mapping[str, Callable[[], str]] = {
    "config/alerts.yml": alert_rules,
    "docs/deployment/acme-clients.md": render_acme_clients_page,
    "docs/operations/alert-runbooks.md": render_runbooks_page,
}
"""The function that returns each file's text, by the file's path."""

if __name__ == "__main__":
    for path, generate in GENERATED.items():
        (ROOT / path).write_text(generate(), encoding="utf-8")
