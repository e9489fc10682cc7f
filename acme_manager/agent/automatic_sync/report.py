"""Builds the status of automatic sync for the host's report."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import attrs

from acme_manager.agent.automatic_sync.reloads import WebServerReload, load_reloads
from acme_manager.agent.automatic_sync.settings import load_settings
from acme_manager.agent.automatic_sync.state import AutomaticSyncState, PendingNameRecord, load_state
from acme_manager.common.errors import Conflict
from acme_manager.domain.hosts.automatic_sync import AutomaticSyncReport, PendingName, PendingNameState, PendingReload
from acme_manager.domain.times import format_unix_seconds


@attrs.define(eq=False)
class AutomaticSyncReporter:
    """Adds to the stored state what only the agent's service knows: why the service can't get a run done."""

    _service_error: str = ""
    _service_error_since: float = 0

    def record_service_error(self, error: str, unix_now: float) -> bool:
        """Remember an error, or forget the last error if `error` is empty. Return True if that is news."""
        if not self._service_error:
            self._service_error_since = unix_now
        is_news = error != self._service_error
        self._service_error = error
        return is_news

    def build_report(self, config_file: Path, folder: Path | None, unix_now: float) -> AutomaticSyncReport | None:
        """Return the status; None if automatic sync is off. Blocks, and never raises."""
        try:
            settings = load_settings(config_file)
            if settings is None or folder is None:
                return None
            state = load_state(folder)
            reloads = load_reloads(folder).values()
        except (Conflict, OSError) as error:
            self.record_service_error(str(error), unix_now)
            return AutomaticSyncReport(error=str(error), error_since=format_unix_seconds(self._service_error_since))
        error_message, error_since = self._select_error(state, reloads)
        return AutomaticSyncReport(
            files_only=settings.files_only,
            pending_reloads=tuple(
                PendingReload(web_server=reload.web_server, since=format_unix_seconds(reload.edited_since))
                for reload in reloads
                if reload.edited_since and not reload.rejection
            ),
            error=_join_lines(error_message),
            error_since=format_unix_seconds(error_since) if error_since else "",
            names=tuple(_describe_name(name, record) for name, record in state.names.items()),
            changes=tuple(state.changes),
        )

    def _select_error(self, state: AutomaticSyncState, reloads: Iterable[WebServerReload]) -> tuple[str, float]:
        """Return the error that has to be fixed first, and its Unix time."""
        for reload in reloads:
            if reload.rejection:
                name = reload.web_server
                message = f"{name} has rejected the last reload: {reload.rejection}. Fix that error, and reload {name}."
                return message, reload.edited_since
        if self._service_error:
            return self._service_error, self._service_error_since
        return state.error, state.error_since


def _describe_name(name: str, record: PendingNameRecord) -> PendingName:
    return PendingName(
        name=name,
        state=record.state.value,
        detail=_join_lines(record.detail),
        since=format_unix_seconds(record.since),
        retry_at=format_unix_seconds(record.retry_at) if record.state is PendingNameState.FAILED else "",
    )


def _join_lines(text: str) -> str:
    """Return a command's output as one line, because a report has no line breaks."""
    return " ".join(text.split())
