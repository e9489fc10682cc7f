"""`scripts/bench` installs what the selected benchmark runs, and nothing else."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.bench import __main__ as bench


@pytest.mark.parametrize(
    ("arguments", "packages"),
    [
        (("imports",), set()),
        (("ui",), {"chromium-headless-shell"}),
        (("plugins",), {"bind9", "lego"}),
        (("issue",), {"pebble", "bind9", "lego", "certbot", "python3-certbot-dns-rfc2136"}),
        (("issue", "--only", "lego", "--only", "bare loop"), {"pebble", "bind9", "lego"}),
        (("--rounds", "1"), {package for package, _ in bench._PROGRAMS.values()}),
    ],
)
def test_benchmark_lists_only_its_own_missing_programs(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    arguments: tuple[str, ...],
    packages: set[str],
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(Path, "is_dir", lambda _: False)
    assert bench.main(["--missing", *arguments]) == 0
    assert set(capsys.readouterr().out.split()) == packages | {"util-linux"}
