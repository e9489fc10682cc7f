from __future__ import annotations

import http.client
import io
import json
import logging
import os
import re
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import h11
import pytest
import requests
import structlog
from structlog.testing import capture_logs

from acme_manager.common.errors import COMMAND_LINE_SOURCE, make_flag_error, make_setting_error
from acme_manager.common.observability import logs


class Lines:
    """A stream that remembers each write."""

    def __init__(self) -> None:
        self.writes: list[bytes] = []

    def write(self, data: bytes) -> int:
        self.writes.append(data)
        return len(data)

    def flush(self) -> None:
        """Nothing is held back."""

    @property
    def last(self) -> str:
        return self.writes[-1].decode()


@pytest.fixture
def out() -> Any:
    return Lines()


def test_a_logfmt_line_begins_with_time_caller_level_and_message(out: Any) -> None:
    logs.configure_logging("info", "logfmt", out)
    structlog.get_logger("x").info("server ready", url="http://127.0.0.1:8989", count=2)
    assert re.fullmatch(
        r"ts=\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d+Z caller=x level=info "
        r'msg="server ready" url=http://127\.0\.0\.1:8989 count=2\n',
        out.last,
    )


def test_a_json_line_has_the_same_fields(out: Any) -> None:
    logs.configure_logging("info", "json", out)
    structlog.get_logger().warning("slow", seconds=1.5, names=["a"], cause=ValueError("x"))
    line = json.loads(out.last)
    assert list(line) == ["ts", "caller", "level", "msg", "seconds", "names", "cause"]
    assert (line["level"], line["msg"], line["seconds"], line["names"], line["cause"]) == (
        "warn",
        "slow",
        1.5,
        ["a"],
        "x",
    )


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("plain", "plain"),
        ("two words", '"two words"'),
        ('say "x"', r'"say \"x\""'),
        ("a=b", '"a=b"'),
        ("a\nlevel=error", r'"a\nlevel=error"'),
        ("a\\b", r'"a\\b"'),
        ("\x1b[31m", r'"\u001b[31m"'),
        ("\u2028", r'"\u2028"'),
        ("\x85", r'"\u0085"'),
        ("\x7f", r'"\u007f"'),
        ("münchen", "münchen"),
        ("\ud800", r'"\ud800"'),
        ("", ""),
        (True, "true"),
        (None, "null"),
        (1.5, "1.5"),
        ([1, "b c"], r'"[1,\"b c\"]"'),
    ],
)
def test_a_value_is_quoted_when_it_could_be_misread(out: Any, value: object, expected: str) -> None:
    logs.configure_logging("info", "logfmt", out)
    structlog.get_logger().info("x", value=value)
    assert out.last.rstrip("\n").partition(" value=")[2] == expected


@pytest.mark.parametrize("format", ["logfmt", "json"])
def test_times_are_as_in_rfc_3339(out: Any, format: str) -> None:
    logs.configure_logging("info", format, out)
    structlog.get_logger().info("?", at=datetime(2026, 2, 9, 11, 9, 1, 250000, UTC))
    assert "2026-02-09T11:09:01+00:00" in out.last


def test_a_key_can_not_break_a_line(out: Any) -> None:
    logs.configure_logging("info", "logfmt", out)
    structlog.get_logger().info("x", **{"a b=\n": 1})
    assert out.last.endswith(" a_b__=1\n")


@pytest.mark.parametrize("format", ["logfmt", "json"])
def test_an_exception_is_one_field_of_one_line(out: Any, format: str) -> None:
    logs.configure_logging("info", format, out)
    try:
        raise ExceptionGroup("both", [ValueError("one"), KeyError("two")])
    except ExceptionGroup:
        structlog.get_logger().exception("failed")
    assert len(out.writes) == 1
    assert out.last.count("\n") == 1
    assert "ValueError: one" in out.last
    assert "KeyError: 'two'" in out.last


def test_library_records_use_the_same_format(out: Any) -> None:
    logs.configure_logging("info", "logfmt", out)
    try:
        raise ValueError("inside")
    except ValueError:
        logging.getLogger("hypercorn.error").exception("Error in %s", "request")
    assert re.match(r'ts=\S+Z caller=hypercorn\.error level=error msg="Error in request"', out.last)
    assert "ValueError: inside" in out.last
    assert len(out.writes) == 1


