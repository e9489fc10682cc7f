"""Tables that are wider than the terminal."""

import pytest

from acme_manager.admin_cli.local_io.terminal import print_wrapped_table

ROW = ["2026-12-26 03:59 UTC", "certificate.delete", "dev/dev/staging.example.test", "API key", "type: webhook; ok"]


@pytest.mark.parametrize(("width", "whole_word"), [(80, "dev/dev/staging.example.test"), (70, "certificate.delete")])
def test_wrapped_table_keeps_words_whole_if_they_fit(width, whole_word, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", str(width))
    print_wrapped_table(["TIME", "ACTION", "OBJECT", "ACTOR", "RESULT"], [[(text, None) for text in ROW]])
    _, *lines = capsys.readouterr().out.splitlines()
    assert whole_word in lines[0]
    assert max(map(len, lines)) <= width
    assert sorted("".join(lines).replace(" ", "")) == sorted("".join(ROW).replace(" ", ""))
