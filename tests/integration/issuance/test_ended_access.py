"""Each way to end a credential, a host or a certificate ends its access, and a restore does not bring it back."""

from __future__ import annotations

from tests.integration.issuance.ended_access import WORKLOAD_ISSUER, Installation
from tests.integration.issuance.recovery import back_up, restore_over_existing_data
from tests.integration.site import case, eventually
from tests.support.mutual_tls import SERVER_ISSUER, mutual_tls
from tests.support.program import free_port
from tests.unit.server.acme_server.harness import URL

# The way to get access, and the way to end it.
ENDINGS = [
    (Installation.create_token, Installation.revoke_token),
    (Installation.create_token, Installation.rotate_token),
    (Installation.create_token, Installation.replace_token),
    (Installation.create_token, Installation.rotate_and_revoke_token),
    (Installation.create_team_token, Installation.delete_team),
    (Installation.invite_user, Installation.offboard_user),
    (Installation.invite_user, Installation.reinvite_user),
    (Installation.register_acme_account, Installation.revoke_token),
    (Installation.register_acme_account, Installation.rotate_token),
    (Installation.register_acme_account, Installation.deactivate_account),
    (Installation.register_acme_account, Installation.change_account_key),
    (Installation.enroll_host, Installation.remove_host),
    (Installation.enroll_host, Installation.lock_out_host),
    (Installation.create_agent_token, Installation.remove_host),
    (Installation.create_agent_token, Installation.lock_out_host),
    (Installation.certify_host_key, Installation.remove_host),
    (Installation.certify_host_key, Installation.remove_host_keeping_tokens),
    (Installation.certify_host_key, Installation.revoke_token),
    (Installation.issue_client_certificate, Installation.delete_certificate),
    (Installation.issue_client_certificate, Installation.revoke_serial),
    (Installation.issue_client_certificate, Installation.revoke_earlier_version),
    (Installation.issue_client_certificate, Installation.replace_leaked_key),
    (Installation.issue_workload_certificate, Installation.delete_certificate),
    (Installation.issue_workload_certificate, Installation.revoke_deleted_certificate),
]
# Access of each kind that nothing ends shows that the requests can succeed. Every restore suspends invited users.
CONTROLS = [grant for grant in dict(ENDINGS) if grant is not Installation.invite_user]


async def list_working(installation, accesses) -> set[str]:
    await installation.make_handshakes()
    return {label for label, access in accesses.items() if await access.works()}


async def wait_until_serving(installation) -> None:
    async def is_serving() -> bool:
        return (await installation.site.api.get(f"/api/v1/issuers/{SERVER_ISSUER}/trust")).is_success

    await eventually(is_serving)


async def check_endings(installation) -> None:
    accesses = {}
    endings = {}
    for number, (grant, end) in enumerate(ENDINGS):
        label = f"{grant.__name__}, {end.__name__}"
        accesses[label] = await grant(installation, f"holder-{number}")
        endings[label] = end
    for number, grant in enumerate(CONTROLS):
        accesses[grant.__name__] = await grant(installation, f"control-{number}")
    with case("before"):
        assert await list_working(installation, accesses) == set(accesses)
    await back_up(installation.site)
    for label, end in endings.items():
        successor = await end(installation, accesses[label])
        if successor is not None:
            accesses[f"{label}: the new secret"] = successor
    expected = accesses.keys() - endings.keys()
    with case("after the end"):
        assert await list_working(installation, accesses) == expected
    await restore_over_existing_data(installation.site)
    await wait_until_serving(installation)
    await installation.administer("POST", "/restore-review/complete")
    installation.site.crl_file.unlink()  # the server has to know the revocations without the host's CRLs
    with case("after a restore"):
        assert await list_working(installation, accesses) == expected


async def test_access_ends_with_its_cause_and_stays_ended_after_a_restore(tmp_path):
    acme_server = {"url": URL, "listen_address": f"127.0.0.1:{free_port()}", "issuer": SERVER_ISSUER}
    async with (
        mutual_tls(tmp_path, embedded=True, sections={"acme_server": acme_server}) as site,
        site.node.anonymous() as http,
    ):
        installation = Installation(site=site, http=http)
        workloads = {"type": "vault-pki", "role": "workloads", "restricted": False}
        await installation.administer("PUT", f"/issuers/{WORKLOAD_ISSUER}?allow_in_use=true", workloads)
        await installation.administer("POST", f"/issuers/{WORKLOAD_ISSUER}/test")
        await check_endings(installation)
