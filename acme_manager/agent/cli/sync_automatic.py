"""`sync` on a host with automatic sync, and the flags `--automatic`, `--no-automatic` and `--automatic-run`."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial

import attrs

from acme_manager.agent.automatic_sync.settings import AutomaticSyncSettings, load_settings
from acme_manager.agent.automatic_sync.state import record_manual_sync
from acme_manager.agent.cli.setup_dialogue import NOTHING_CHANGED, print_lines
from acme_manager.agent.cli.sync_flags import SyncFlags
from acme_manager.agent.cli.sync_output import describe_notices
from acme_manager.agent.cli.sync_steps import sync_host
from acme_manager.agent.setup.apply.model import Unlock
from acme_manager.agent.setup.automatic.runner import AutomaticRun
from acme_manager.agent.setup.automatic.switch import describe_automatic_sync, turn_off, turn_on
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.sync.runner import HostSync, SyncResult
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.hosts.automatic_sync import AUTOMATIC_SYNC_COMMAND
from acme_manager.domain.hosts.sites import SYNC_COMMAND


def run_automatic_command(host: HostEnroller, flags: SyncFlags, options: SyncOptions, unlock: Unlock) -> SyncResult:
    """Run the command that the flags select, while holding the journal's lock. Raises AcmeManagerError and OSError."""
    if flags.no_automatic:
        return _turn_off(host, is_dry_run=flags.dry_run)
    if flags.automatic:
        return _turn_on(host, flags, unlock)
    settings = load_settings(host.places.config)
    if settings is None:
        print(f"Automatic sync is off. To turn it on, run `{AUTOMATIC_SYNC_COMMAND}`.")
        return SyncResult()
    if flags.automatic_run:
        return _run(host, settings, flags, unlock)
    return _sync_manually(host, settings, flags, options, unlock)


def _sync_manually(
    host: HostEnroller, settings: AutomaticSyncSettings, flags: SyncFlags, options: SyncOptions, unlock: Unlock
) -> SyncResult:
    """Run a person's `sync` with the remembered flags, so that advice to run `sync` never edits a template's site."""
    options = attrs.evolve(
        options,
        keeps_site_files=options.keeps_site_files or settings.files_only,
        redirects_to_https=options.redirects_to_https and not settings.no_redirect,
    )
    folder = host.places.get_certificate_dir()

    def unlock_for_confirmation() -> AbstractContextManager[None]:
        """Have automatic sync watch the proposal, because the person may stop this command during the wait."""
        record_manual_sync(folder, (), SystemClock().now().timestamp())
        return unlock()

    result = sync_host(host, flags, unlock_for_confirmation, options, partial(HostSync, host, options))
    if not flags.dry_run:
        record_manual_sync(folder, result.finished_names, SystemClock().now().timestamp())
    return result


def _turn_on(host: HostEnroller, flags: SyncFlags, unlock: Unlock) -> SyncResult:
    settings = AutomaticSyncSettings(files_only=flags.files_only, no_redirect=flags.no_redirect)
    if flags.dry_run:
        print("The command would turn automatic sync on, and start with this run:")
        result = _run(host, settings, flags, unlock)
        result.has_changed |= not host.places.has_automatic_sync
        return result
    are_settings_new = turn_on(host.places, settings)
    print_lines(describe_automatic_sync(host))
    result = _run(host, settings, flags, unlock)
    result.has_changed |= are_settings_new
    return result


def _turn_off(host: HostEnroller, *, is_dry_run: bool) -> SyncResult:
    if is_dry_run:
        was_on = host.places.has_automatic_sync
        print(f"Automatic sync is {'on' if was_on else 'off'}. {NOTHING_CHANGED}")
    else:
        was_on = turn_off(host.places, host.places.get_certificate_dir())
        print(f"Automatic sync is off. Renewals continue. After you add a site or a name, run `{SYNC_COMMAND}`.")
    return SyncResult(has_changed=was_on)


def _run(host: HostEnroller, settings: AutomaticSyncSettings, flags: SyncFlags, unlock: Unlock) -> SyncResult:
    carry_out = partial(sync_host, host, attrs.evolve(flags, yes=True), unlock)
    run = AutomaticRun(host, settings)
    result = run.run(carry_out, is_dry_run=flags.dry_run)
    if run.waits_for_reload:
        print_lines(describe_notices(result.notices))
    return result
