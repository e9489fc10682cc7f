"""Each way to end a credential, a host or a certificate ends its access, and a restore does not bring it back."""

from __future__ import annotations

from tests.integration.issuance.ended_access import WORKLOAD_ISSUER, Installation
from tests.integration.issuance.recovery import back_up, restore_over_existing_data
from tests.integration.site import case, eventually
from tests.support.mutual_tls import CLIENT_ISSUER, SERVER_ISSUER, mutual_tls
from tests.support.program import free_port
from tests.unit.server.acme_server.harness import URL

# The way to get access, and the way to end it. `host prune` calls the code of `remove_host` for each offline host.
ENDINGS = [
    (Installation.create_token, Installation.revoke_token),
    (Installation.create_token, Installation.rotate_token),
    (Installation.create_token, Installation.replace_token),
    (Installation.create_token, Installation.rotate_and_revoke_token),
    (Installation.create_token, Installation.revoke_token_in_bulk_replacement),
    (Installation.create_team_token, Installation.delete_team),
    (Installation.create_user_token, Installation.offboard_user),
    (Installation.create_user_token, Installation.offboard_user_handing_over),
    (Installation.create_user_token, Installation.demote_user),
    (Installation.create_api_key, Installation.rotate_api_key),
    (Installation.create_api_key, Installation.remove_api_key),
    (Installation.create_invitation_link, Installation.accept_invitation),
    (Installation.create_invitation_link, Installation.reinvite_user),
    (Installation.create_invitation_link, Installation.offboard_user),
    (Installation.invite_user, Installation.offboard_user),
    (Installation.invite_user, Installation.reinvite_user),
    (Installation.log_in, Installation.log_out),
    (Installation.log_in_as_user, Installation.offboard_user),
    (Installation.log_in_as_user, Installation.reinvite_user),
    (Installation.log_in_as_user, Installation.change_role),
    (Installation.log_in_with_token, Installation.revoke_token),
    (Installation.log_in_with_token, Installation.rotate_token),
    (Installation.log_in_with_api_key, Installation.rotate_api_key),
    (Installation.create_install_command, Installation.use_install_command),
    (Installation.create_install_command, Installation.cancel_install_command),
    (Installation.create_user_install_command, Installation.offboard_user),
    (Installation.create_user_install_command, Installation.reinvite_user),
    (Installation.create_user_install_command, Installation.change_role),
    (Installation.create_team_install_command, Installation.delete_team),
    (Installation.start_migration, Installation.decline_migration),
    (Installation.get_eab_credentials, Installation.revoke_token),
    (Installation.get_eab_credentials, Installation.rotate_token),
    (Installation.register_acme_account, Installation.revoke_token),
    (Installation.register_acme_account, Installation.rotate_token),
    (Installation.register_acme_account, Installation.deactivate_account),
    (Installation.register_acme_account, Installation.change_account_key),
    (Installation.enroll_host, Installation.remove_host),
    (Installation.enroll_host, Installation.lock_out_host),
    (Installation.enroll_host, Installation.undo_migration),
    (Installation.create_agent_token, Installation.remove_host),
    (Installation.create_agent_token, Installation.lock_out_host),
    (Installation.certify_host_key, Installation.remove_host),
    (Installation.certify_host_key, Installation.remove_host_keeping_tokens),
    (Installation.certify_host_key, Installation.revoke_token),
    (Installation.issue_client_certificate, Installation.delete_certificate),
    (Installation.issue_client_certificate, Installation.revoke_serial),
    (Installation.issue_client_certificate, Installation.revoke_earlier_version),
    (Installation.issue_client_certificate, Installation.replace_leaked_key),
    (Installation.issue_client_certificate, Installation.revoke_pem),
    (Installation.issue_client_certificate, Installation.update_and_revoke),
    (Installation.issue_client_certificate, Installation.revoke_in_bulk),
    (Installation.issue_client_certificate, Installation.replace_in_bulk),
    (Installation.issue_workload_certificate, Installation.delete_certificate),
    (Installation.issue_workload_certificate, Installation.revoke_deleted_certificate),
    (Installation.order_acme_certificate, Installation.revoke_with_acme),
    (Installation.install_workload_certificate, Installation.lock_out_host),
    (Installation.install_workload_certificate, Installation.undo_migration),
    (Installation.install_workload_certificate, Installation.remove_site),
]
# Access of each kind that no row ends shows that the requests can succeed.
CONTROLS = list(dict(ENDINGS))
ENDED_BY_EVERY_RESTORE = [
    Installation.create_invitation_link,
    Installation.log_in,
    Installation.log_in_as_user,
    Installation.log_in_with_token,
    Installation.log_in_with_api_key,
    Installation.create_install_command,
    Installation.create_user_install_command,
    Installation.create_team_install_command,
    Installation.start_migration,
]


async def list_working(installation, accesses) -> set[str]:
    await installation.make_handshakes()
    return {label for label, access in accesses.items() if await access.works()}


async def restore(installation) -> None:
    async def is_serving() -> bool:
        return (await installation.site.api.get(f"/api/v1/issuers/{SERVER_ISSUER}/trust")).is_success

    await restore_over_existing_data(installation.site)
    await eventually(is_serving)
    await installation.administer("POST", "/restore-review/complete")
    for file in installation.site.crl_file.parent.glob("CA.*"):  # the server must not depend on what the host knows
        file.unlink()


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
    await restore(installation)
    expected -= {grant.__name__ for grant in ENDED_BY_EVERY_RESTORE}
    with case("after a restore"):
        assert await list_working(installation, accesses) == expected


async def check_root_retirement(installation) -> None:
    """Restore the backup of `check_endings` again. As a row, the retirement would hide all revocations."""
    accesses = {"old root": await installation.issue_client_certificate("old-root")}
    assert await list_working(installation, accesses) == {"old root"}
    await installation.retire_root()
    accesses["new root"] = await installation.issue_client_certificate("new-root")
    with case("after the retirement of a root"):
        assert await list_working(installation, accesses) == {"new root"}
    await restore(installation)
    with case("after the retirement of a root and a restore"):
        assert await list_working(installation, accesses) == {"new root"}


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
        await installation.administer("POST", f"/issuers/{CLIENT_ISSUER}/roots")
        await check_endings(installation)
        await check_root_retirement(installation)
