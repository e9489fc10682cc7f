"""The settings of automatic sync, which is on while their file exists. Only a command on the host writes that file."""

from __future__ import annotations

from pathlib import Path

import msgspec

from acme_manager.agent.files.layout import AUTOMATIC_SYNC_SETTINGS_FILE_NAME
from acme_manager.common.errors import Conflict
from acme_manager.domain.hosts.automatic_sync import AUTOMATIC_SYNC_COMMAND

AUTOMATIC_SYNC_UNIT = "acme-manager-client-sync.service"


class AutomaticSyncSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The flags of `sync` that each run gets."""

    files_only: bool = False
    no_redirect: bool = False


def get_settings_path(config_file: Path) -> Path:
    """Return the file of the settings, beside the agent's configuration."""
    return config_file.with_name(AUTOMATIC_SYNC_SETTINGS_FILE_NAME)


def load_settings(config_file: Path) -> AutomaticSyncSettings | None:
    """Return the settings; None if automatic sync is off. Blocks. Raises Conflict and OSError."""
    path = get_settings_path(config_file)
    try:
        return msgspec.json.decode(path.read_bytes(), type=AutomaticSyncSettings)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Conflict(f"{path} is invalid ({error}): run `{AUTOMATIC_SYNC_COMMAND}` to write the file again") from None
