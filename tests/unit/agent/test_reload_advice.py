"""A web server's diagnosis is quoted with its file and line, but without the values of settings."""

import pytest

from acme_manager.agent.hooks import rejected_reloads
from acme_manager.agent.hooks.reload_advice import describe_failed_reload
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener


@pytest.mark.parametrize(
    ("unit", "log", "quotation"),
    [
        ("nginx", '[emerg] 7#7: unknown directive "gzipp" in /a.conf:3', 'unknown directive "gzipp" in /a.conf:3'),
        ("nginx", 'nginx: [emerg] invalid parameter "hunter2" in /a.conf:3', 'invalid parameter "…" in /a.conf:3'),
        ("apache2", "AH00526: Syntax error on line 3 of /a.conf:\nBad hunter2", "Syntax error on line 3 of /a.conf"),
        ("haproxy", "[ALERT] (7) : config : parsing [/a.cfg:3] : bad 'hunter2'", "parsing [/a.cfg:3]"),
    ],
)
def test_diagnosis_is_quoted_without_values(unit, log, quotation):
    advice = describe_failed_reload(f"systemctl reload {unit}", "'systemctl' exited with code 1: Job failed", log)
    assert advice.startswith(f"{unit}'s configuration is invalid ({quotation}): run `sudo ")
    assert "hunter2" not in advice


@pytest.mark.parametrize(
    ("program", "journal", "error"),
    [
        ("apache2", "AH02291: Cannot access directory '/a/' for error log of vhost", "Cannot access directory '/a/'"),
        ("haproxy", "[ALERT] (7) : Binding [/a.cfg:3]: cannot bind socket (In use) for [::1:80]", "cannot bind socket"),
        ("haproxy", "Reloading haproxy.service...\nReload failed for haproxy.service.", "`sudo haproxy -c -f "),
        ("haproxy", "[ALERT] (7) : backend 'a' has no server available!", ""),
    ],
)
def test_rejected_reload_is_found_in_the_journal(monkeypatch, program, journal, error):
    monkeypatch.setattr(rejected_reloads, "run_host_command", lambda _command: journal)
    found = rejected_reloads.find_reload_error(
        TcpListener(LocalServiceId(unit=program), program, "", 80, frozenset()), 0
    )
    assert (found.startswith(error), bool(found)) == (True, bool(error))
