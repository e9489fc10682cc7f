"""Tests of the runbook, and of the files that are generated from it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from acme_manager.common import errors
from acme_manager.domain.alerts.advice import AdviceStep
from acme_manager.domain.alerts.runbook import (
    RunbookEntry,
    build_runbook_link,
    get_runbook_entry,
    load_runbook_entries,
    load_runbook_sections,
    select_steps,
)
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.orders import causes
from acme_manager.server.http_server.responses.problem_kinds import get_problem_kind
from scripts.generators.runbook import GENERATED
from scripts.support import website

pytestmark = pytest.mark.exhaustive

ROOT = Path(__file__).parents[4]
QUOTED_MANUAL_TITLE = re.compile(r"""["']([^"'\n]+)["'] in the manual""")
FILES_THAT_CAUSE_ALERTS = (
    "unit/server/services/orders/test_fallback.py",
    "unit/server/web/overview/test_alert_advice.py",
    "unit/server/web/overview/test_dashboard.py",
    "unit/server/acme_server/test_renewal_loops.py",
    "unit/server/api/hosts/test_disconnects.py",
    "unit/server/api/hosts/test_machines.py",
    "unit/server/api/issuers/test_issuer_settings.py",
    "unit/server/api/issuers/test_renewability.py",
    "unit/server/services/impact/test_predictions.py",
    "unit/server/services/monitoring/alerts/rules/test_host_problems.py",
    "unit/server/services/monitoring/alerts/health/test_crl_expiry.py",
    "unit/admin_cli/commands/certificates/test_rejected_certificates.py",
    "unit/server/services/preflight/test_diagnosis.py",
    "unit/server/services/renewal/test_tester.py",
    "unit/server/services/renewal/tested_world.py",
    "unit/server/services/features/dane/test_tlsa_monitor.py",
    "unit/server/services/features/endpoints/test_checks.py",
    "integration/alerts/test_runbook_advice.py",
    "integration/issuance/test_identity_scan.py",
    "integration/issuance/test_revocation_survives_restore.py",
)
TESTED_ELSEWHERE = {
    "unit/server/web/hosts/test_automatic_sync.py": [
        "sync awaits reload",
        "sync error",
        "sync failed",
        "sync outdated copy",
        "sync reverted",
        "sync stalled",
    ],
    "unit/host_keys/status/test_alerts.py": ["unanswered CSR", "no key holder"],
    "unit/host_keys/status/test_edits.py": ["waiting for CSR", "host_csr"],
    "unit/host_keys/status/test_waits.py": ["host_token", "pinned_key", "server key not accepted"],
    "unit/host_keys/status/test_replacement.py": ["leaked key waits for host"],
    "unit/server/services/renewal/test_omitted_names.py": ["missing names"],
    "unit/server/services/renewal/test_removed_sites.py": ["site removed"],
    "unit/server/api/access/test_restricted_keys.py": ["kept key rights"],
    "unit/admin_cli/commands/hosts/test_key_replacement_outage.py": ["host access revoked"],
    "unit/server/api/certificates/test_client_certificate_deletion.py": ["deleted client certificates"],
    "unit/domain/alerts/test_writing_rules.py": [
        "held for client",
        "import to revoke",
        "disclosed imported key",
        "revoked at client",
    ],
    "unit/domain/health/test_condition.py": ["overdue", "renewal needed", "unknown expiry", "disclosed host key"],
    "unit/server/access/test_offboarding.py": ["offboarding"],
    "unit/server/acme_server/test_revocation.py": ["disclosed client key", "revoked host key"],
    "unit/server/api/test_forecast.py": ["insufficient limits", "download token"],
    "unit/server/http_server/tls": ["TLS files"],
    "unit/server/services/backup/test_scheduler.py": ["backups off", "backups on same disk", "backup failed"],
    "unit/server/services/deployments": [
        "outdated download",
        "outdated script",
        "unused by client",
        "revoked at endpoint",
        "chain at endpoint",
    ],
    "unit/server/services/features/discovery/test_inventory.py": ["discovered"],
    "unit/server/services/features/endpoints/test_redirect_loops.py": ["redirect loop"],
    "unit/server/services/features/endpoints/test_what_visitors_get.py": ["served elsewhere"],
    "unit/server/services/features/imports/test_reminders.py": ["manual renewal"],
    "unit/server/services/monitoring/alerts/health/test_health_agreement.py": ["missing chain"],
    "unit/server/services/monitoring/alerts/rules/test_rules.py": ["failed rule", "renewal blocked"],
    "unit/server/services/monitoring/alerts/rules/test_token_expiry.py": [
        "expiring token",
        "host token expired",
        "host secret superseded",
        "refused agents",
    ],
    "unit/server/web/hosts/test_waiting_proposals.py": ["proposal waiting"],
    "unit/server/web/hosts/test_host_sites.py": ["uncovered names"],
    "unit/server/services/monitoring/alerts/test_alerts.py": ["operation paused"],
    "unit/server/services/monitoring/alerts/test_causes.py": ["hook failed", "broken web server"],
    "unit/server/services/monitoring/catalogue/test_catalogue.py": ["no_issuer", "held"],
    "unit/server/services/monitoring/notifications/test_heartbeat.py": ["heartbeat"],
    "unit/server/services/monitoring/notifications/test_host_notifications.py": ["reload failed"],
    "unit/server/services/monitoring/notifications/test_lasting_alerts.py": [
        "messages",
        "leaked_key",
        "manual_revocation",
        "undestroyed_keys",
        "leftover_txt_record",
        "reserved owner",
    ],
    "unit/server/services/node_checks/test_file_expiry.py": ["unreadable …"],
    "unit/server/services/renewal/test_pause.py": ["renewal paused"],
    "unit/server/web/access/test_login_oidc.py": ["login", "login provider"],
    "unit/server/web/certificates/test_failed_edit.py": ["failed edit"],
    "unit/server/web/certificates/test_shared_names.py": ["shared name"],
    "unit/server/web/overview/test_dashboard.py": ["removed from storage"],
}
"""The keys that other files or folders test, usually without naming the key."""
UNTESTED = {
    "storage lets only one leader write": ["two leaders"],
    "it needs a CA that repairs its chain": ["chain"],
    "it resolves automatically": ["revocation", "generated key", "revoked", "deploying after expiry"],
    "it needs a machine without CPU time": ["overloaded"],
    "only Prometheus compares whole files": ["config differs"],
    "nobody can open a page": ["locked out"],
    "it refers to more specific entries": ["part", "late", "outage", "issuer check", "not deployed"],
}
"""The keys without a test, by reason."""


@pytest.mark.parametrize("path", GENERATED)
def test_generated_file_is_current(path):
    assert (ROOT / path).read_text() == GENERATED[path](), "run scripts/generate"


def test_every_entry_has_its_own_anchor_on_the_rendered_page():
    html = (website.build() / "site/operations/alert-runbooks.html").read_text()
    for key, entry in load_runbook_entries().items():
        assert html.count(f'id="{entry.anchor}"') == 1, key
        assert build_runbook_link(key) == f"manual/operations/alert-runbooks.html#{entry.anchor}"


def test_keys_are_unique_and_texts_are_sentences():
    assert len(load_runbook_entries()) == sum(len(section.entries) for section in load_runbook_sections())
    for key, entry in load_runbook_entries().items():
        assert "…" not in (entry.heading or entry.title), key
        for text in (entry.advice, entry.clears, entry.user_advice):
            assert text.endswith(".") or not text, key


def test_advice_links_to_the_manual_instead_of_quoting_titles():
    for key, entry in load_runbook_entries().items():
        assert not QUOTED_MANUAL_TITLE.search(entry.combined_advice), f"{key}: use `see`"
        assert entry.see or not re.search(r"\bthe manual\b", entry.combined_advice), f"{key}: add `see`"


def test_titles_that_messages_quote_are_headings_of_the_manual():
    manual = "".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    code = "".join(file.read_text() for file in (ROOT / "acme_manager").rglob("*.py"))
    code_with_joined_strings = re.sub(r'"\n\s*f?"', "", code)
    titles = set(QUOTED_MANUAL_TITLE.findall(code_with_joined_strings))
    assert titles
    assert titles <= set(re.findall(r"(?m)^#+ (.+)", manual))


def test_entry_is_found_with_any_name_in_its_key():
    for key, entry in load_runbook_entries().items():
        assert get_runbook_entry(key.replace("…", "a b")) is entry


def test_advice_for_a_missing_chain_has_steps_for_outdated_agents():
    entry = get_runbook_entry("missing chain")
    assert ".fullchain.pem" in entry.advice
    assert "acme-manager certificate update CERTIFICATE --bundle" in [step.command for step in entry.more_steps]


def test_unknown_key_has_no_link():
    assert build_runbook_link("from a later release") == build_runbook_link("") == ""


def test_entry_fills_in_names_and_says_when_the_alert_clears():
    entry = RunbookEntry(title="Issuer … and … are down", _advice="Ask them.", clears="It clears in an hour.")
    assert entry.format_title("le", "zero") == "Issuer le and zero are down"
    assert entry.alert_advice == "Ask them. It clears in an hour."
    assert replace(entry, clears="").alert_advice == "Ask them."


def test_each_reader_gets_only_their_own_advice():
    entry = get_runbook_entry("private_ca")
    specific = (AdviceStep("Add the role."),)
    assert select_steps("private_ca", is_admin=True) == (*entry.steps, AdviceStep(entry.clears))
    assert select_steps("private_ca", is_admin=True, specific_steps=specific) == specific
    assert select_steps("private_ca", is_admin=False, specific_steps=specific) == entry.user_steps
    assert select_steps("caa", is_admin=False) == get_runbook_entry("caa").steps
    assert select_steps("from a later release", is_admin=False, specific_steps=specific) == specific


def test_advice_declares_whether_it_says_to_try_again():
    for key, entry in load_runbook_entries().items():
        assert entry.includes_retry == ("try again" in entry.advice.lower()), key


def test_every_cause_and_every_fault_of_a_host_has_an_entry():
    keys = {name for name, _cure in (*causes._CAUSE_BY_ACME_PROBLEM.values(), *causes._CAUSE_BY_DNS_FAILURE.values())}
    keys |= {*causes._RUNBOOK_KEY_BY_PROBLEM.values(), *causes._RUNBOOK_KEY_BY_DNS_CAUSE.values()}
    keys |= {use for use in HostDeploymentStatus if use.needs_attention}
    assert keys <= load_runbook_entries().keys()


def test_error_page_has_the_advice_for_the_specific_error():
    kind = get_problem_kind(errors.StorageLoginRefused("invalid role or secret ID"))
    assert kind.slug == "storage-denied"
    assert kind.remedy == get_runbook_entry("login refused").combined_advice


def test_every_entry_is_tested_or_excused():
    code = "".join((ROOT / "tests" / file).read_text() for file in FILES_THAT_CAUSE_ALERTS)
    tested = set(re.findall(r'"([^"\n]+)"', code))
    tested |= {f"{key.partition(' ')[0]} …" for key in tested}
    listed = {key for keys in (*TESTED_ELSEWHERE.values(), *UNTESTED.values()) for key in keys}
    assert listed <= load_runbook_entries().keys()
    assert load_runbook_entries().keys() - listed <= tested


def test_every_claimed_test_exists():
    assert [path for path in TESTED_ELSEWHERE if not (ROOT / "tests" / path).exists()] == []
    assert [reason for reason in UNTESTED if "test" in reason] == [], "name the file in TESTED_ELSEWHERE"


def test_every_key_in_the_code_has_an_entry():
    code = "".join(file.read_text() for file in (ROOT / "acme_manager").rglob("*.py"))
    keys = set(re.findall(r'\b(?:alerted_as=|runbook_key ?= ?)"([^"]+)"', code))
    assert len(keys) > 10
    assert keys <= load_runbook_entries().keys()


def test_advice_for_users_declares_whether_it_says_who_can_fix_the_cause():
    for key, entry in load_runbook_entries().items():
        assert entry.omits_who_can_fix == bool(entry.user_advice and "administrator" not in entry.user_advice), key
