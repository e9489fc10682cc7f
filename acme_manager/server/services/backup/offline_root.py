"""Warns that a restore has reverted the CRL of an offline root, which only the root's own tool can recreate."""

from __future__ import annotations

import structlog

from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.keys import PRIVATE_CA
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK

_log = structlog.get_logger(__name__)


async def warn_about_restored_root_crl(storage: Storage, prefix: str) -> None:
    """Log a warning if the built-in CA has an imported CRL. A damaged record must not fail the restore."""
    record = (await storage.get(PRIVATE_CA.build_path(prefix))).value
    if record and CRL_PEM_BLOCK.search(str(record.get("pem"))):
        _log.warning(
            "the restored CRL of the offline root lacks any later revocations, so services may admit revoked clients. "
            "Once the server runs, import the root's current CRL with 'acme-manager-server storage ca-signed FILE'"
        )
