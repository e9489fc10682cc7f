"""Defers the signals that would end `setup`, so that no change is left half done. A person's edit also ends `setup`."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from acme_manager.common.errors import AcmeManagerError

_TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGHUP)
_SIGNALS = (*_TERMINAL_SIGNALS, signal.SIGTERM)


class Interrupted(AcmeManagerError):
    """The user or the system has asked `setup` to stop."""


class InterruptedByEdit(Interrupted):
    """A person or another program has changed a web server's file, so the rest of the plan is outdated."""


class Interruption:
    """Remembers a signal until the next point at which the work can be rolled back."""

    def __init__(self) -> None:
        self.has_edit = False
        self._has_signal = False  # stays set after `ignore`
        self._signal_name = ""

    def record(self, number: int, _frame: object) -> None:
        """Handle a signal."""
        self._has_signal = True
        self._signal_name = signal.Signals(number).name

    def record_edit(self) -> None:
        """Note that someone else has changed a file of the current step."""
        self.has_edit = True

    def stop_if_requested(self, failure: Exception) -> None:
        """Raise Interrupted with the message of a failed step, unless the command may continue after that failure."""
        if self._has_signal:
            raise Interrupted(str(failure)) from None
        if self.has_edit:
            raise InterruptedByEdit(str(failure)) from None

    def check(self) -> None:
        """Raise Interrupted if a signal has arrived."""
        if self._signal_name:
            raise Interrupted(f"the command was interrupted by {self._signal_name}")

    def ignore(self) -> None:
        """Ignore the signals from now on. A terminal's signals reach child processes too, which inherit SIG_IGN."""
        for number in _TERMINAL_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        # Without systemd, a reload starts the new HAProxy as a child, which SIGTERM must still be able to stop.
        signal.signal(signal.SIGTERM, lambda _number, _frame: None)
        self._signal_name = ""


@contextmanager
def defer_interruption() -> Iterator[Interruption]:
    """Only record signals during the block. A signal that is ignored, as with `nohup`, stays ignored."""
    interruption = Interruption()
    handlers = {number: signal.getsignal(number) for number in _SIGNALS}
    try:
        for number, handler in handlers.items():
            if handler is not signal.SIG_IGN:
                signal.signal(number, interruption.record)
        yield interruption
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
