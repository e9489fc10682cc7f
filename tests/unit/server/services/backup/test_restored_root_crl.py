"""A restore asks for the current CRL of an offline root."""

import pytest
from structlog.testing import capture_logs

from acme_manager.common.storage.keys import PRIVATE_CA
from tests.fakes.hierarchy import make_ca, to_pem
from tests.unit.server.cli.data.backup_commands import create_storage
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore


@pytest.mark.parametrize("is_offline", [True, False])
async def test_restore_warns_only_about_an_offline_root(is_offline):
    root = make_ca("Root")
    crl = root.sign_crl() if is_offline else ""
    storage = create_storage("production")
    storage.seed(PRIVATE_CA.build_path("certificates"), {"pem": crl + to_pem(root.certificate)})
    backup = await create_backup_bytes(storage)
    with capture_logs() as logs:
        await restore(backup, storage, replacing=True)
    assert any("storage ca-signed" in entry["event"] for entry in logs) == is_offline
