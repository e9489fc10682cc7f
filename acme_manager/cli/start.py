"""The start of both programs. What doesn't need the rest of the program is done without importing it."""

from __future__ import annotations

import gc
import os
import select
import sys
from importlib import import_module

_STDOUT = 1
_HEALTH = frozenset({"-health", "--health"})
_HELP = frozenset({"help", "h", "help-all"})
INTERRUPTED = 130  # what a shell reports for a program that SIGINT has ended


def server() -> int:
    """Run `acme-manager-server`."""
    return _start("server", "acme_manager.cli.server")


def client() -> int:
    """Run `acme-manager-client`."""
    return _start("client", "acme_manager.cli.agent")


def _start(name: str, module: str) -> int:
    if sys.getfilesystemencoding() != "utf-8":
        # Neither output nor file names could have the names of certificates. Python chooses this once, at its start.
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606 ourselves
    code = 0
    try:
        if sys.argv[1:] in (["version"], ["-version"], ["--version"]):
            print(import_module("acme_manager.build").version_block(f"acme-manager-{name}"), end="")
        elif name == "server" and _is_health_check(sys.argv[1:]):
            code = int(import_module("acme_manager.cli.health").main())
        else:
            gc.disable()  # scanning modules for garbage again and again would take a sixth of the agent's start
            import_plainly()
            program = import_module(module)
            gc.freeze()
            gc.enable()
            code = int(program.main())
    except KeyboardInterrupt:  # while it was being imported
        return INTERRUPTED
    except BrokenPipeError:  # whoever reads the version or the help has seen enough
        pass
    reader_is_gone()  # so that Python does not complain when it writes the rest
    return code


def _is_health_check(words: list[str]) -> bool:
    return not _HEALTH.isdisjoint(words) and _HELP.isdisjoint(word.lstrip("-") for word in words)


def reader_is_gone() -> bool:
    """Return whether nobody reads our output any more, as after `| head`. Then the rest of it is dropped."""
    output = select.poll()
    output.register(_STDOUT, 0)
    if not output.poll(0):
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), _STDOUT)
    return True


def import_plainly() -> None:
    """Import libraries as if others were not installed, which they would load for what we don't use.

    structlog colours tracebacks with Rich, and httpx has a command line of its own, made with Click.
    """
    for library, unused in (("structlog", "rich"), ("httpx", "click")):
        sys.modules[unused] = None  # type: ignore[assignment]
        import_module(library)
        del sys.modules[unused]
