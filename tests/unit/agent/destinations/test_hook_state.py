"""The values that an acme.sh hook saves reach its next run, and nothing else."""

from __future__ import annotations

import pytest
from structlog.testing import capture_logs

from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

ACME_SH = r"""
_savedeployconf() { sed -i "/^SAVED_$1=/d" "$DOMAIN_CONF"; echo "SAVED_$1='$2'" >>"$DOMAIN_CONF"; }
_getdeployconf() { eval "$1=\${$1:-\$SAVED_$1}"; }
"""
HOOK = """
shelf_deploy() {
    _getdeployconf SHELF_SESSION
    _getdeployconf SHELF_PASS
    printf %s "$SHELF_SESSION,$SHELF_PASS" >"$ACMESH_HOME/seen"
    _savedeployconf SHELF_SESSION "${SHELF_SESSION:-session-of-$SHELF_HOST}+"
    _savedeployconf SHELF_PASS "$SHELF_PASS"
    [ -z "$SHELF_FAILS" ]
}
"""


async def test_saved_values_are_kept_for_the_same_device_and_are_not_logged(host: Host) -> None:
    (host.folder / "deploy").mkdir()
    (host.folder / "deploy/shelf.sh").write_text(HOOK)
    (host.folder / "acme.sh").write_text(ACME_SH)
    state_file = host.certificates / ".acme-manager-client.json"

    async def deliver(**variables: str) -> str:
        env = {"ACMESH_HOME": str(host.folder), "ACMESH_HOOK": "shelf", "SHELF_HOST": "NAS-1", **variables}
        entry = {"domain": "nas.example.com", "issuer": "ca", "destinations": ["nas"]}
        host.configure(entry, destinations=[{"name": "nas", "program": "acmesh", "env": env}])
        await host.run(forced=True)
        host.server.renew_by_itself("ca/nas.example.com")
        return (host.folder / "seen").read_text()

    with capture_logs() as logs:
        assert await deliver(SHELF_PASS="hush-hush") == ",hush-hush"
        assert "hush-hush" not in state_file.read_text()
        assert await deliver(SHELF_FAILS="1") == "session-of-NAS-1+,"
        assert await deliver(SHELF_HOST="mistyped", SHELF_FAILS="1") == ","
        assert await deliver(SHELF_PASS="changed") == "session-of-NAS-1++,changed"
    assert "plugin ended" in str(logs)
    assert "session-of" not in str([logs, host.server.reports])
    assert state_file.stat().st_mode & 0o077 == 0
