"""Finds the `caller` of each log message. Run this module to rewrite tests/data/log-callers.txt."""

import ast
from collections.abc import Iterator
from pathlib import Path

import acme_manager
from acme_manager.common.observability.logs import format_caller

SNAPSHOT = Path(__file__).parents[1] / "data" / "log-callers.txt"
PACKAGE = Path(acme_manager.__file__).parent
_LOG_METHODS = {"debug", "info", "warning", "error", "exception", "critical"}


def read_snapshot() -> set[tuple[str, ...]]:
    """Return the recorded pairs of caller and message."""
    return {tuple(line.split(" ", 1)) for line in SNAPSHOT.read_text().splitlines()}


def write_snapshot(package: Path) -> None:
    """Record the callers and messages of a package."""
    SNAPSHOT.write_text("".join(f"{caller} {message}\n" for caller, message in sorted(set(iter_messages(package)))))


def iter_messages(package: Path) -> Iterator[tuple[str, str]]:
    """Yield the caller and the text of each literal log message."""
    for path in package.rglob("*.py"):
        source = path.read_text()
        if "get_logger(" not in source:
            continue
        logger_name = ".".join(path.relative_to(package.parent).with_suffix("").parts)
        messages = []
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(func=ast.Attribute(attr=method), args=[ast.Constant(value=str(text)), *_]):
                    if method == "get_logger":
                        logger_name = text
                    elif method in _LOG_METHODS:
                        messages.append(text)
        yield from ((format_caller(logger_name), message) for message in messages)


if __name__ == "__main__":
    write_snapshot(PACKAGE)
