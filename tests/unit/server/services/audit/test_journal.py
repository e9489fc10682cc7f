"""The audit log's buffer on the local disk."""

from pathlib import Path
from unittest import mock

from structlog.testing import capture_logs

from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.server.services.audit.outbox import AuditJournal


def test_unreadable_file_is_reported_at_each_write_and_kept_for_the_next_start(tmp_path):
    old, new = (AuditRecord(at=at, actor="alice", action="token.create") for at in (1, 2))
    AuditJournal(tmp_path, "node").append_entry(old)
    journal = AuditJournal(tmp_path, "node")
    with mock.patch.object(Path, "read_bytes", side_effect=PermissionError("denied")):
        assert not journal.read_entries()
    with capture_logs() as lines:
        journal.append_entry(new)
        journal.replace_entries([new])
        journal.replace_entries([])
    assert AuditJournal(tmp_path, "node").read_entries() == [old]
    assert [line["log_level"] for line in lines] == ["error", "error"]
