"""Finds the folders of other ACME clients, and the TLS options that sites read from these folders."""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from pathlib import Path

from acme_manager.agent.web_config.model import FileReference, ServerSites

CERTBOT = "certbot"
ACME_SH = "acme.sh"
LEGO = "lego"
_MAX_CACHED_FOLDERS = 64
_HOME_FOLDERS = ("root", "home/*", "var/lib/*")
_USUAL_FOLDERS_BY_CLIENT = {
    CERTBOT: ["etc/letsencrypt"],
    ACME_SH: [f"{home}/.acme.sh" for home in _HOME_FOLDERS],
    LEGO: [
        *(f"{home}/.lego" for home in _HOME_FOLDERS),
        ".lego",
        "etc/lego",
        "var/lib/lego",
        "var/snap/lego/common/.lego",
    ],
}
_ENTRIES_OF_CLIENT_FOLDERS = (
    ("live", "renewal"),  # certbot
    ("account.conf",),  # acme.sh
    ("accounts", "certificates"),  # lego
)


def list_usual_client_folders(root: Path, client: str) -> list[Path]:
    """Return the existing folders that a client uses unless its command names another folder. Blocks."""
    return [path for pattern in _USUAL_FOLDERS_BY_CLIENT[client] for path in glob_readable(root, pattern)]


def glob_readable(folder: Path, pattern: str) -> list[Path]:
    """Return the paths below a folder that match a pattern. Unlike `Path.glob`, skip all unreadable folders."""
    return [folder / path for path in sorted(glob.glob(pattern, root_dir=folder))]  # noqa: PTH207


def find_client_references(sites: ServerSites, is_managed: Callable[[Path], bool]) -> Sequence[FileReference]:
    """Return the references into a client's folder, if any site has a certificate file that `is_managed`. Blocks.

    References that only the other TLS sites use are left out, because those sites may still belong to the client.
    """
    is_managed_by_block = {
        (site.block.path, site.block.start): any(map(is_managed, site.certificate_files)) for site in sites.tls
    }
    main_file = sites.main_file
    if main_file is None or not any(is_managed_by_block.values()):
        return []

    is_client_folder = cache(is_acme_client_folder)

    @cache  # all sites usually name the same files
    def is_client_file(path: Path) -> bool:
        return is_in_client_folder(path, main_file, is_client_folder)

    def is_needed(reference: FileReference) -> bool:
        block = reference.site_block
        return block is None or is_managed_by_block.get((block.path, block.start), True)

    return [reference for reference in sites.references if is_needed(reference) and is_client_file(reference.path)]


def is_acme_client_folder(folder: Path) -> bool:
    """Return True if a folder has the entries of certbot, acme.sh or lego, which may use any folder. Blocks."""
    return any(all(os.path.lexists(f"{folder}/{entry}") for entry in entries) for entries in _ENTRIES_OF_CLIENT_FOLDERS)


def is_in_client_folder(
    path: Path, main_file: Path, is_client_folder: Callable[[Path], bool] = is_acme_client_folder
) -> bool:
    """Return True if a path, or the file that it links to, is in the folder of certbot, acme.sh or lego. Blocks.

    A folder that has the web server's `main_file` doesn't count. For many paths, pass a cached `is_client_folder`.
    """
    folders = _list_parents(path) | _list_parents(os.path.realpath(path))
    return any(map(is_client_folder, folders - _list_parents(main_file)))


def _list_parents(path: Path | str) -> frozenset[Path]:
    return _list_folder_and_parents(os.path.dirname(path))  # noqa: PTH120 much faster


@lru_cache(_MAX_CACHED_FOLDERS)  # the files of all sites are in a few folders
def _list_folder_and_parents(folder: str) -> frozenset[Path]:
    path = Path(folder)
    return frozenset({path, *path.parents})
