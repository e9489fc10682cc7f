"""The interface between the install command and the setup of one group of targets."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

import attrs

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.domain.targets.model import Target


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TargetRequest:
    """The input for planning a target's setup. Planning precedes the enrollment, and changes nothing."""

    target: Target
    dialogue: TargetDialogue
    host: HostEnroller
    enrollment: HostEnrollment
    entry: EnrolledEntry
    existing_key: str = ""  # of the service or destination to change; empty: the answers tell whether one exists
    replaces_certificate: bool = False  # the existing service or destination may have another certificate
    is_install: bool = True  # False: `service update`, which reloads or delivers only if a change needs that


@attrs.frozen(kw_only=True)
class TargetResult:
    """The lines that end the command's output. Unless the setup `is_complete`, the user has to act and retry."""

    lines: Sequence[str]
    is_complete: bool
    notes: Sequence[str] = ()  # printed before the result


class TargetPlan(Protocol):
    """The changes that connect an installed certificate to a target."""

    @property
    def key(self) -> str:
        """The key of the service, or the name of the destination, after the change."""

    @property
    def summary(self) -> Sequence[str]:
        """The lines that describe the changes, before the user confirms them."""

    @property
    def own_files(self) -> Sequence[Path]:
        """The text files that `apply` may write besides the agent's configuration. Errors and undo revert them."""

    def apply(self, interruption: Interruption) -> TargetResult:
        """Make and verify the changes. The certificate's entry and files exist. Raises AcmeManagerError and OSError."""
