"""Describes the cluster's backups, and serves a backup to an administrator."""

from __future__ import annotations

from datetime import datetime

import msgspec
import trio
from quart import Response

from acme_manager.common.errors import Conflict
from acme_manager.common.util.files import describe_error_without_errno
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.http_server.requests.plain_http import require_protected_connection
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.audit.context import store_audit_intent
from acme_manager.server.services.backup.local import LocalBackups
from acme_manager.server.services.backup.status import BackupLocation, BackupSchedule

_NEW_BACKUP_TIMEOUT_SECONDS = 20.0
_MAX_DOWNLOAD_BYTES = 128 << 20  # a follower holds the leader's whole response in memory
_DESCRIPTIONS: dict[BackupSchedule, str] = {
    "daily": "Daily",
    "timer": "Made by a backup job",
    "another_way": "Made another way",
    "not_needed": "Not made by this server",
    "off": "Off",
}


class BackupJob(msgspec.Struct, frozen=True, kw_only=True):
    """A systemd timer, CronJob or other job that runs `acme-manager-server backup` with `--backup.interval`."""

    last_backup_at: datetime | None
    overdue: bool


class BackupsResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The scheduled backups. Manual backups are listed only in the audit log.

    - `schedule`: `daily` if the server makes backups; `timer` if only the `job` makes backups;
      `another_way` if the step `backup` of Get started was dismissed, or storage snapshots are on; `not_needed` with
      an external Vault, in dev mode and on a test copy; otherwise `off`.
    - `recipients`: the public keys of the server's backups. If empty, the storage secret decrypts the backups.
    """

    schedule: BackupSchedule
    description: str
    last_backup_at: datetime | None
    locations: list[BackupLocation]
    job: BackupJob | None
    recipients: list[str]
    downloads_allowed: bool


def describe_backups() -> BackupsResponse:
    """Return the state of backups, for an administrator or an auditor."""
    services = current_services()
    status = services.backups.status
    settings = services.settings.config.backup
    locations = status.list_locations()
    timer = services.health.backup.timer_record
    times = [timer.last if timer else None, *(location.made_at for location in locations)]
    return BackupsResponse(
        schedule=status.schedule,
        description=_DESCRIPTIONS[status.schedule],
        last_backup_at=max(filter(None, times), default=None),
        locations=locations,
        job=BackupJob(last_backup_at=timer.last, overdue=timer.is_overdue(services.clock.now())) if timer else None,
        recipients=list(settings.recipients),
        downloads_allowed=settings.admin_downloads and services.backups.local is not None,
    )


async def download_backup() -> Response:
    """As the leader, return an encrypted backup to an administrator.

    Raises Conflict, ConnectionUnencrypted and Unavailable.
    """
    require_protected_connection()
    services = current_services()
    local = services.backups.local
    if local is None:
        raise Conflict("backups can be downloaded only from a production server with embedded storage")
    if not services.settings.config.backup.admin_downloads:
        raise Conflict(
            "administrators can't download backups from this server. To allow that, set "
            "`backup.admin_downloads: true` in config.yml"
        )
    try:
        name, content = await _make_or_find_backup(local, _MAX_DOWNLOAD_BYTES + 1)
    except OSError as error:
        raise Conflict(f"the backup can't be downloaded: {describe_error_without_errno(error)}") from None
    current_request().set_audit_subject(Ref(kind=ObjectKind.FILE, name=name))
    if len(content) > _MAX_DOWNLOAD_BYTES:
        raise Conflict(
            f"the backup is larger than {_MAX_DOWNLOAD_BYTES >> 20} MB: copy a daily backup from {local.folder} on the "
            f"node '{services.instance_id}' instead, or run 'acme-manager-server backup FILE' there"
        )
    await store_audit_intent("the download of the backup")
    headers = {"Content-Disposition": f'attachment; filename="{name}"', "Cache-Control": "no-store"}
    return Response(content, headers=headers, content_type="application/octet-stream")


async def _make_or_find_backup(local: LocalBackups, max_bytes: int) -> tuple[str, bytes]:
    """Return the name and content of a new backup, or of the current daily backup if a new backup takes too long."""
    with trio.move_on_after(_NEW_BACKUP_TIMEOUT_SECONDS):
        return await local.back_up_for_download(max_bytes)
    current = await local.find_current()
    if current is None:
        raise Conflict("a new backup takes too long for a download: try again after the next daily backup")
    async with await trio.open_file(current.path, "rb") as file:
        return current.path.name, await file.read(max_bytes)
