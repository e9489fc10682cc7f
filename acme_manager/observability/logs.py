"""Formats this program's log events and the log records of libraries as logfmt or JSON, with one write per line.

A line starts with `ts` (UTC, RFC 3339), `caller`, `level` and `msg`, as in the Go original. An exception is an
additional field. Values are masked if their key names a secret, and so is an HTTP header in a library's error message.
This is a safety net, not a licence to log secrets.

Warnings and errors are also remembered, so that operators are alerted to those that no other alert covers
(observability/recent_warnings.py). Three keywords control this, and are never written to the log:

- `told="storage"`: another alert, with this runbook key, covers the line. An Unavailable error has the same effect.
- `row`: the runbook key of the advice for the line. It has no other effect.
- `over=True`: clears the earlier warnings of the calling module.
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

from acme_manager.errors import ConfigInvalid, Unavailable
from acme_manager.observability.recent_warnings import memory

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warn": logging.WARNING, "error": logging.ERROR}
_NAMES = {"warning": "warn", "critical": "error", "exception": "error"}
_PRIORITIES = {"debug": "<7>", "info": "<6>", "warn": "<4>", "error": "<3>"}  # sd-daemon(3)
_SENTENCE_PREFIXES = {"warn": "Warning: ", "error": "Error: "}
_CHATTY = ("httpx", "httpcore", "urllib3", "hvac", "hypercorn.access", "quart.serving")
_SECRETS = frozenset(
    {
        "api_key", "authorization", "bearer", "client_token", "hmac", "key_authorization", "passphrase", "password",
        "private_key", "role_id", "secret", "secret_id", "token", "token_hash", "tsig_secret", "x_api_key",
    }
)  # fmt: skip
_MASK = "***"
# Matches the errors of h11, http.client and requests about a header that they can't send or read.
_HEADER = re.compile(r"""(header (?:value|line):? )(?:bytearray\()?b?(['"])(?:\\.|(?!\2)[^\\])*\2""")
_FIRST = ("ts", "caller", "level", "msg")
_UNTOLD = frozenset({*_FIRST, "request_id", "retry_in"})
_NEEDS_QUOTES = re.compile(r'[\s="\\]|[^\x20-\x7e\xa1-\ud7ff\uf900-\ufffd\U00010000-\U0010fffd]')
_NOT_IN_KEY = re.compile(r'[\s="]|[^\x21-\x7e]')

Fields = MutableMapping[str, Any]


def configure(level: str, format: str, stream: BinaryIO | None = None, *, sentences: bool = False) -> None:
    """Send all log output to a stream, by default standard output.

    `level` is debug, info, warn or error; anything else means info. `format` json means JSON; anything else means
    logfmt. Lines for systemd's journal are prefixed with their priority, for `journalctl -p`. With `sentences`, lines
    are formatted for a person at a terminal instead, regardless of the format.
    """
    threshold = _LEVELS.get(level.lower(), logging.INFO)
    capture_level = min(threshold, logging.INFO)  # `recent_warnings` also needs lines that aren't written
    target = stream or sys.stdout.buffer
    record_format = _json if format == "json" else _logfmt
    render = _sentence if sentences else record_format
    priorities = _PRIORITIES if _is_journal(target) else {}

    def record_and_render_line(_: Any, __: str, fields: Fields) -> bytes:
        is_alerted_elsewhere = fields.pop("told", "") or any(
            isinstance(value, Unavailable) for value in fields.values()
        )
        is_resolved = fields.pop("over", False)
        runbook_key = fields.pop("row", "log")
        ordered = _ordered(fields)
        timestamp, caller, level, text, *_others = ordered.values()
        if is_resolved:
            memory.forget(caller)
        if _LEVELS.get(level, 0) >= logging.WARNING:
            memory.note(
                datetime.fromisoformat(timestamp),
                caller,
                level,
                str(text),
                _about(ordered),
                known=bool(is_alerted_elsewhere),
                row=runbook_key,
            )
        if _LEVELS.get(level, threshold) < threshold:
            return b""
        return f"{priorities.get(ordered['level'], '')}{render(ordered)}\n".encode(errors="backslashreplace")

    shared_processors: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="ts"),
        structlog.processors.format_exc_info,
        _mask,
        record_and_render_line,
    ]
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            _add_caller,
            *shared_processors,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(capture_level),
        logger_factory=lambda name="", *_: _Output(target, name),
        cache_logger_on_first_use=True,
    )
    root = logging.getLogger()
    root.handlers = [_Records(shared_processors, _Output(target).write)]
    root.setLevel(min(threshold, logging.WARNING))
    for name in _CHATTY:
        logging.getLogger(name).setLevel(max(threshold, logging.WARNING))


