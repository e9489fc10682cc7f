"""Lets synchronous validation ask for an approval, and stores the approval request before the caller is told."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from acme_manager.common.errors import ApprovalPending, ApprovalRequired


class ApprovalRequestDue(ApprovalRequired):
    """A name needs an approval, which `send` requests. Outside `sending_approval_requests`, this is a plain refusal."""

    def __init__(self, message: str, name: str, send: Callable[[], Awaitable[ApprovalPending]]) -> None:
        super().__init__(message, name)
        self.send = send


@asynccontextmanager
async def sending_approval_requests() -> AsyncIterator[None]:
    """As the leader, send the approval requests that the block finds to be due, and then raise ApprovalPending.

    Otherwise nothing waits, so the block's checks still hold afterwards. Also raises NameNotAllowed and Unavailable.
    """
    try:
        yield
    except ApprovalRequestDue as due:
        send = due.send
    else:
        return
    raise await send()