def test_a_record_that_can_not_be_formatted_does_not_end_the_program(
    out: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    logs.configure_logging("info", "logfmt", out)
    logging.getLogger("library").warning("%d", "not a number")
    assert out.writes == []
    assert "Logging error" in capsys.readouterr().err


def test_libraries_that_log_each_request_are_quiet_below_warning(out: Any) -> None:
    logs.configure_logging("debug", "logfmt", out)
    logging.getLogger("httpx").info("HTTP Request: GET https://…")
    assert out.writes == []
    logging.getLogger("httpx").warning("odd")
    logging.getLogger("other").debug("seen")
    assert len(out.writes) == 2


@pytest.mark.parametrize(
    ("level", "expected"),
    [
        ("debug", ["debug", "info", "warning", "error"]),
        ("info", ["info", "warning", "error"]),
        ("warn", ["warning", "error"]),
        ("error", ["error"]),
        ("nonsense", ["info", "warning", "error"]),
    ],
)
def test_the_level_decides_what_is_shown(out: Any, level: str, expected: list[str]) -> None:
    logs.configure_logging(level, "logfmt", out)
    for name in ("debug", "info", "warning", "error"):
        getattr(structlog.get_logger(), name)(name)
        logging.getLogger("library").log(getattr(logging, name.upper()), name)
    messages = [message for line in out.writes for message in re.findall(r"msg=(\w+)", line.decode())]
    assert messages == [name for name in expected for _ in range(2)]


def test_any_format_but_json_is_logfmt(out: Any) -> None:
    logs.configure_logging("info", "xml", out)
    structlog.get_logger().info("x")
    assert out.last.startswith("ts=")


@pytest.mark.parametrize(
    "key", ["secret_id", "token", "hmac", "authorization", "Authorization", "X-API-Key", "private_key", "password"]
)
@pytest.mark.parametrize("format", ["logfmt", "json"])
def test_the_value_of_a_key_that_names_a_secret_is_masked(out: Any, key: str, format: str) -> None:
    logs.configure_logging("info", format, out)
    structlog.contextvars.bind_contextvars(**{key: "planted-1"})
    structlog.get_logger().info("x", headers={key: "planted-2", "inner": {key: "planted-3"}, "host": "shown"})
    structlog.get_logger().bind(**{key: "planted-4"}).info("x")
    everything = b"".join(out.writes)
    assert b"planted" not in everything
    assert b"shown" in everything
    assert b"***" in everything


def test_context_variables_are_fields(out: Any) -> None:
    logs.configure_logging("info", "logfmt", out)
    with structlog.contextvars.bound_contextvars(request_id="req_1"):
        structlog.get_logger().info("x")
    assert " request_id=req_1" in out.last


def test_a_line_that_is_filtered_out_reaches_no_processor(out: Any) -> None:
    logs.configure_logging("info", "logfmt", out)

    class Costly:
        def __str__(self) -> str:
            raise AssertionError("rendered")

    structlog.get_logger().debug("x", value=Costly())
    assert out.writes == []


def test_a_real_stream_gets_whole_lines(out: Any) -> None:
    stream = io.BytesIO()
    logs.configure_logging("info", "logfmt", stream)
    structlog.get_logger().info("one")
    structlog.get_logger().info("two")
    assert [line.partition(b"msg=")[2] for line in stream.getvalue().splitlines()] == [b"one", b"two"]


@pytest.mark.parametrize("format", ["logfmt", "json"])
def test_the_journal_knows_the_level_of_each_line(format: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / "journal").open("ab") as journal:
        status = os.fstat(journal.fileno())
        for reader, marks in ((f"{status.st_dev}:{status.st_ino}", ["<7>", "<4>", "<3>", "<3>"]), ("1:2", [""] * 4)):
            journal.truncate(0)
            monkeypatch.setenv("JOURNAL_STREAM", reader)
            logs.configure_logging("debug", format, journal)
            log = structlog.get_logger()
            log.debug("it")
            log.warning("it")
            log.error("it")
            logging.getLogger("library").critical("it")
            lines = Path(journal.name).read_text().splitlines()
            assert [line.partition("{" if format == "json" else "ts=")[0] for line in lines] == marks


def test_broken_pipe_does_not_raise(out: Any) -> None:
    class BrokenPipeLines(Lines):
        failure_count = 0

        def flush(self) -> None:
            self.failure_count += 1
            raise BrokenPipeError

    stream = BrokenPipeLines()
    logs.configure_logging("info", "logfmt", stream)  # type: ignore[arg-type]
    structlog.get_logger().info("x")
    logging.getLogger("library").warning("x")
    assert stream.failure_count == 2


def test_unserializable_value_does_not_raise(out: Any) -> None:
    logs.configure_logging("info", "json", out)
    structlog.get_logger().info("x", value=[{("a", 1): 2, "b": {1}}])
    assert json.loads(out.last)["value"] == [{"b": "{1}"}]


def _by_h11(value: str) -> None:
    h11.Request(method="GET", target="/", headers=[("Host", "x"), ("Authorization", value)])


def _by_http_client(value: str) -> None:
    connection = http.client.HTTPConnection("127.0.0.1")
    connection.putrequest("GET", "/")
    connection.putheader("Authorization", value)


def _by_requests(value: str) -> None:
    requests.Request("GET", "http://127.0.0.1", headers={"Authorization": value}).prepare()


@pytest.mark.parametrize("send", [_by_h11, _by_http_client, _by_requests])
@pytest.mark.parametrize("value", ["Bearer hush\nhush", "Bearer hush'\nhush", "Bearer hush'\"\nhush\\"])
def test_a_header_that_a_library_can_not_send_is_masked_wherever_its_error_is_logged(
    out: Any, send: Callable[[str], None], value: str
) -> None:
    logs.configure_logging("info", "logfmt", out)
    log = structlog.get_logger()
    with pytest.raises(Exception, match="hush") as caught:
        send(value)
    log.error("request failed", err=str(caught.value))
    log.error("request failed", err=caught.value)
    log.error(f"request failed: {caught.value}", exc_info=caught.value)
    logging.getLogger("library").error("request failed: %s", caught.value, exc_info=caught.value)
    assert len(out.writes) == 4
    assert [line for line in out.writes if b"hush" in line or b"***" not in line] == []


def test_flag_error_of_service_names_defaults_file(monkeypatch: pytest.MonkeyPatch) -> None:
    def sources() -> list[str]:
        with capture_logs() as lines:
            for error in (make_flag_error("-x", "is wrong"), make_setting_error("common.x", "is wrong")):
                logs.log_config_errors(structlog.get_logger(), error)
        return [line["source"] for line in lines]

    monkeypatch.delenv("FLAGS", raising=False)
    assert sources() == [COMMAND_LINE_SOURCE, "config.yml"]
    monkeypatch.setenv("FLAGS", "-x")
    assert sources() == [f"{COMMAND_LINE_SOURCE} (FLAGS in /etc/default)", "config.yml"]
