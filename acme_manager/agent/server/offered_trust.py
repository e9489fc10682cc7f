"""The trust bundle of a private CA, as the server sends it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import attrs

from acme_manager.domain.private_ca.retired_root import RetiredRoot


@attrs.frozen(kw_only=True)
class OfferedTrust:
    """The roots, intermediates and CRLs in PEM, and the roots that must not be trusted again."""

    roots_pem: str
    crl_bundle: str
    retired_roots: Sequence[RetiredRoot] = ()
    intermediates_pem: str = ""

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> OfferedTrust:
        """Parse the server's response. Raises KeyError, TypeError, ValueError."""
        retired_roots = [
            RetiredRoot(
                fingerprint=str(root["fingerprint"]),
                not_before=datetime.fromisoformat(root["not_before"]) if root.get("not_before") else None,
            )
            for root in document["retired_roots"]
        ]
        return cls(
            roots_pem=str(document["roots"]),
            crl_bundle=str(document["revoked"]),
            retired_roots=retired_roots,
            intermediates_pem=str(document["intermediates"]),
        )
