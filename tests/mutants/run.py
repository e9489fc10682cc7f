"""Tests all faults in one pytest session, running the tests in forked processes.

The first forks run all tests without a fault and record the functions that each test calls. Each later fork has a fault
in one function, and runs only the tests that call it. A fault outside a function needs a new process.
"""

from __future__ import annotations

import ast
import builtins
import functools
import gc
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, TypeVar

import pytest
from _pytest.main import pytest_runtestloop as run_tests

from tests.mutants.faults import FUNCTIONS, Fault, first_line

OPTIONS = ["-qqxs", "--tb=no", "-p", "no:cacheprovider"]
_MAX_FORKS = os.cpu_count() or 1
_FIRST_BATCH_SIZE = 20  # tests that run first, because collecting the rest imports much more
_T = TypeVar("_T")


class Run:
    """A pytest plugin that runs the mutation tests. Create it before acme_manager is imported.

    Functions are identified by file and first line.
    """

    def __init__(self, root: Path, drawn: Sequence[Fault]) -> None:
        self._root = root
        self._drawn = drawn
        self.missed: list[Fault] = []
        self.complete = False
        self._failed = ""
        self._calls: dict[str, list[str]] = {}  # which functions each test calls
        self._called = set[str]()
        self._caches: Sequence[Any] = ()
        builtins.__called__ = self._called.add  # type: ignore[attr-defined]
        compiled = SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            path = loader.get_filename(name)
            return self._compiled(path) if path.startswith(f"{root}/acme_manager/") else compiled(loader, name)

        SourceFileLoader.get_code = get_code  # type: ignore[assignment, method-assign]

    def _compiled(self, path: str) -> CodeType:
        """Compile a module, instrumenting each function to record its calls."""
        tree = ast.parse(Path(path).read_bytes())
        for node in ast.walk(tree):
            if isinstance(node, FUNCTIONS):
                note = ast.parse(f"__called__({self._place(path, first_line(node))!r})").body
                node.body[ast.get_docstring(node) is not None : 0] = note
        return compile(ast.fix_missing_locations(tree), path, "exec", dont_inherit=True)

    def _place(self, path: str, line: int) -> str:
        return f"{path.removeprefix(f'{self._root}/')}:{line}"

    def _assign_calls_to_test(self, test: str) -> None:
        self._calls[test] = [*self._called]
        self._called.clear()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        """Record the functions that a test and its fixtures call. Caches are cleared so that they hide no call."""
        for cache in self._caches:
            cache.cache_clear()
        try:
            return (yield)
        finally:
            self._assign_calls_to_test(item.nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record the failed test."""
        if report.failed:
            self._failed = report.nodeid

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Run all tests once, then the relevant tests for each fault."""
        if session.testsfailed:
            return True
        self._assign_calls_to_test("")  # what runs when a module is imported
        self._caches = _caches()
        began = time.monotonic()
        parts = [session.items[number::_MAX_FORKS] for number in range(_MAX_FORKS)]
        for _, result in _in_forks(functools.partial(self._run_and_record_calls, session), parts):
            failed, calls = result or ("they have been killed", {})
            if failed:
                print("Tests fail without any fault:", failed)
                return True
            self._calls |= calls
        timeout = 60 + 3 * int(time.monotonic() - began)  # seconds: a fault may make a test endless
        noticed = functools.partial(self._find_detecting_test, session, self._functions())
        for fault, failed_test in _in_forks(noticed, self._drawn, timeout):
            detector = "a test that never ends" if failed_test is None else failed_test
            print(f"{detector or 'NOBODY'}\n    {fault.file}:{fault.line}: {fault.before} => {fault.after}", flush=True)
            if not detector:
                self.missed.append(fault)
        self.complete = True
        return True

    def _run_and_record_calls(
        self, session: pytest.Session, items: list[pytest.Item]
    ) -> tuple[str, Mapping[str, Sequence[str]]]:
        session.items = items
        return self._run_until_failure(session), self._calls

    def _run_until_failure(self, session: pytest.Session) -> str:
        with suppress(session.Failed, session.Interrupted):
            run_tests(session)
        return self._failed

    def _functions(self) -> Mapping[str, Sequence[FunctionType]]:
        functions: dict[str, list[FunctionType]] = {}
        for function in _objects(FunctionType):
            functions.setdefault(
                self._place(function.__code__.co_filename, function.__code__.co_firstlineno), []
            ).append(function)
        return functions

    def _find_detecting_test(
        self, session: pytest.Session, functions: Mapping[str, Sequence[FunctionType]], fault: Fault
    ) -> str:
        """Return the test or lint error that detects a fault. Tests with the fewest calls run first."""
        file = self._root / fault.file
        place = f"{fault.file}:{fault.function}"
        planted = fault.planted(file.read_bytes())
        if lint_error := _find_lint_error(planted):
            return lint_error
        code = compile(planted, file, "exec", dont_inherit=True)
        new = next((nested for nested in _walk_code_objects(code) if nested.co_firstlineno == fault.function), None)
        targets = functions.get(place, ())
        if (
            new is None
            or place in self._calls[""]
            or any(target.__code__.co_freevars != new.co_freevars for target in targets)
        ):
            return self._find_detecting_test_in_new_process(fault, planted)

        for target in targets:
            target.__code__ = new
        session.items = [item for item in session.items if place in self._calls[item.nodeid]]
        session.items.sort(key=lambda item: len(self._calls[item.nodeid]))
        return self._run_until_failure(session)

    def _find_detecting_test_in_new_process(self, fault: Fault, planted: bytes) -> str:
        """Return the test that detects a fault in import-time code, among tests of the module and its importers."""
        package = ".".join(fault.file.parent.parts)
        name = fault.file.stem
        imports = (f"from {package}.{name} import", f"from {package} import")
        files = {str(fault.file)} | {
            str(file.relative_to(self._root))
            for file in (self._root / "acme_manager").rglob("*.py")
            if any(statement in file.read_text(encoding="utf-8") for statement in imports)
        }
        calls = {
            test: {location.partition(":")[0] for location in called} for test, called in self._calls.items() if test
        }
        always = set.intersection(*calls.values())  # by fixtures
        # A test that calls nothing beyond the fixtures inspects module-level state.
        candidates = [test for test, called in calls.items() if called <= always or called & files]
        candidates.sort(key=lambda test: len(self._calls[test]))
        with tempfile.TemporaryDirectory() as folder:
            copy = shutil.copytree(self._root, Path(folder) / "copy")
            (copy / fault.file).write_bytes(planted)
            parts = filter(None, (candidates[:_FIRST_BATCH_SIZE], candidates[_FIRST_BATCH_SIZE:]))
            return next(filter(None, (_failure(copy, tests) for tests in parts)), "")


def _objects(kind: type[_T]) -> Sequence[_T]:
    gc.unfreeze()  # get_objects() omits frozen objects
    instances = [candidate for candidate in gc.get_objects() if isinstance(candidate, kind)]
    gc.freeze()
    return instances


def _caches() -> Sequence[Any]:
    """Return the project's function caches, except those of lists that are slow to load."""
    caches: Sequence[Any] = _objects(type(functools.cache(len)))
    excluded = {"_public_suffixes", "_registries"}
    return [
        cache for cache in caches if cache.__module__.startswith("acme_manager.") and cache.__name__ not in excluded
    ]


def _failure(copy: Path, tests: Sequence[str]) -> str:
    """Run tests in a new process until one fails, and return its name; empty if none does."""
    command = ["setpriv", "--pdeathsig", "KILL", sys.executable, "-m", "pytest", *OPTIONS, "-rfE", *tests]
    env = os.environ | {"PYTHONPATH": str(copy)}
    run = subprocess.run(command, check=False, cwd=copy, env=env, stdout=subprocess.PIPE, text=True)
    failed = (line for line in run.stdout.splitlines() if line.startswith(("FAILED", "ERROR")))
    return next(failed, f"status {run.returncode}") if run.returncode else ""


def _in_forks(work: Callable[[_T], Any], about: Iterable[_T], timeout: int = 0) -> Iterator[tuple[_T, Any]]:
    """Call a function in a few concurrent forks, and yield each argument with its result.

    The result is None if the call took longer than `timeout` seconds. A timeout of 0 means no limit.
    """
    running = dict[int, tuple[_T, Path]]()

    def wait_for_child() -> tuple[_T, Any]:
        argument, result_file = running.pop(os.wait()[0])
        return argument, json.loads(result_file.read_text(encoding="utf-8")) if result_file.exists() else None

    for argument in about:
        if len(running) == _MAX_FORKS:
            yield wait_for_child()
        result_file = Path(tempfile.mkdtemp()) / "said"
        if child := os.fork():
            running[child] = argument, result_file
            continue
        try:
            signal.alarm(timeout)
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, 1)
            os.dup2(nowhere, 2)
            result_file.write_text(json.dumps(work(argument)), encoding="utf-8")
        finally:
            os._exit(0)
    while running:
        yield wait_for_child()


def _walk_code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield the code objects of all functions in a module, outermost first."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _walk_code_objects(constant)


def _find_lint_error(code: bytes) -> str:
    """Return the linter's first finding, such as the unused name of an error that is no longer logged."""
    command = [sys.executable, "-m", "ruff", "check", "--isolated", "--select=F", "--output-format=concise", "--quiet"]
    run = subprocess.run([*command, "-"], check=False, stdout=subprocess.PIPE, input=code)
    return run.stdout.decode().partition("\n")[0]
