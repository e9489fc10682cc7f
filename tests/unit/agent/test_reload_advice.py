"""A web server's diagnosis is quoted with its file and line, but without the values of settings."""

import pytest

from acme_manager.agent.hooks.reload_advice import describe_failed_reload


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
