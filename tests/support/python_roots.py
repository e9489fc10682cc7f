"""Makes Python trust the roots of a test's machine, as the system's Python does.

A portable build of Python, such as conda-forge's, has an OpenSSL with a trust store of its own.
"""

from __future__ import annotations

import ssl
from pathlib import Path

_SYSTEM_FOLDER = Path("/etc/ssl/certs")
_SYSTEM_FILE = _SYSTEM_FOLDER / "ca-certificates.crt"


def list_trust_store_mounts(folder: Path) -> list[tuple[Path, Path]]:
    """Return the source and the target of each bind mount that a machine needs. The sources are created in `folder`."""
    paths = ssl.get_default_verify_paths()
    roots_file = Path(paths.openssl_cafile)
    if roots_file.resolve() == _SYSTEM_FILE:
        return []
    links = folder / "python-ssl"
    links.mkdir()
    (links / roots_file.name).symlink_to(_SYSTEM_FILE)
    (links / Path(paths.openssl_capath).name).symlink_to(_SYSTEM_FOLDER)
    (links / "openssl.cnf").symlink_to(_SYSTEM_FOLDER.with_name("openssl.cnf"))
    return [(links, roots_file.parent)]
