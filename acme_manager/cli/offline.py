"""Commands that do one thing and then end: `-cleanup.dry-run`, `-account.rollover` and `-notifications.test`.

Each imports what it needs alone: together, that is a good part of the server.
"""

from __future__ import annotations

from contextlib import AsyncExitStack

import structlog
from prometheus_client import CollectorRegistry

from acme_manager.config.model import ACME, Config, Flags
from acme_manager.domain.confusables import did_you_mean
from acme_manager.errors import IssuerUnavailable, wrong_flag
from acme_manager.services.audit.outbox import HostCommand, noted
from acme_manager.services.runtime.storage import open_storage
from acme_manager.storage.keys import ACCOUNT
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import ending_after

_LIMIT = 120.0  # seconds


async def show_cleanup(config: Config, flags: Flags, _wanted: bool) -> None:
    """Print the decisions and their totals. Raises StorageUnavailable, StorageDenied.

    Needs storage, but not the ring. Without the ring it is unknown what earlier cycles have revoked, what
    hosts use, and which certificates are being worked on.
    """
    from acme_manager.domain.cleanup import CleanupAction, Decision
    from acme_manager.services.certificates.cleanup import CleanupReport, Secret, StorageSurvey, line_of, rules_of

    totals = CleanupReport(limit=0)

    async def found(secret: Secret, decisions: list[Decision]) -> None:
        await totals.found(secret, decisions)
        for decision in decisions:
            if decision.action is not CleanupAction.KEEP or flags.log_level == "debug":
                print(str(line_of(secret, decision)))

    async with open_storage(config, flags, CollectorRegistry()) as storage:
        survey = StorageSurvey(
            storage=storage,
            clock=SystemClock(),
            rules=lambda: rules_of(flags, config.issuers),
            revoked=lambda _serial, _issuers: False,
            on_hosts=lambda _id: frozenset(),
            certificate_prefix=config.vault.certificate_prefix,
            token_prefix=config.vault.token_prefix,
        )
        await survey.look(found)
    sums = ", ".join(f"{number} to {action}" for action, number in totals.totals.items())
    print(f"{sums}. Nothing has been changed.")
    if totals.totals[CleanupAction.REVOKE]:
        print(
            "The real cleanup may revoke fewer certificates than this dry run shows: it skips certificates that are "
            "already revoked or still in use."
        )


async def roll_over(config: Config, flags: Flags, name: str) -> None:
    """Roll the account key over; this also completes an interrupted roll-over.

    Raises ConfigInvalid if the issuer is not configured, and what the CA's client raises.
    """
    from acme_manager.issuance.account_store import AccountPlace
    from acme_manager.issuance.issuer import open_issuer

    if name not in (known := [one.name for one in config.issuers.values() if one.type == ACME]):
        raise wrong_flag("-account.rollover", f"must be an ACME issuer, not '{name}'{did_you_mean(name, known)}")
    registry, command = CollectorRegistry(), HostCommand(f"-account.rollover={name}", "issuer.roll_over", name)
    slow = IssuerUnavailable(
        f"account key rotation at issuer '{name}' timed out after {_LIMIT:g} s; run the command again to complete "
        "the rotation"
    )
    with ending_after(_LIMIT, slow):
        async with (
            open_storage(config, flags, registry) as storage,
            open_issuer(
                config.issuers[name],
                config.common,
                config.environ,
                registry,
                SystemClock(),
                AccountPlace(storage, ACCOUNT.at(config.vault.certificate_prefix, name)),
            ) as issuer,
            noted(config.vault, command),
        ):
            await issuer.accounts.roll_over()
    structlog.get_logger(__name__).info("account key rolled over", issuer=name)


async def send_test(config: Config, flags: Flags, name: str) -> None:
    """Send a receiver a test message, and print that it was accepted. Raises NotFound, MessageFailed, ConfigInvalid."""
    from acme_manager.dns.credentials import Secrets
    from acme_manager.notifiers.send import MessageFailed
    from acme_manager.services.notifications.notifier import Notifier
    from acme_manager.services.runtime.settings import Settings

    registry = CollectorRegistry()
    storage = None
    async with AsyncExitStack() as stack:
        stored = (value for one in config.common.notifications for value in (one.to, one.signing_secret))
        if any(str(value).startswith("vault:") for value in stored):
            storage = await stack.enter_async_context(open_storage(config, flags, registry))
        attempt = await Notifier(registry, Settings(config), Secrets(storage), SystemClock()).test(name, "This command")
    if attempt.error:
        raise MessageFailed(f"the test notification for '{name}' was not sent: {attempt.error}")
    said = f"the test notification for '{name}' was accepted" + (f", but: {attempt.warning}" if attempt.warning else "")
    if not attempt.everybody:
        raise MessageFailed(said)
    print(said)
