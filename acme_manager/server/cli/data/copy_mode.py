"""Checks that the settings of a test copy, which usually come from a production node, don't lead to production."""

from __future__ import annotations

import os

from acme_manager.common.config.model import Config, Flags
from acme_manager.common.errors import make_setting_error
from acme_manager.common.util.service_manager import KUBERNETES_HOST_VARIABLE
from acme_manager.server.ring.seeds import parse_seeds_from_flags


def require_isolated_test_copy(config: Config, flags: Flags) -> None:
    """Raise ConfigInvalid if a test copy would contact other nodes, or run a command with production's credentials."""
    if not config.common.test_copy:
        return
    conflicts: dict[str, object] = {
        "common.ring_members": config.common.ring_members,
        "--account.rollover": flags.account_rollover,
        "--dns.check": flags.dns_check,
        "--notifications.test": flags.notifications_test,
    }
    if KUBERNETES_HOST_VARIABLE not in os.environ:  # the chart names only the pods of the same release
        conflicts["--ring.join-members"] = parse_seeds_from_flags(flags)
        conflicts["storage.embedded.members"] = config.embedded.members if config.embedded else None
    names = [name for name, value in conflicts.items() if value]
    if names:
        raise make_setting_error(
            "common.test_copy", f"a test copy must not contact production: remove {' and '.join(names)}"
        )
