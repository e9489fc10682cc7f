"""Guards the use of Hypercorn's internals, which can change in any release."""

import hashlib
import importlib
import inspect
import re
from pathlib import Path

import pytest

import acme_manager

# The modules whose classes http_server/listener/hypercorn_connection.py subclasses, or whose attributes it reads or
# replaces.
REVIEWED_SOURCES = {
    "hypercorn.app_wrappers": "73b5284c21881692",
    "hypercorn.events": "d62b2f03f0ed7f78",
    "hypercorn.protocol": "c34f9d102bb59741",
    "hypercorn.protocol.h11": "5d2cfe635578adc6",
    "hypercorn.protocol.h2": "4023f69abd2239e5",
    "hypercorn.protocol.http_stream": "b28bb59de67f2f28",
    "hypercorn.trio.tcp_server": "fbec50b5df48e46d",
    "hypercorn.trio.worker_context": "431948d8c2f013ce",
}
PUBLIC_MODULES = {"hypercorn.config", "hypercorn.typing"}


@pytest.mark.parametrize("module", REVIEWED_SOURCES)
def test_hypercorn_internals_are_unchanged(module):
    source = inspect.getsource(importlib.import_module(module))
    checksum = hashlib.sha256(source.encode()).hexdigest()[:16]
    assert checksum == REVIEWED_SOURCES[module], (
        f"{module} has changed, and http_server/listener/hypercorn_connection.py depends on its internals. Compare the "
        "module with the previous Hypercorn release, adapt the overrides, and run the tests in this folder. "
        f"Then set the module's checksum in REVIEWED_SOURCES to {checksum}."
    )


@pytest.mark.exhaustive
def test_only_the_two_servers_import_hypercorn_internals():
    package = Path(acme_manager.__file__).parent
    importers = {}
    for path in package.rglob("*.py"):
        imported = re.findall(r"^ *(?:from|import) (hypercorn[\w.]*)", path.read_text(encoding="utf-8"), re.MULTILINE)
        if internals := set(imported) - PUBLIC_MODULES:
            importers[str(path.relative_to(package))] = internals
    assert importers.keys() == {
        "server/http_server/listener/hypercorn_connection.py",
        "agent/monitoring/metrics_server.py",
    }
    assert set().union(*importers.values()) <= REVIEWED_SOURCES.keys()
