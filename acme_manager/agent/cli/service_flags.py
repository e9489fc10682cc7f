"""The flags of the `acme-manager-client service` commands."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from acme_manager.agent.setup.targets.dialogue import declare_question_flags
from acme_manager.common.config.flag_types import flag, flag_group


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ServiceFlags:
    """The flags of all `service` commands."""

    root: str = flag("root", "/", "Use the agent's files below this directory instead of /, for testing.", common=False)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ServiceListFlags(ServiceFlags):
    """The flags of `service list`."""

    json: bool = flag("json", False, "Print JSON instead of text.")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ServiceEditFlags(ServiceFlags):
    """The flags of the commands that print a plan."""

    yes: bool = flag("yes", False, "Make the changes without asking for confirmation.")
    dry_run: bool = flag("dry-run", False, "Print the plan, and change nothing.")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ServiceChangeFlags(ServiceEditFlags):
    """The flags of `service update`."""

    certificate: str = flag("certificate", "", "Switch to this certificate of the host, by its name or domain.")
    answers: Mapping[str, str] = flag_group("", declare_question_flags())


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ServiceRemoveFlags(ServiceEditFlags):
    """The flags of `service remove`."""

    force: bool = flag(
        "force", False, "Go back even to a certificate that clients reject, or while a service reads the files."
    )
