"""What is known about devices before the first delivery to one."""

from __future__ import annotations

import pytest

from acme_manager.agent.config.devices import describe_missing_variables
from acme_manager.agent.config.model import Destination

KEY = "DEPLOY_PROXMOXBS_API_TOKEN_KEY"


@pytest.mark.parametrize(
    ("variables", "why"),
    [
        ({"DEPLOY_PROXMOXBS_SERVER": "pbs"}, f"needs {KEY} in 'env'"),
        ({KEY: "file:/x", "DEPLOY_PROXMOXBS_SEVER": "pbs"}, "did you mean DEPLOY_PROXMOXBS_SERVER?"),
        ({KEY: "file:/x", "DEPLOY_PROXMOXBS_SERVER_PORT": "8007", "DEPLOY_PROXMOXBS_USER_REALM": "pam"}, ""),
        ({KEY: "file:/x", "HTTPS_INSECURE": "1"}, ""),
    ],
)
def test_a_script_of_acme_sh_has_the_variables_that_it_needs_by_their_right_names(
    variables: dict[str, str], why: str
) -> None:
    found = describe_missing_variables(
        Destination(name="backup", program="acmesh", env={"ACMESH_HOOK": "proxmoxbs", **variables})
    )
    assert (why in found, bool(found)) == (True, bool(why))
