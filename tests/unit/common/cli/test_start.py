"""Startup behavior of both programs before their main modules are imported."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("name", ["server", "client"])
def test_version_is_printed_without_importing_dependencies(name: str) -> None:
    body = f"""if True:
        import sys
        from acme_manager.common.cli.start import {name}
        assert {name}() == 0
        bases = "trio hypercorn quart httpx hvac acme cryptography dns attr attrs cattrs prometheus_client yaml"
        assert not sys.modules.keys() & set(bases.split())
    """
    command = [sys.executable, "-c", body, "--version"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(f"acme-manager-{name}, version ")


@pytest.mark.parametrize(
    ("name", "flag", "expected_output"), [("server", "--dns.list", "雨云"), ("client", "renew --help", "…")]
)
def test_non_unicode_locale_works(name: str, flag: str, expected_output: str) -> None:
    body = f"import sys; from acme_manager.common.cli.start import {name}; sys.exit({name}())"
    ascii_only = {**os.environ, "LC_ALL": "POSIX", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    done = subprocess.run(
        [sys.executable, "-c", body, *flag.split()], capture_output=True, env=ascii_only, timeout=120, check=False
    )
    assert (done.returncode, done.stderr) == (0, b"")
    assert expected_output in done.stdout.decode()


@pytest.mark.parametrize("name", ["server", "client"])
def test_an_interrupt_while_the_program_is_imported_ends_it_quietly(name: str) -> None:
    program_module = "agent" if name == "client" else name
    body = f"""if True:
        import signal, sys
        from acme_manager.common.cli.start import {name}
        class Interrupting:
            def find_spec(self, module, *_):
                if module == "acme_manager.{program_module}.cli.main":
                    signal.raise_signal(signal.SIGINT)
        sys.meta_path.insert(0, Interrupting())
        sys.exit({name}())
    """
    done = subprocess.run([sys.executable, "-c", body], capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


@pytest.mark.parametrize(
    ("name", "flag", "buffered"),
    [("server", "--dns.list", True), ("server", "-version", True), ("client", "--help", False)],
)
def test_closed_output_pipe_is_handled(name: str, flag: str, buffered: bool) -> None:
    reader, output = os.pipe()
    os.close(reader)
    body = f"import sys; from acme_manager.common.cli.start import {name}; sys.exit({name}())"
    command = [sys.executable, *([] if buffered else ["-u"]), "-c", body, flag]
    done = subprocess.run(command, stdout=output, stderr=subprocess.PIPE, text=True, timeout=120, check=False)
    os.close(output)
    assert (done.returncode, done.stderr) == (0, "")


def test_agent_starts_without_the_models_of_the_server() -> None:
    command = [sys.executable, "-c", "import sys, acme_manager.agent.cli.main; print(*sys.modules)"]
    modules = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout.split()
    server_modules = (
        "common.config.model",
        "common.config.flags",
        "domain.request_bodies",
        "domain.access.token",
        "domain.private_ca.builtin",
    )
    assert [name for name in server_modules if f"acme_manager.{name}" in modules] == []


def test_sync_starts_without_the_code_that_only_changes_need(tmp_path) -> None:
    body = """if True:
        import atexit, sys
        from acme_manager.common.cli.start import client
        atexit.register(lambda: print(*sys.modules))
        client()
    """
    command = [sys.executable, "-c", body, "sync", f"--root={tmp_path}"]
    modules = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout.split()
    unneeded = (
        "agent.cli.main",
        "agent.cli.setup_flags",
        "agent.files.host_keys",
        "agent.run.runner",
        "agent.setup.apply.runner",
        "agent.setup.obtain.runner",
        "agent.setup.request_keys",
        "agent.verification.name_lookup",
        "common.config.model",
        "common.plugin_runner",
        "domain.access.token",
        "domain.endpoints.endpoint",
        "domain.health.reasons",
    )
    assert "acme_manager.agent.cli.sync" in modules
    assert [name for name in unneeded if f"acme_manager.{name}" in modules] == []
    assert "prometheus_client" not in modules


def test_overlong_common_name_prints_no_python_warning():
    body = """if True:
        import sys
        from acme_manager.common.cli import start
        def main():
            from cryptography import x509
            x509.NameAttribute(x509.NameOID.COMMON_NAME, "a" * 65, _validate=False)  # as when a certificate is read
            return 0
        sys.exit(start._import_and_run_program("client", "__main__"))
    """
    done = subprocess.run([sys.executable, "-c", body], capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
