"""Runs the production log pipeline in virtual time, because logged errors become alerts."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest import mock

import structlog

from acme_manager.common.observability.logs import configure_logging
from acme_manager.common.observability.recent_warnings import recent_warnings
from acme_manager.common.util.clock import SystemClock
from tests.simulation.full_stack.network import current_process


@contextmanager
def use_production_logging(trace: Callable[[str], None]) -> Iterator[None]:
    """Record the warnings of running nodes during the block, and then add the warnings to the trace."""
    output = io.BytesIO()
    with (
        mock.patch("logging.getLogger"),
        mock.patch("structlog.configure") as configure,
        mock.patch("structlog.processors.TimeStamper", return_value=_add_virtual_timestamp),
    ):
        configure_logging("warn", "logfmt", output)
    previous = structlog.get_config()
    structlog.configure(**configure.call_args.kwargs | {"cache_logger_on_first_use": False})
    recent_warnings.clear()
    try:
        yield
    finally:
        recent_warnings.clear()
        structlog.configure(**previous)
        trace(output.getvalue().decode())


def _add_virtual_timestamp(_logger: object, _level: str, fields: dict[str, object]) -> dict[str, object]:
    process = current_process.get()
    if process is None or process.has_crashed:
        raise structlog.DropEvent
    return fields | {"ts": SystemClock().now().isoformat()}
