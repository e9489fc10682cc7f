"""Formats this program's log events and the log records of libraries as logfmt or JSON, with one write per line.

A line starts with `ts` (UTC, RFC 3339), `caller`, `level` and `msg`, as in the Go original. An exception is an
additional field. Values are masked if their key names a secret, and so is an HTTP header in a library's error message.
This is a safety net, not a licence to log secrets.

Warnings and errors are also remembered, so that operators are alerted to those that no other alert covers
(observability/recent_warnings.py). Four keywords control this, and are never written to the log:

- `alerted_as="storage"`: another alert, with this runbook key, covers the line. An Unavailable error has the same
  effect.
- `runbook`: the runbook key of the advice for the line. It has no other effect.
- `alert_reason`: a sentence that the alert shows instead of the line's fields.
- `resolved=True`: clears the earlier warnings of the calling module.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, BinaryIO

import structlog
from structlog.typing import FilteringBoundLogger, Processor

from acme_manager.common.errors import ConfigInvalid, Unavailable
from acme_manager.common.observability.recent_warnings import recent_warnings

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warn": logging.WARNING, "error": logging.ERROR}
_LEVEL_ALIASES = {"warning": "warn", "critical": "error", "exception": "error"}
_JOURNAL_PRIORITIES = {"debug": "<7>", "info": "<6>", "warn": "<4>", "error": "<3>"}  # sd-daemon(3)
_SENTENCE_PREFIXES = {"warn": "Warning: ", "error": "Error: "}
_VERBOSE_LOGGERS = ("httpx", "httpcore", "urllib3", "hvac", "hypercorn.access", "quart.serving")
_SECRET_KEYS = frozenset(
    {
        "api_key", "authorization", "bearer", "client_token", "hmac", "key_authorization", "passphrase", "password",
        "private_key", "role_id", "secret", "secret_id", "token", "token_hash", "tsig_secret", "x_api_key",
    }
)  # fmt: skip
_MASK = "***"
# Matches the errors of h11, http.client and requests about a header that they can't send or read.
_HEADER_ERROR_PATTERN = re.compile(r"""(header (?:value|line):? )(?:bytearray\()?b?(['"])(?:\\.|(?!\2)[^\\])*\2""")
_LEADING_KEYS = ("ts", "caller", "level", "msg")
_KEYS_OMITTED_FROM_DETAILS = frozenset({*_LEADING_KEYS, "request_id", "retry_in"})
_NEEDS_QUOTES = re.compile(r'[\s="\\\x00-\x1f\x7f-\xa0\ud800-\uf8ff\ufffe\uffff\U0010fffe\U0010ffff]')
_INVALID_KEY_CHARACTER = re.compile(r'[\s="]|[^\x21-\x7e]')
_SERVICE_GROUP_PATTERN = re.compile(r"^services\.(?:features|monitoring)\.")

LogFields = MutableMapping[str, Any]


def configure_logging(level: str, format: str, stream: BinaryIO | None = None, *, sentences: bool = False) -> None:
    """Send all log output to a stream, by default standard output.

    `level` is debug, info, warn or error; anything else means info. `format` json means JSON; anything else means
    logfmt. Lines for systemd's journal are prefixed with their priority, for `journalctl -p`. With `sentences`, lines
    are formatted for a person at a terminal instead, regardless of the format.
    """
    threshold = _LEVELS.get(level.lower(), logging.INFO)
    capture_level = min(threshold, logging.INFO)  # `recent_warnings` also needs lines that aren't written
    target = stream or sys.stdout.buffer
    record_format = _format_json if format == "json" else _format_logfmt_line
    render = _format_terminal_line if sentences else record_format
    priorities = _JOURNAL_PRIORITIES if _is_journal_stream(target) else {}

    def record_and_render_line(_: Any, __: str, fields: LogFields) -> bytes:
        is_alerted_elsewhere = fields.pop("alerted_as", "") or any(
            isinstance(value, Unavailable) for value in fields.values()
        )
        is_resolved = fields.pop("resolved", False)
        runbook_key = fields.pop("runbook", "log")
        alert_reason = fields.pop("alert_reason", "")
        ordered = _normalize_log_fields(fields)
        timestamp, caller, level, text, *_others = ordered.values()
        if is_resolved:
            recent_warnings.clear(caller)
        if _LEVELS.get(level, 0) >= logging.WARNING:
            recent_warnings.record_warning(
                datetime.fromisoformat(timestamp),
                caller,
                level,
                str(text),
                alert_reason or _format_log_details(ordered),
                is_alerted_elsewhere=bool(is_alerted_elsewhere),
                runbook_key=runbook_key,
            )
        if _LEVELS.get(level, threshold) < threshold:
            return b""
        return f"{priorities.get(ordered['level'], '')}{render(ordered)}\n".encode(errors="backslashreplace")

    shared_processors: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="ts"),
        structlog.processors.format_exc_info,
        _mask_secret_fields,
        record_and_render_line,
    ]
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            _add_caller_field,
            *shared_processors,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(capture_level),
        logger_factory=lambda name="", *_: _LogLineWriter(target, name),
        cache_logger_on_first_use=True,
    )
    root = logging.getLogger()
    root.handlers = [_LibraryLogHandler(shared_processors, _LogLineWriter(target).write)]
    root.setLevel(min(threshold, logging.WARNING))
    for name in _VERBOSE_LOGGERS:
        logging.getLogger(name).setLevel(max(threshold, logging.WARNING))


