"""The undo of a request whose record has expired on the server. The host removes the certificates as `sync` would."""

from __future__ import annotations

import secrets
import shlex
from collections.abc import Iterator, Sequence

import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.host.identity import get_reported_host_name, read_machine_id
from acme_manager.agent.server.client import ServerClient, open_server_client
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.domain.hosts.migration import MAX_PROPOSED_CERTIFICATES, MigrationStatus
from acme_manager.domain.hosts.sync import ExaminedRemoval, SyncExamination, SyncExaminationParams, SyncParams

_ID_BYTES = 16
_SECRET_BYTES = 32


def remove_certificates(credentials: ServerConnectionSettings, uids: Sequence[str]) -> Sequence[str]:
    """Have the server delete what the host's permission covers, and return what has become of each certificate.

    Can be repeated. Raises AcmeManagerError.
    """

    async def remove_all() -> Sequence[str]:
        lines = list[str]()
        async with open_server_client(credentials, CommonSection()) as server_client:
            for start in range(0, len(uids), MAX_PROPOSED_CERTIFICATES):
                lines += await _remove_part(server_client, uids[start : start + MAX_PROPOSED_CERTIFICATES])
        return lines

    return trio.run(remove_all)


async def _remove_part(server_client: ServerClient, uids: Sequence[str]) -> Sequence[str]:
    """Submit only the deletions, so that a repetition still learns why the server keeps the other certificates."""
    examination_params = SyncExaminationParams(removed_uids=tuple(uids))
    examination = await server_client.send_sync_request("/examination", examination_params, SyncExamination)
    removals = {uid: removal for uid, removal in examination.removals.items() if removal.certificate_key}
    lines = [line for removal in removals.values() for line in _describe_kept_certificate(removal)]
    deletable_uids = tuple(uid for uid, removal in removals.items() if not removal.keep_reason)
    if not deletable_uids:
        return lines
    params = SyncParams(
        id=secrets.token_hex(_ID_BYTES),
        secret=secrets.token_urlsafe(_SECRET_BYTES),
        host=get_reported_host_name(),
        machine_id=read_machine_id(),
        removed_uids=deletable_uids,
        uses_permission=True,
    )
    status = await server_client.send_sync_request("", params, MigrationStatus)
    lines += (_describe_deleted_certificate(removals[uid]) for uid in status.deleted_uids)
    return [*lines, *(f"\nWarning: {warning}" for warning in status.warnings)]


def _describe_deleted_certificate(removal: ExaminedRemoval) -> str:
    if removal.revokes:
        return f"\nThe server has revoked and deleted {removal.certificate_key}, which could log in as a client."
    return f"\nThe server has deleted {removal.certificate_key}, which can be restored, and is not revoked."


def _describe_kept_certificate(removal: ExaminedRemoval) -> Iterator[str]:
    key = removal.certificate_key
    if removal.keep_reason:
        yield f"\nThe server keeps {key}, because {removal.keep_reason.rstrip('.')}."
    if removal.is_abandoned:
        command = f"acme-manager certificate delete {shlex.quote(key)}"
        yield f"Nothing else uses the certificate. To delete it, run `{command}`."
