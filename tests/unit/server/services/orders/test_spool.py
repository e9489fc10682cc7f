from __future__ import annotations

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.orders.records import CertificateSpool


@pytest.mark.parametrize(
    "id", [CertificateId("o" * 300, name="n" * 140), CertificateId("o", "test", "example.".rjust(253, "x"))]
)
def test_spooled_copy_is_written_and_removed_for_names_of_any_length(tmp_path: Path, id: CertificateId) -> None:
    spool = CertificateSpool(tmp_path)
    with capture_logs() as logs:
        for chain in ("chain", "another"):
            spool.save(id, "order", chain)
            assert spool.load(id, "order") == chain
            assert spool.load(id, "another order") == ""
        assert {path.parent.stat().st_mode & 0o777 for path in tmp_path.rglob("*.crt")} == {0o750}
        for _ in range(2):
            spool.remove(id)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not logs


def test_failure_to_remove_a_spooled_copy_is_tolerated(tmp_path: Path) -> None:
    (tmp_path / "alice").write_text("a file where the folder should be")
    with capture_logs() as logs:
        CertificateSpool(tmp_path).remove(CertificateId("alice", "test", "example.com"))
    (warning,) = logs
    assert "could not be removed" in warning["event"]
