"""The phrases of the agent's messages that the server recognizes. Never change a phrase.

A report that is too large to include its facts has only sentences, from which the server recovers the facts.
"""

from __future__ import annotations

from acme_manager.domain.hosts.facts import ManualStep

NO_LONGER_LISTED_ERROR = "the server no longer lists the certificate"
REMOVED_NAME_ERROR = "the certificate no longer has that name"
MISSING_CHAIN_WARNING = "sends the certificate without its intermediate CA certificate"
OLDER_VERSION_ERROR = "the server has an older version"
FAILED_RELOAD_ERROR = "services may still use an earlier version of the certificate"


def shorten_failed_reload(step: ManualStep) -> str:
    """Return only the cause and the fix of a failed reload, which all certificates with the same hook share."""
    return step.message.removeprefix(f"{step.certificate}: ").replace(f"{FAILED_RELOAD_ERROR}, because ", "")
