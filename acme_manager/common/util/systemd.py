"""Sends status notifications to systemd, if systemd started the process (sd_notify(3))."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import structlog

_log = structlog.get_logger(__name__)

_SEND_TIMEOUT_SECONDS = 1.0  # for systemd to read earlier messages
_MAX_LINE_CHARS = 900  # systemd drops a message of more than 4096 bytes
_START_EXTENSION_SECONDS = 60.0  # allowed until the next message, if a start exceeds TimeoutStartSec


def format_flag_change_hint(service: str) -> str:
    """Return the text that follows advice to set a flag: the file to edit, if packaged, and how to restart."""
    file = Path("/etc/default", service)
    return f" (FLAGS in {file}, then: systemctl restart {service})" if file.exists() else ", and restart this program"


class SystemdNotifier:
    """Reports the state of this process to systemd. Sends nothing if systemd did not start the process."""

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        self._state_directory = environ.get("STATE_DIRECTORY", "").partition(":")[0]
        self._is_ready = False
        self._is_reloading = False

    def __bool__(self) -> bool:
        return bool(self._address)

    def notify_starting(self, status: str) -> None:
        """Report what the start is waiting for, and extend the start timeout."""
        self._send_notification(f"STATUS={status}", f"EXTEND_TIMEOUT_USEC={_START_EXTENSION_SECONDS * 1e6:.0f}")

    def notify_running(self, status: str) -> None:
        """Report the status of the service. The first call also reports that the service is ready."""
        ready_lines = [] if self._is_ready else ["READY=1"]
        self._send_notification(*ready_lines, f"STATUS={status}")
        self._is_ready = True

    def notify_reloading(self) -> None:
        """Report that the configuration is being reloaded. `notify_reloaded` must follow."""
        if self._is_ready:
            self._is_reloading = True
            self._send_notification("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def notify_reloaded(self, error_text: str | None = None) -> None:
        """Report the end of a reload whose start was reported, and store `error_text` for the unit's ExecReload."""
        if self._is_reloading:
            self._is_reloading = False
            self._send_notification("READY=1")
            if self._state_directory and error_text is not None:
                with suppress(OSError):  # ExecReload then reports a timeout
                    Path(self._state_directory, "reload").write_text(error_text, encoding="utf-8")

    def notify_stopping(self) -> None:
        """Report that the service is stopping. No further notifications are sent."""
        self._send_notification("STOPPING=1", "STATUS=stopping")
        self._address = ""

    def _send_notification(self, *lines: str) -> None:
        if not self._address:
            return
        address = self._address
        text = "\n".join(" ".join(line.splitlines())[:_MAX_LINE_CHARS] for line in lines)
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket:
                notify_socket.settimeout(_SEND_TIMEOUT_SECONDS)
                notify_socket.sendto(text.encode(), f"\0{address[1:]}" if address.startswith("@") else address)
        except OSError as error:
            _log.warning(
                "can't send the service status to systemd; systemd may treat the service as not started or hung. "
                "Check NOTIFY_SOCKET and the unit's sandbox settings",
                socket=address,
                err=str(error),
            )
