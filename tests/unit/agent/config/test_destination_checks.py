"""Validation of device settings before the first deployment."""

from __future__ import annotations

import pytest

from acme_manager.agent.config.destination_checks import describe_missing_variables
from acme_manager.agent.config.model import Destination

KEY = "DEPLOY_PROXMOXBS_API_TOKEN_KEY"


@pytest.mark.parametrize(
    ("variables", "reason"),
    [
        ({"DEPLOY_PROXMOXBS_SERVER": "pbs"}, f"needs {KEY} in 'env'"),
        ({KEY: "file:/x", "DEPLOY_PROXMOXBS_SEVER": "pbs"}, "did you mean DEPLOY_PROXMOXBS_SERVER?"),
        ({KEY: "file:/x", "DEPLOY_PROXMOXBS_SERVER_PORT": "8007", "DEPLOY_PROXMOXBS_USER_REALM": "pam"}, ""),
        ({KEY: "file:/x", "HTTPS_INSECURE": "1"}, ""),
    ],
)
def test_acme_sh_hook_requires_its_variables_under_the_correct_names(variables: dict[str, str], reason: str) -> None:
    missing = describe_missing_variables(
        Destination(name="backup", program="acmesh", env={"ACMESH_HOOK": "proxmoxbs", **variables})
    )
    assert (reason in missing, bool(missing)) == (True, bool(reason))
