from datetime import UTC, datetime

import pytest

from acme_manager.agent.cli.tables import print_certificate_table
from acme_manager.agent.config.model import ListedCertificate
from acme_manager.agent.operations.status_rows import StatusRow, build_status_row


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
