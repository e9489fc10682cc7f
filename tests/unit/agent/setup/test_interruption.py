"""The signals that programs inherit from a rollback."""

from __future__ import annotations

import signal

import pytest

from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command


def test_program_from_a_rollback_survives_the_terminal_but_can_be_stopped() -> None:
    with defer_interruption() as interruption:
        interruption.ignore()
        run_host_command(["sh", "-c", "kill -INT $$; kill -HUP $$"])
        with pytest.raises(HostCommandFailed, match=f"exit code {-signal.SIGTERM}"):
            run_host_command(["sh", "-c", "kill -TERM $$"])
