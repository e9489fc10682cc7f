"""Runs a step for several certificates with one reload, so that a certificate that fails holds back no other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from acme_manager.agent.setup.apply.model import CertificateProgress, Output
from acme_manager.agent.setup.transaction.interruption import Interruption, defer_interruption
from acme_manager.common.errors import AcmeManagerError

_Progress = TypeVar("_Progress", bound=CertificateProgress)


def run_step(
    step: Callable[[Sequence[_Progress], Interruption], Sequence[str]], results: Sequence[_Progress], output: Output
) -> None:
    """Run a step for all certificates at once, and after a failure for each certificate alone. Raises Interrupted.

    The step changes the host for all of its certificates, or for none, and returns the lines to print.
    """
    with defer_interruption() as interruption:
        try:
            output(step(results, interruption))
            interruption.check()
        except (AcmeManagerError, OSError) as error:
            interruption.stop_if_requested(error)
            reason = str(error)
        else:
            return
    if len(results) == 1:
        results[0].failure = reason
        return
    output([reason, "Repeating this step for each certificate alone..."])
    for result in results:
        if not result.failure:
            run_step(step, [result], output)
