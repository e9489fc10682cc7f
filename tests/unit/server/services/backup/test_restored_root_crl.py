"""A restore keeps the newest CRL of an offline root, or else asks for that CRL."""

import pytest
from structlog.testing import capture_logs

from acme_manager.common.storage.keys import PRIVATE_CA
from tests.fakes.hierarchy import make_ca, to_pem
from tests.unit.server.cli.data.backup_commands import create_storage
from tests.unit.server.services.backup.helpers import create_backup_bytes, replace_data, restore_as_snapshot

pytestmark = pytest.mark.exhaustive

PATH = PRIVATE_CA.build_path("certificates")


def create_storage_with(bundle):
    storage = create_storage("production")
    storage.seed(PATH, {"pem": bundle})
    return storage


@pytest.mark.parametrize("restore", [replace_data, restore_as_snapshot])
@pytest.mark.parametrize(
    ("saved", "overwritten", "expected", "is_warned"),
    [
        ("old", "new", "new", False),
        ("old", "old", "old", False),
        ("new", "old", "new", True),
        ("old", "lost", "old", True),
        ("old", "damaged", "old", True),
        ("old", "namesake", "old", True),
        ("unrelated", "unrelated", "unrelated", False),
        ("online", "lost", "online", False),
    ],
)
async def test_restore_keeps_the_newer_crl_of_the_same_root(restore, saved, overwritten, expected, is_warned):
    root = make_ca("Root")
    namesake = make_ca("Root")
    bundles = {
        "old": root.sign_crl() + to_pem(root.certificate),
        "new": root.sign_crl(7) + to_pem(root.certificate),
        "namesake": namesake.sign_crl(7) + to_pem(namesake.certificate),
        "unrelated": make_ca("Other").sign_crl() + root.sign_crl() + to_pem(root.certificate),
        "online": to_pem(root.certificate),
        "damaged": "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n",
        "lost": "",
    }
    backup = await create_backup_bytes(create_storage_with(bundles[saved]))
    storage = create_storage_with(bundles[overwritten])
    with capture_logs() as logs:
        await restore(backup, storage)
    assert (await storage.get(PATH)).value["pem"] == bundles[expected]
    assert any("storage ca-import" in entry["event"] for entry in logs) == is_warned
