from datetime import UTC, datetime, timedelta

import pytest

from acme_manager.agent.cli.tables import print_certificate_table
from acme_manager.agent.config.model import ListedCertificate
from acme_manager.agent.operations.status_rows import StatusRow, build_status_row
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.times import format_go_time, to_unix_milliseconds


def test_narrow_terminal_cuts_off_no_name(monkeypatch, capsys):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "80")
    row = StatusRow(
        certificate="x" * 40,
        names=["z" * 40],
        days_left=89,
        next_renewal="2027-02-25",
        installed="yes",
        served="yes",
        to_do="keep: up to date",
    )
    print_certificate_table([row], as_json=False)
    output = capsys.readouterr().out
    assert (output.count("x"), output.count("z")) == (40, 40)
    assert "2027-02-25" in output


@pytest.mark.parametrize(
    ("plan", "expected"),
    [({"due": "2027-07-01T08:00:00Z"}, "2027-07-01"), ({"code": "held"}, None), (None, "2027-06-16")],
)
def test_next_renewal_is_the_date_that_the_server_has_planned(plan, expected):
    document = {"domain": "a.test", "issuer": "ca", "renewal_date": "2027-06-16 08:00:00 +0000 UTC", "renewal": plan}
    row = build_status_row("ca/a.test", ListedCertificate.of(document), datetime(2027, 6, 28, tzinfo=UTC))
    assert row.next_renewal == expected


GREEN = "\x1b[32m"
YELLOW = "\x1b[33m"
RED = "\x1b[1;31m"


@pytest.mark.parametrize(
    ("lifetime_days", "days_left", "colour"),
    [(6, 2, GREEN), (6, 1, YELLOW), (6, 0.5, RED), (45, 10, GREEN), (45, 8, YELLOW), (90, 13, YELLOW), (90, 2, RED)],
)
def test_colour_of_the_days_left_depends_on_the_lifetime(lifetime_days, days_left, colour, monkeypatch, capsys):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    expiry = datetime(2027, 6, 28, tzinfo=UTC)
    issued_at = to_unix_milliseconds(expiry - timedelta(days=lifetime_days))
    certificate = Certificate(domain="a.test", expires=format_go_time(expiry), issued_at=issued_at)
    row = build_status_row("ca/a.test", certificate, expiry - timedelta(days=days_left))
    print_certificate_table([row], as_json=False)
    assert colour in capsys.readouterr().out
    print_certificate_table([row], as_json=True)
    assert "expiry_severity" not in capsys.readouterr().out
