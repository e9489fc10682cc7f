"""Builds lists of Raft servers from a short notation."""

from __future__ import annotations

from acme_manager.server.embedded_storage.decisions import RaftServer

STATUS_BY_LETTER = {"l": "leader", "v": "voter", "n": "non-voter"}


def build_servers(letters: str) -> list[RaftServer]:
    """Return a server for each letter of STATUS_BY_LETTER. Upper case means healthy, and the ID is the position."""
    return [
        RaftServer(
            id=str(index), address=f"{index}:8201", status=STATUS_BY_LETTER[code.lower()], healthy=code.isupper()
        )
        for index, code in enumerate(letters)
    ]
