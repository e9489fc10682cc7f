"""What a program tells systemd, if that has started it: the messages of sd_notify(3)."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import structlog

_log = structlog.get_logger(__name__)

_PATIENCE = 1.0  # seconds for systemd to read earlier messages
_LONGEST_LINE = 900  # characters; systemd drops a message of more than 4096 bytes
_MORE_TIME = 60.0  # seconds until the next message at the latest, while a start takes longer than TimeoutStartSec


def how_to_apply(service: str) -> str:
    """Return what follows the advice to set a flag: in which file our packages have it, and what applies it."""
    file = Path("/etc/default", service)
    return f" (FLAGS in {file}, then: systemctl restart {service})" if file.exists() else ", and restart this program"


class Systemd:
    """The service manager of this process. Nothing is sent if there is none."""

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        self._state = environ.get("STATE_DIRECTORY", "").partition(":")[0]
        self._ready = self._reloading = False

    def __bool__(self) -> bool:
        return bool(self._address)

    def starting(self, status: str) -> None:
        """Say what the start waits for, and that it goes on."""
        self._tell(f"STATUS={status}", f"EXTEND_TIMEOUT_USEC={_MORE_TIME * 1e6:.0f}")

    def running(self, status: str) -> None:
        """Say how the service does and, the first time, that it is ready."""
        self._tell(*([] if self._ready else ["READY=1"]), f"STATUS={status}")
        self._ready = True

    def reloading(self) -> None:
        """Say that the configuration is being read again. `reloaded` has to follow."""
        if self._ready:
            self._reloading = True
            self._tell("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def reloaded(self, trouble: str | None = None) -> None:
        """Say that this is done, if anybody has been told of it, and leave what is wrong for the unit's ExecReload."""
        if self._reloading:
            self._reloading = False
            self._tell("READY=1")
            if self._state and trouble is not None:
                with suppress(OSError):  # ExecReload then says that it has waited in vain
                    Path(self._state, "reload").write_text(trouble, encoding="utf-8")

    def stopping(self) -> None:
        """Say that the service stops, as the last thing."""
        self._tell("STOPPING=1", "STATUS=stopping")
        self._address = ""

    def _tell(self, *lines: str) -> None:
        if not self._address:
            return
        name = self._address
        text = "\n".join(" ".join(line.splitlines())[:_LONGEST_LINE] for line in lines)
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                channel.settimeout(_PATIENCE)
                channel.sendto(text.encode(), f"\0{name[1:]}" if name.startswith("@") else name)
        except OSError as error:
            _log.warning(
                "can't send the service status to systemd; systemd may treat the service as not started or hung. "
                "Check NOTIFY_SOCKET and the unit's sandbox settings",
                socket=name,
                err=str(error),
            )
