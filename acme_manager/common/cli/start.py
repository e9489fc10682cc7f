"""Entry points of both programs. Version and health requests are handled without importing the whole program."""

from __future__ import annotations

import gc
import os
import select
import sys
import warnings
from importlib import import_module

_UNUSED_DEPENDENCIES_BY_LIBRARY = {"structlog": ("rich", "greenlet"), "httpx": ("click",), "httpcore": ("anyio", "h2")}
_STDOUT_FD = 1
_HEALTH_FLAGS = frozenset({"-health", "--health"})
_HELP_WORDS = frozenset({"help", "h", "help-all"})
EXIT_INTERRUPTED = 130  # the exit code that a shell reports after SIGINT


def server() -> int:
    """Run `acme-manager-server`."""
    return _import_and_run_program("server", "acme_manager.server.cli.main")


def client() -> int:
    """Run `acme-manager-client`."""
    if sys.argv[1:] == ["relay"]:  # a CA is waiting, so the rest of the agent is not imported
        return _import_and_run_program("client", "acme_manager.agent.relay.main")
    if sys.argv[1:2] == ["sync"]:  # usually changes nothing, and then needs none of the service's code
        import_module("acme_manager.agent.relay.activation").start_relay_early()
        return _import_and_run_program("client", "acme_manager.agent.cli.sync", "acme_manager.agent.cli.sync_start")
    return _import_and_run_program("client", "acme_manager.agent.cli.main")


def _import_and_run_program(program_name: str, module_name: str, start_module_name: str = "") -> int:
    """Run a module's `main`. The `prepare` function of a start module runs before that module is imported."""
    if sys.getfilesystemencoding() != "utf-8":
        # Certificate names in output and file names need UTF-8. Python selects the encoding only at startup.
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606 restarts this program
    exit_code = 0
    try:
        if sys.argv[1:] in (["version"], ["-version"], ["--version"]):
            print(import_module("acme_manager.common.build").version_block(f"acme-manager-{program_name}"), end="")
        elif program_name == "server" and _is_health_check(sys.argv[1:]):
            exit_code = int(import_module("acme_manager.server.cli.health").main())
        else:
            gc.disable()  # garbage collection during imports would take a sixth of the agent's startup time
            # Some CAs write common names that exceed the standard's limit, and cryptography warns at each reading.
            warnings.filterwarnings("ignore", "Attribute's length must be", UserWarning)
            import_plainly()
            if start_module_name:
                import_module(start_module_name).prepare()
            program = import_module(module_name)
            gc.freeze()
            gc.enable()
            exit_code = int(program.main())
            gc.freeze()  # Python's last collections would take a twentieth of a short command's time
    except KeyboardInterrupt:  # during the imports
        return EXIT_INTERRUPTED
    except BrokenPipeError:  # the reader of the version or help text closed the pipe
        pass
    discard_stdout_if_closed()  # otherwise Python reports an error when it flushes stdout at exit
    return exit_code


def _is_health_check(words: list[str]) -> bool:
    return not _HEALTH_FLAGS.isdisjoint(words) and _HELP_WORDS.isdisjoint(word.lstrip("-") for word in words)


def discard_stdout_if_closed() -> bool:
    """Redirect stdout to /dev/null and return True if its reader has closed the pipe, as after `| head`."""
    poller = select.poll()
    poller.register(_STDOUT_FD, 0)
    if not poller.poll(0):
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), _STDOUT_FD)
    return True


def import_plainly() -> None:
    """Import structlog and httpx without the optional dependencies that this program doesn't use.

    If they are installed, structlog loads Rich to colour tracebacks and greenlet for thread-local contexts, httpx loads
    Click for its own command line, and httpx's transport loads AnyIO for asyncio and h2 for HTTP/2.
    """
    for library, unused_dependencies in _UNUSED_DEPENDENCIES_BY_LIBRARY.items():
        for dependency in unused_dependencies:
            sys.modules[dependency] = None  # type: ignore[assignment]
        import_module(library)
        for dependency in unused_dependencies:
            del sys.modules[dependency]
