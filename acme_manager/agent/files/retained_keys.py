"""Retains the private keys of a certificate whose files are removed from this host.

The server can restore a deleted certificate, but not a key that it never had. A key that the agent has generated or
fetched is retained as `ID.until-DATE.key`. Any other key is retained as `ID.key`, until an administrator deletes it.

Everything here blocks and may raise OSError: call it in a thread.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from datetime import date, datetime, timedelta
from pathlib import Path

import structlog

from acme_manager.agent.files.folders import OWNER_FULL_ACCESS, create_folder_with_parents, write_text_durably
from acme_manager.agent.files.formats import key_matches_csr
from acme_manager.agent.files.install import read_stored_key, read_text_or_empty, resolve_path_to_read
from acme_manager.agent.files.key_origins import read_agent_keys, read_keys_by_id
from acme_manager.agent.files.layout import RETAINED_KEYS_FOLDER_NAME, VERSIONS_FOLDER_NAME, CertificatePaths
from acme_manager.domain.certificates.keys import parse_leaf_certificate

_GRACE_PERIOD = timedelta(days=30)
_ASSUMED_LIFETIME = timedelta(days=398)  # if no stored certificate can be read
_EXPIRING_KEY_NAME = re.compile(r"\w+\.until-(\d{4}-\d\d-\d\d)\.key")
_REUSABLE_MARKER_NAME = "reusable"  # contains the ID of the key with which this agent requested the certificate

_log = structlog.get_logger(__name__)


def retain_keys(paths: CertificatePaths, now: datetime, *, requested_here: bool, revoked: bool) -> None:
    """Copy a certificate's keys out of the folder of its versions, before that folder is deleted.

    Of a `revoked` certificate, only the keys that an administrator has provided are retained.
    """
    agent_key_ids = {*read_agent_keys(paths), *read_keys_by_id([paths.pending_key])}
    installed_key_ids = read_keys_by_id([resolve_path_to_read(paths, paths.key)]).keys()
    last_day = _compute_last_retention_day(paths, now)
    for key_id, key in read_keys_by_id(paths.versions.rglob("*")).items():
        if key_id not in agent_key_ids:
            file = paths.retained_keys / f"{key_id}.key"
            retained_until = "you delete the file"
        elif not revoked:
            file = paths.retained_keys / f"{key_id}.until-{last_day}.key"
            retained_until = str(last_day)
        else:
            continue
        create_folder_with_parents(paths.retained_keys, OWNER_FULL_ACCESS)
        write_text_durably(file, key)
        if key_id in installed_key_ids and requested_here and not revoked:
            write_text_durably(paths.retained_keys / _REUSABLE_MARKER_NAME, key_id)
        _log.info(
            "retained a private key of a removed certificate, because this may be the last copy. The agent uses the "
            "key again if the certificate is restored",
            path=str(file),
            until=retained_until,
        )


def list_retained_key_files(paths: CertificatePaths) -> list[Path]:
    """Return the files with the retained keys of a certificate."""
    return sorted(paths.retained_keys.glob("*.key"))


def is_retained_agent_key(file: Path) -> bool:
    """Return True if the agent has generated or fetched the retained key in this file."""
    return _EXPIRING_KEY_NAME.fullmatch(file.name) is not None


def read_reusable_key(paths: CertificatePaths) -> str:
    """Return the retained key with which this agent requested the removed certificate; empty if there is none."""
    key_id = read_stored_key(paths.retained_keys / _REUSABLE_MARKER_NAME)
    return read_keys_by_id(list_retained_key_files(paths)).get(key_id, "") if key_id else ""


def release_retained_key(paths: CertificatePaths, installed_key_id: str) -> None:
    """Delete the retained copies of a key that is installed again. No other retained key is used for an order."""
    if not paths.retained_keys.is_dir():
        return
    (paths.retained_keys / _REUSABLE_MARKER_NAME).unlink(missing_ok=True)
    for file in list_retained_key_files(paths):
        if read_keys_by_id([file]).keys() == {installed_key_id}:
            _delete_key_file(file)


def delete_expired_keys(certificate_dir: Path, today: date, current_csrs: Collection[str]) -> None:
    """Delete the retained keys whose last day has passed, unless a certificate on the server has the key.

    A failure is logged, and a later run retries.
    """
    try:
        for file in list((certificate_dir / VERSIONS_FOLDER_NAME / RETAINED_KEYS_FOLDER_NAME).rglob("*.key")):
            match = _EXPIRING_KEY_NAME.fullmatch(file.name)
            if match is None or match[1] >= today.isoformat():
                continue
            key = read_stored_key(file)
            if not any(key_matches_csr(key, csr) for csr in current_csrs):
                _delete_key_file(file)
                _log.info("deleted a retained private key, because its certificate has expired", path=str(file))
    except OSError as error:
        _log.warning("an expired private key can't be deleted: delete the file manually", err=str(error))


def _delete_key_file(file: Path) -> None:
    """Delete a retained key, and the certificate's folder with its last key."""
    file.unlink(missing_ok=True)
    if not any(file.parent.glob("*.key")):
        (file.parent / _REUSABLE_MARKER_NAME).unlink(missing_ok=True)
        with suppress(OSError):  # an administrator has put other files there
            file.parent.rmdir()


def _compute_last_retention_day(paths: CertificatePaths, now: datetime) -> date:
    """Return a day after the expiry of every version, including a version that the server has just renewed."""
    expiries = []
    for file in paths.versions.glob("*/*"):
        if file.name == paths.certificate.name:
            with suppress(ValueError):
                leaf = parse_leaf_certificate(read_text_or_empty(file))
                expiries.append(max(now, leaf.not_before) + (leaf.not_after - leaf.not_before))
    return (max(expiries, default=now + _ASSUMED_LIFETIME) + _GRACE_PERIOD).date()
