"""Decides which root certificates a host trusts, so that a restore of the server can't undo a root rotation.

A restored server offers the roots from the time of its backup. The agent therefore remembers every root that the server
has ever listed as retired, and keeps a root that the server has lost.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from datetime import datetime

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.domain.private_ca.retired_root import RetiredRoot


@attrs.frozen(kw_only=True)
class RootSelection:
    """The roots to trust, and how they differ from the server's. `has_lost_root` is True if the server lacks one."""

    roots: Sequence[x509.Certificate]
    has_lost_root: bool
    problems: Sequence[str]


def select_roots(
    issuer: str,
    *,
    offered: Sequence[x509.Certificate],
    installed: Sequence[x509.Certificate],
    retired_on_server: Sequence[RetiredRoot],
    ever_retired: Set[str],
    now: datetime,
) -> RootSelection:
    """Select the roots of an issuer. `ever_retired` has the fingerprints of all roots that are or were retired.

    A root that the server neither offers nor has retired counts as lost if the server knows a root that is at least as
    old, or offers only expired roots. Otherwise, an administrator has removed the root from the PKI engine, or has
    replaced the whole CA.
    """
    revived = [root for root in offered if _compute_fingerprint(root) in ever_retired]
    known_start_times = [root.not_valid_before_utc for root in offered]
    known_start_times += [root.not_before for root in retired_on_server if root.not_before]
    is_offer_expired = bool(offered) and all(root.not_valid_after_utc <= now for root in offered)
    lost = [
        root
        for root in installed
        if root not in offered
        and _compute_fingerprint(root) not in ever_retired
        and root.not_valid_after_utc > now
        and (is_offer_expired or any(start <= root.not_valid_before_utc for start in known_start_times))
    ]
    problems = [
        "the server offers a root that was retired, probably after a restore, so this host doesn't trust the root. "
        "Create a new root, and retire the old root again: acme-manager issuer retire-root "
        f"{issuer} {_compute_fingerprint(root)} --force"
        for root in revived
    ]
    problems += [
        "the server has lost a root, probably in a restore, so this host keeps the root and its CRLs. Renew the "
        "certificates under that root before these CRLs expire, then run: acme-manager issuer retire-root "
        f"{issuer} {_compute_fingerprint(root)} --lost"
        for root in lost
    ]
    accepted = [root for root in offered if root not in revived]
    return RootSelection(roots=[*accepted, *lost], has_lost_root=bool(lost), problems=problems)


def _compute_fingerprint(root: x509.Certificate) -> str:
    return root.fingerprint(SHA256()).hex()