def log_config_errors(log: FilteringBoundLogger, error: ConfigInvalid) -> None:
    """Log each validation error of an invalid configuration on its own line."""
    source = (
        error.source if error.is_in_file or "FLAGS" not in os.environ else f"{error.source} (FLAGS in /etc/default)"
    )
    for validation_error in error.validation_errors:
        log.error("invalid configuration", source=source, where=validation_error.where, err=validation_error.message)


def format_caller(logger_name: str) -> str:
    """Return the `caller` of a logger's lines and metrics."""
    caller = logger_name.removeprefix("acme_manager.").removeprefix("server.").removeprefix("common.")
    return _SERVICE_GROUP_PATTERN.sub("services.", caller)


def _is_journal_stream(stream: BinaryIO) -> bool:
    """Return whether systemd's journal reads a stream (`JOURNAL_STREAM` in systemd.exec(5))."""
    journal = os.environ.get("JOURNAL_STREAM")
    if not journal:
        return False
    status = os.fstat(stream.fileno())
    return journal == f"{status.st_dev}:{status.st_ino}"


class _LogLineWriter:
    """Writes log lines to a stream. Write errors are ignored, because a server must not stop when its log fails."""

    def __init__(self, stream: BinaryIO, name: str = "") -> None:
        self._stream = stream
        self.caller = format_caller(name)

    def write(self, line: bytes) -> None:
        with suppress(OSError, ValueError):
            self._stream.write(line)
            self._stream.flush()

    debug = info = warning = error = critical = write


class _LibraryLogHandler(logging.Handler):
    """Feeds the log records of libraries into the pipeline."""

    def __init__(self, processors: list[Processor], write: Callable[[bytes], None]) -> None:
        super().__init__()
        self._processors = processors
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line: Any = {
                "event": record.getMessage(),
                "level": record.levelname.lower(),
                "caller": record.name,
            }
            if record.exc_info:
                line["exc_info"] = record.exc_info
            for processor in self._processors:
                line = processor(None, record.levelname.lower(), line)
            self._write(line)
        except Exception:  # noqa: BLE001 a logging failure must not interrupt the caller
            self.handleError(record)


def _add_caller_field(logger: _LogLineWriter, _: str, fields: LogFields) -> LogFields:
    """Add the name of the logging module. Finding the line number too would walk the stack, and double the cost."""
    fields["caller"] = logger.caller
    return fields


def _normalize_log_fields(fields: LogFields) -> LogFields:
    """Rename structlog's fields to ours, and put the fixed ones first."""
    level = fields.pop("level", "info")
    leading_values = (
        fields.pop("ts", ""),
        fields.pop("caller", ""),
        _LEVEL_ALIASES.get(level, level),
        fields.pop("event", ""),
    )
    return {**dict(zip(_LEADING_KEYS, leading_values, strict=True)), **fields}


def _format_log_details(fields: LogFields) -> str:
    """Format the non-standard fields for people. A multi-line value, such as a traceback, is cut to its last line."""
    details = {
        key: _stringify_log_value(value).strip().split("\n")[-1]
        for key, value in fields.items()
        if key not in _KEYS_OMITTED_FROM_DETAILS
    }
    return "; ".join(f"{key}: {text}" for key, text in details.items() if text)


def _mask_secret_fields(_: Any, __: str, fields: Mapping[Any, Any]) -> LogFields:
    return {
        str(key): _MASK if value and _is_secret_key(str(key)) else _mask_secrets_in_value(value)
        for key, value in fields.items()
    }


def _mask_secrets_in_value(value: Any) -> Any:
    if isinstance(value, dict):
        return _mask_secret_fields(None, "", value)
    may_contain_header = isinstance(value, str | Exception) and "header " in str(value)
    return _HEADER_ERROR_PATTERN.sub(rf"\1{_MASK}", str(value)) if may_contain_header else value


@lru_cache(1024)  # there are few keys, but many lines
def _is_secret_key(key: str) -> bool:
    return key.lower().replace("-", "_") in _SECRET_KEYS


def _stringify_log_value(value: Any) -> str:
    """Return a value as text; times as in RFC 3339, to the second."""
    return value.isoformat(timespec="seconds") if isinstance(value, datetime) else str(value)


def _format_terminal_line(fields: LogFields) -> str:
    """Format a line for a terminal: the message with its details, without time and caller."""
    prefix = _SENTENCE_PREFIXES.get(fields["level"], "")
    details = _format_log_details(fields)
    line = f"{prefix}{fields['msg']} ({details})" if details else f"{prefix}{fields['msg']}"
    return line if line.isprintable() else repr(line)[1:-1]  # a remote error must not control the terminal


def _format_json(fields: Any) -> str:
    return json.dumps(fields, default=_stringify_log_value, skipkeys=True, separators=(",", ":"), ensure_ascii=False)


def _format_logfmt_line(fields: LogFields) -> str:
    """Format as `key=value` pairs. Values that aren't plain are quoted as JSON strings, so a line stays a line."""
    return " ".join([f"{_sanitize_logfmt_key(key)}={_format_logfmt_value(value)}" for key, value in fields.items()])


@lru_cache(1024)
def _sanitize_logfmt_key(key: str) -> str:
    return _INVALID_KEY_CHARACTER.sub("_", key)


def _format_logfmt_value(value: Any) -> str:
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    text = _format_json(value) if isinstance(value, dict | list | tuple) else _stringify_log_value(value)
    # Escape non-ASCII characters only if the text contains unprintable ones.
    return json.dumps(text, ensure_ascii=not text.isprintable()) if _NEEDS_QUOTES.search(text) else text
