"""Log queries and Prometheus rules filter by `caller`, so moving or splitting a module must keep the value."""

from tests.support.log_callers import PACKAGE, iter_messages, read_snapshot


def test_released_messages_keep_their_caller() -> None:
    released = read_snapshot()
    current = set(iter_messages(PACKAGE))
    assert len(released & current) > len(released) / 2, "the search has missed most messages"
    former_callers = {message: caller for caller, message in released - current}
    moved = [
        f"{message!r} moved from {former_callers[message]} to {caller}"
        for caller, message in sorted(current - released)
        if message in former_callers
    ]
    assert moved == [], "pass the former caller to structlog.get_logger"
