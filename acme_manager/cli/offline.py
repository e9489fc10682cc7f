"""One-shot commands: `-cleanup.dry-run`, `-account.rollover` and `-notifications.test`.

Each command imports its own dependencies lazily, because together they are a large part of the server.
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

_LIMIT = 120.0


async def show_cleanup(config: Config, flags: Flags, _wanted: bool) -> None:
    """Print what a cleanup would do, and the totals. Raises StorageUnavailable, StorageDenied.

    Needs storage, but not the cluster. The dry run therefore doesn't know which certificates were revoked by earlier
    cycles, are used by hosts, or are being processed.
    """
    from acme_manager.domain.cleanup import CleanupAction, Decision
    from acme_manager.services.certificates.cleanup import CleanupReport, Secret, StorageSurvey, line_of, rules_of

    totals = CleanupReport(limit=0)

    async def print_cleanup_decisions(secret: Secret, decisions: list[Decision]) -> None:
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
        await survey.look(print_cleanup_decisions)
    summary = ", ".join(f"{number} to {action}" for action, number in totals.totals.items())
    print(f"{summary}. Nothing has been changed.")
    if totals.totals[CleanupAction.REVOKE]:
        print(
            "The real cleanup may revoke fewer certificates than this dry run shows: it skips certificates that are "
            "already revoked or still in use."
        )


async def roll_over(config: Config, flags: Flags, name: str) -> None:
    """Roll over an issuer's ACME account key, or complete an interrupted rollover.

    Raises ConfigInvalid if the issuer is not configured, and the errors of the ACME client.
    """
    from acme_manager.issuance.account_store import AccountPlace
    from acme_manager.issuance.issuer import open_issuer

    acme_names = [configured.name for configured in config.issuers.values() if configured.type == ACME]
    if name not in acme_names:
        raise wrong_flag("-account.rollover", f"must be an ACME issuer, not '{name}'{did_you_mean(name, acme_names)}")
    registry = CollectorRegistry()
    command = HostCommand(f"-account.rollover={name}", "issuer.roll_over", name)
    timeout_error = IssuerUnavailable(
        f"account key rotation at issuer '{name}' timed out after {_LIMIT:g} s; run the command again to complete "
        "the rotation"
    )
    with ending_after(_LIMIT, timeout_error):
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
    """Send a test notification to a receiver and print the result. Raises NotFound, MessageFailed, ConfigInvalid."""
    from acme_manager.dns.credentials import Secrets
    from acme_manager.notifiers.send import MessageFailed
    from acme_manager.services.notifications.notifier import Notifier
    from acme_manager.services.settings import Settings

    registry = CollectorRegistry()
    storage = None
    async with AsyncExitStack() as stack:
        secret_settings = (
            value for receiver in config.common.notifications for value in (receiver.to, receiver.signing_secret)
        )
        if any(str(value).startswith("vault:") for value in secret_settings):
            storage = await stack.enter_async_context(open_storage(config, flags, registry))
        attempt = await Notifier(registry, Settings(config), Secrets(storage), SystemClock()).test(name, "This command")
    if attempt.error:
        raise MessageFailed(f"the test notification for '{name}' was not sent: {attempt.error}")
    message = f"the test notification for '{name}' was accepted" + (
        f", but: {attempt.warning}" if attempt.warning else ""
    )
    if not attempt.everybody:
        raise MessageFailed(message)
    print(message)