def log_complaints(log: FilteringBoundLogger, error: ConfigInvalid) -> None:
    """Log each validation error of an invalid configuration on its own line."""
    source = error.source if error.in_file or "FLAGS" not in os.environ else f"{error.source} (FLAGS in /etc/default)"
    for validation_error in error.complaints:
        log.error("invalid configuration", source=source, where=validation_error.where, err=validation_error.message)


def _is_journal(stream: BinaryIO) -> bool:
    """Return whether systemd's journal reads a stream (`JOURNAL_STREAM` in systemd.exec(5))."""
    journal = os.environ.get("JOURNAL_STREAM")
    if not journal:
        return False
    status = os.fstat(stream.fileno())
    return journal == f"{status.st_dev}:{status.st_ino}"


class _Output:
    """Writes log lines to a stream. Write errors are ignored, because a server must not stop when its log fails."""

    def __init__(self, stream: BinaryIO, name: str = "") -> None:
        self._stream = stream
        self.caller = name.removeprefix("acme_manager.")

    def write(self, line: bytes) -> None:
        with suppress(OSError, ValueError):
            self._stream.write(line)
            self._stream.flush()

    debug = info = warning = error = critical = write


class _Records(logging.Handler):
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


def _add_caller(logger: _Output, _: str, fields: Fields) -> Fields:
    """Add the name of the logging module. Finding the line number too would walk the stack, and double the cost."""
    fields["caller"] = logger.caller
    return fields


def _ordered(fields: Fields) -> Fields:
    """Rename structlog's fields to ours, and put the fixed ones first."""
    level = fields.pop("level", "info")
    leading_values = (fields.pop("ts", ""), fields.pop("caller", ""), _NAMES.get(level, level), fields.pop("event", ""))
    return {**dict(zip(_FIRST, leading_values, strict=True)), **fields}


def _about(fields: Fields) -> str:
    """Format the non-standard fields for people. A multi-line value, such as a traceback, is cut to its last line."""
    details = {key: _plain(value).strip().split("\n")[-1] for key, value in fields.items() if key not in _UNTOLD}
    return "; ".join(f"{key}: {text}" for key, text in details.items() if text)


def _mask(_: Any, __: str, fields: Mapping[Any, Any]) -> Fields:
    return {str(key): _MASK if value and _is_secret(str(key)) else _safe(value) for key, value in fields.items()}


def _safe(value: Any) -> Any:
    if isinstance(value, dict):
        return _mask(None, "", value)
    may_contain_header = isinstance(value, str | Exception) and "header " in str(value)
    return _HEADER.sub(rf"\1{_MASK}", str(value)) if may_contain_header else value


@lru_cache(1024)  # there are few keys, but many lines
def _is_secret(key: str) -> bool:
    return key.lower().replace("-", "_") in _SECRETS


def _plain(value: Any) -> str:
    """Return a value as text; times as in RFC 3339, to the second."""
    return value.isoformat(timespec="seconds") if isinstance(value, datetime) else str(value)


def _sentence(fields: Fields) -> str:
    """Format a line for a terminal: the message with its details, without time and caller."""
    prefix = _SENTENCE_PREFIXES.get(fields["level"], "")
    details = _about(fields)
    line = f"{prefix}{fields['msg']} ({details})" if details else f"{prefix}{fields['msg']}"
    return line if line.isprintable() else repr(line)[1:-1]  # a remote error must not control the terminal


def _json(fields: Any) -> str:
    return json.dumps(fields, default=_plain, skipkeys=True, separators=(",", ":"), ensure_ascii=False)


def _logfmt(fields: Fields) -> str:
    """Format as `key=value` pairs. Values that aren't plain are quoted as JSON strings, so a line stays a line."""
    return " ".join([f"{_key(key)}={_text(value)}" for key, value in fields.items()])


@lru_cache(1024)
def _key(key: str) -> str:
    return _NOT_IN_KEY.sub("_", key)


def _text(value: Any) -> str:
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    text = _json(value) if isinstance(value, dict | list | tuple) else _plain(value)
    # Escape non-ASCII characters only if the text contains unprintable ones.
    return json.dumps(text, ensure_ascii=not text.isprintable()) if _NEEDS_QUOTES.search(text) else text
