from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.server.embedded_storage import program
from acme_manager.server.embedded_storage.program import BaoLog

FULL = b'{"@level":"error","@message":"write failed","error":"write raft.db: no space left on device"}\n'


def test_each_log_problem_is_reported_once_with_explanation(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(FULL)  # of an earlier run
    log = BaoLog(tmp_path / "log")
    with (tmp_path / "log").open("ab") as file:
        file.write(FULL + FULL + FULL[:40])
    problem = ("the disk of the storage is full", "write failed: write raft.db: no space left on device")
    assert list(log.read_new_problems()) == [problem]
    with (tmp_path / "log").open("ab") as file:
        file.write(FULL[40:] + b"all is well \xff\n")
    assert list(log.read_new_problems()) == [problem]
    assert list(log.read_new_problems()) == []
    assert log.format_last_lines().endswith("no space left on device / all is well \\xff")


def test_a_long_log_is_cut_while_openbao_writes_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program, "_MAX_LOG_BYTES", 10)
    log = BaoLog(tmp_path / "log")
    with (tmp_path / "log").open("ab", buffering=0) as file:
        file.write(b"twelve bytes\n")
        log.rotate_if_large()
        file.write(b"more\n")
    assert (tmp_path / "log").read_bytes() == b"more\n"
    assert (tmp_path / "log.old").read_bytes() == b"twelve bytes\n"
