"""Receivers for notifications: a mail server and a webhook, in the test's own process."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from email import message_from_bytes
from email.header import decode_header, make_header
from email.message import Message
from functools import partial
from typing import Any

import attrs
import trio

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.notifiers.send import compute_webhook_signature
from tests.support.faults import HungUp, Reply, Request, faulty_server
from tests.support.program import LOOPBACK
from tests.support.tls import server_context

SECRET = "whsec_c2VjcmV0IG9mIHRoZSB0ZXN0"
_ID = re.compile(r"^Notification ID: (\S+)", re.MULTILINE)


@attrs.define(eq=False)
class Mailbox:
    """Records notifications. `mails` and `posts` are titles and IDs in order of arrival.

    `letters` are the mails with their recipients. `answers` overrides SMTP replies by command prefix.
    """

    smtp: int = 0
    smtps: int = 0  # TLS from the start
    hook: str = ""
    mails: list[tuple[str, str]] = attrs.field(factory=list)
    posts: list[tuple[str, str]] = attrs.field(factory=list)
    post_bodies: list[str] = attrs.field(factory=list)
    letters: list[tuple[list[str], Message]] = attrs.field(factory=list)
    answers: dict[str, str] = attrs.field(factory=dict)
    heard: list[str] = attrs.field(factory=list)
    refused: str = "-"  # posts with this title prefix are rejected
    unheard: str = "-"  # messages with this title prefix arrive, but are never acknowledged

    @property
    def receivers(self) -> list[dict[str, Any]]:
        """Return `common.notifications` with both receivers, for alerts that last a second."""
        mail = f"mailto://127.0.0.1:{self.smtp}?from=acme@example.com&to=operations@example.com&mode=insecure"
        return [
            {"name": "mail", "to": mail, "after": "1s"},
            {"name": "hook", "to": self.hook, "signing_secret": SECRET, "after": "1s"},
        ]

    def told(self, *about: str) -> list[dict[str, int]]:
        """Count distinct notifications by title, for mail and for the webhook, if the title has one of these words."""
        matching = (
            {message for message in sent if any(word in message[0] for word in about)}
            for sent in (self.mails, self.posts)
        )
        return [dict(Counter(title for title, _ in messages)) for messages in matching]

    async def take_mail(self, stream: trio.abc.Stream) -> None:
        """Receive mail with a minimal subset of SMTP."""
        with suppress(trio.BrokenResourceError):
            await stream.send_all(b"220 here\r\n")
            text, to, in_mail = b"", list[str](), False
            while part := await stream.receive_some(65536):
                text += part
                if in_mail and text.endswith(b"\r\n.\r\n"):
                    self.mails.append(_read_mail(text))
                    self.letters.append((to, message_from_bytes(text)))
                    if self.mails[-1][0].startswith(self.unheard):
                        return
                    answer, to = "250 fine", []
                elif in_mail or not text.endswith(b"\r\n"):
                    continue
                else:
                    self.heard.append(text.decode(errors="replace").strip())
                    answer = self._answer(self.heard[-1])
                    if self.heard[-1].upper().startswith("RCPT") and answer.startswith("250"):
                        to.append(self.heard[-1].partition("<")[2].partition(">")[0])
                in_mail, text = answer.startswith("354"), b""
                await stream.send_all(f"{answer}\r\n".encode())
                if answer.startswith("220"):
                    stream = trio.SSLStream(stream, server_context(), server_side=True)

    def _answer(self, line: str) -> str:
        replies = {"DATA": "354 go on", "AUTH": "235 welcome", "STARTTLS": "220 begin"} | self.answers
        return next((replies[prefix] for prefix in replies if line.upper().startswith(prefix.upper())), "250 fine")

    async def take_post(self, request: Request) -> Reply:
        """Receive one webhook request, and check its signature."""
        headers = {name.lower().decode(): value.decode() for name, value in request.headers}
        id, at = headers["webhook-id"], int(headers["webhook-timestamp"])
        assert headers["webhook-signature"] == compute_webhook_signature(SECRET, id, at, request.body)
        title = json.loads(request.body)["data"]["title"]
        if title.startswith(self.refused):
            return Reply(status=413)
        self.posts.append((title, id))
        self.post_bodies.append(request.body.decode())
        if title.startswith(self.unheard):
            raise HungUp
        return Reply(status=204)


def _read_mail(text: bytes) -> tuple[str, str]:
    mail = message_from_bytes(text)
    bodies = [part.get_payload(decode=True) for part in mail.walk() if part.get_content_type() == "text/plain"]
    title = str(make_header(decode_header(mail["Subject"]))).removeprefix("ACME Manager: ")
    match = _ID.search(bodies[0].decode())
    assert match, bodies
    return title, match[1]


@asynccontextmanager
async def mailbox() -> AsyncIterator[Mailbox]:
    """Start the mail server and the webhook on free loopback ports."""
    box = Mailbox()
    (plain,), (secure,) = [await trio.open_tcp_listeners(0, host=LOOPBACK) for _ in range(2)]
    box.smtp, box.smtps = (listener.socket.getsockname()[1] for listener in (plain, secure))
    async with (
        faulty_server(box.take_post) as hook,
        run_in_background(
            partial(trio.serve_listeners, box.take_mail, [plain, trio.SSLListener(secure, server_context())])
        ),
    ):
        box.hook = f"{hook.url}/hook"
        yield box
