from acme_manager.agent.commands.tables import StatusRow, print_certificate_table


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
