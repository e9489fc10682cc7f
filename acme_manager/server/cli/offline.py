"""One-shot commands: `--cleanup.dry-run`, `--account.rollover` and `--notifications.test`.

Each command imports its own dependencies lazily, because together they are a large part of the server.
"""

from __future__ import annotations

from contextlib import AsyncExitStack

import structlog
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import ACME, Config, Flags
from acme_manager.common.errors import IssuerUnavailable, make_flag_error
from acme_manager.common.storage.keys import ACCOUNT
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.audit.outbox import AuditedCommand, audit_command
from acme_manager.server.services.issuer_settings.record import read_complete_config
from acme_manager.server.services.runtime.storage import open_storage
from acme_manager.server.storage_upgrade.commands import require_converted_storage

_ROLLOVER_TIMEOUT_SECONDS = 120.0


async def show_cleanup(config: Config, flags: Flags, _flag_value: bool) -> None:
    """Print what a cleanup would do, and the totals. Raises StorageUnavailable, StorageDenied.

    Needs storage, but not the cluster. The dry run therefore doesn't know which certificates were revoked by earlier
    cycles, are in use, or are being processed.
    """
    from acme_manager.domain.certificates.cleanup import CleanupAction, CleanupDecision
    from acme_manager.server.services.certificates.cleanup import (
        CleanupReport,
        CleanupScanner,
        ScannedSecret,
        build_cleanup_line,
        cleanup_rules_from_flags,
    )
    from acme_manager.server.services.impact.model import VersionUsage

    totals = CleanupReport(limit=0)

    async def assume_unused(_id: object) -> VersionUsage:
        return VersionUsage()

    async def print_cleanup_decisions(secret: ScannedSecret, decisions: list[CleanupDecision]) -> None:
        await totals.found(secret, decisions)
        for decision in decisions:
            if decision.action is not CleanupAction.KEEP or flags.log_level == "debug":
                print(str(build_cleanup_line(secret, decision)))

    async with open_storage(config, flags, CollectorRegistry()) as storage:
        config = await read_complete_config(storage, config)
        survey = CleanupScanner(
            storage=storage,
            clock=SystemClock(),
            get_rules=lambda: cleanup_rules_from_flags(flags, config.issuers),
            is_revoked=lambda _serial, _issuers: False,
            find_usage=assume_unused,
            certificate_prefix=config.vault.certificate_prefix,
            token_prefix=config.vault.token_prefix,
        )
        await survey.scan_secrets(print_cleanup_decisions)
    summary = ", ".join(f"{number} to {action}" for action, number in totals.totals.items())
    print(f"{summary}. Nothing has been changed.")
    if totals.totals[CleanupAction.REVOKE]:
        print(
            "The real cleanup may revoke fewer certificates than this dry run shows: it skips certificates that are "
            "already revoked or still in use."
        )


async def roll_over(config: Config, flags: Flags, issuer_name: str) -> None:
    """Roll over an issuer's ACME account key, or complete an interrupted rollover.

    Raises ConfigInvalid if the issuer is not configured, and the errors of the ACME client.
    """
    from acme_manager.server.issuance.account_store import AccountStorageLocation
    from acme_manager.server.issuance.issuer import open_acme_issuer

    if issuer_name not in config.issuers and not config.common.issuers_from_file_only:
        async with open_storage(config, flags, CollectorRegistry()) as storage:
            config = await read_complete_config(storage, config)
    acme_names = [configured.name for configured in config.issuers.values() if configured.type == ACME]
    if issuer_name not in acme_names:
        raise make_flag_error(
            "--account.rollover",
            f"must be an ACME issuer, not '{issuer_name}'{format_did_you_mean(issuer_name, acme_names)}",
        )
    registry = CollectorRegistry()
    command = AuditedCommand(
        f"-account.rollover={issuer_name}",  # with a single dash, so that filters for the entry's actor keep matching
        "issuer.roll_over",
        Ref(kind=ObjectKind.ISSUER, name=issuer_name),
    )
    timeout_error = IssuerUnavailable(
        f"account key rotation at issuer '{issuer_name}' timed out after {_ROLLOVER_TIMEOUT_SECONDS:g} s; run the "
        "command again to complete the rotation"
    )
    with raise_on_timeout(_ROLLOVER_TIMEOUT_SECONDS, timeout_error):
        async with (
            open_storage(config, flags, registry) as storage,
            open_acme_issuer(
                config.issuers[issuer_name],
                config.common,
                config.environ,
                registry,
                SystemClock(),
                AccountStorageLocation(storage, ACCOUNT.build_path(config.vault.certificate_prefix, issuer_name)),
            ) as issuer,
            audit_command(config.vault, command),
        ):
            await require_converted_storage(storage, config.vault.certificate_prefix)
            await issuer.accounts.rotate_account_key()
    structlog.get_logger(__name__).info("account key rolled over", issuer=issuer_name)


async def send_test(config: Config, flags: Flags, receiver_name: str) -> None:
    """Send a test notification to a receiver and print the result. Raises NotFound, MessageFailed, ConfigInvalid."""
    from acme_manager.server.dns.credentials import DnsCredentialsReader
    from acme_manager.server.notifiers.send import NotificationFailed
    from acme_manager.server.services.monitoring.notifications.notifier import Notifier
    from acme_manager.server.services.settings import Settings

    registry = CollectorRegistry()
    storage = None
    async with AsyncExitStack() as stack:
        secret_settings = (
            value for receiver in config.common.notifications for value in (receiver.to, receiver.signing_secret)
        )
        if any(str(value).startswith("vault:") for value in secret_settings):
            storage = await stack.enter_async_context(open_storage(config, flags, registry))
        attempt = await Notifier(
            registry, Settings(config), DnsCredentialsReader(storage), SystemClock()
        ).send_test_message(receiver_name, "This command")
    if attempt.error:
        raise NotificationFailed(f"the test notification for '{receiver_name}' was not sent: {attempt.error}")
    message = f"the test notification for '{receiver_name}' was accepted" + (
        f", but: {attempt.warning}" if attempt.warning else ""
    )
    if not attempt.reached_all:
        raise NotificationFailed(message)
    print(message)
