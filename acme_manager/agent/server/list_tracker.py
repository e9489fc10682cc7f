"""Tracks the server's certificate list between runs, so that the agent can wait for a change."""

from __future__ import annotations

from collections.abc import Collection

import trio

from acme_manager.domain.certificates.certificate import Certificate, compute_certificates_digest

_MAX_FOLLOWED_NAMES_CHARS = 3000  # in one request; proxies accept about 8000


class ServerListTracker:
    """Remembers the digest of the server's certificate list as the agent last read it, to detect changes."""

    def __init__(self) -> None:
        self.digest = ""  # of the followed certificates; empty, matching no list, until the first read
        self.followed: tuple[str, ...] = ()  # names in the server's notation; empty: all certificates
        self.next_read = trio.Event()  # set when the agent next reads the list

    def record_list_read(self, certificates: Collection[Certificate], followed: Collection[str] | None = None) -> None:
        """Record that the agent has read the server's list; `certificates` must be the complete list.

        `followed` has the names, or `issuer/domain`, of the certificates that the agent manages; None means all.
        """
        if followed and sum(map(len, followed)) < _MAX_FOLLOWED_NAMES_CHARS:
            self.followed = tuple(sorted(followed))
            self.digest = compute_certificates_digest(
                certificate for certificate in certificates if certificate.key.partition("/")[2] in followed
            )
        else:
            self.followed = ()
            self.digest = compute_certificates_digest(certificates)
        self.next_read.set()
        self.next_read = trio.Event()
