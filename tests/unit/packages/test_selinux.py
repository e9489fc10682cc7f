"""The SELinux modules of the RPMs, compiled and queried with the SELinux tools.

The base policy is our own, because Debian's policy would give the programs the right label even without our modules.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from acme_manager.agent.relay.activation import RELAY_ADDRESS
from acme_manager.agent.setup.challenges import route_check
from acme_manager.domain.hosts.service_snippets import AGENT_CERTIFICATE_FOLDER
from scripts.packages.builder import AGENT, PROGRAMS, Program, render_template_folder
from tests.support.program import WAIT_TIMEOUT_SECONDS, find_program

TEMPLATES = Path(__file__).parents[3] / "config/packages/rpm"
BASE_POLICY = Path(__file__).with_name("base_policy.cil")


def run_tool(name: str, *arguments: str | Path) -> str:
    command = [find_program(name), *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=WAIT_TIMEOUT_SECONDS, check=True).stdout


def locate_module(program: Program, suffix: str = "") -> Path:
    return TEMPLATES / program.package / "usr/share" / program.package / f"{program.package}{suffix}.cil"


def compile_policy(folder: Path, *modules: Path, rules: str = "") -> None:
    """Write the files `policy` and `file_contexts` for the base policy with these modules and further rules."""
    (folder / "rules.cil").write_text(rules)
    outputs = (f"--output={folder}/policy", f"--filecontext={folder}/file_contexts")
    # Without --verbose, secilc 3.4 ignores conflicting port rules.
    run_tool("secilc", "--verbose", *outputs, BASE_POLICY, folder / "rules.cil", *modules)


def query_file_type(folder: Path, path: str, file_class: str = "file") -> str:
    return run_tool("matchpathcon", "-n", "-f", folder / "file_contexts", "-m", file_class, path).split(":")[2]


@pytest.mark.exhaustive
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.role)
def test_each_package_labels_its_own_programs(program: Program, tmp_path: Path) -> None:
    paths = [f"/usr/lib/{program.package}/bin/{command}" for command in program.commands]
    compile_policy(tmp_path)
    assert {query_file_type(tmp_path, path) for path in paths} == {"lib_t"}
    compile_policy(tmp_path, locate_module(program))
    assert {query_file_type(tmp_path, path) for path in paths} == {"bin_t"}
    assert query_file_type(tmp_path, f"/usr/lib/{program.package}/lib/python3/site-packages/a.so") == "lib_t"


def test_with_both_packages_only_the_agents_folder_has_the_label_of_certificates(tmp_path: Path) -> None:
    compile_policy(tmp_path, *TEMPLATES.rglob("*.cil"))
    assert query_file_type(tmp_path, "/var/lib/acme-manager-client", "dir") == "cert_t"
    assert query_file_type(tmp_path, f"{AGENT_CERTIFICATE_FOLDER}site.key", "lnk_file") == "cert_t"
    assert query_file_type(tmp_path, f"{AGENT_CERTIFICATE_FOLDER}issuer/site.key") == "cert_t"
    assert query_file_type(tmp_path, "/var/lib/acme-manager/storage") == "var_lib_t"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "domains",
    [("httpd_t",), ("haproxy_t",), pytest.param(("httpd_t", "haproxy_t"), marks=pytest.mark.long)],
    ids="+".join,
)
def test_the_web_servers_of_a_policy_may_connect_to_the_relay_only(domains: tuple[str, ...], tmp_path: Path) -> None:
    compile_policy(tmp_path, locate_module(AGENT, "-relay"), rules="".join(f"(type {name})" for name in domains))
    rules = run_tool("sesearch", "--allow", "--target=acme_manager_relay_port_t", tmp_path / "policy")
    assert set(rules.splitlines()) == {
        "allow init_t port_type:tcp_socket name_bind;",
        *(f"allow {domain} acme_manager_relay_port_t:tcp_socket name_connect;" for domain in domains),
    }


@pytest.mark.exhaustive
def test_only_the_relays_port_gets_our_type(tmp_path: Path) -> None:
    compile_policy(tmp_path, locate_module(AGENT, "-relay"))
    ports = run_tool("seinfo", tmp_path / "policy", "--portcon")
    assert re.findall(r"portcon (.+) \S+:acme_manager_relay_port_t:", ports) == [f"tcp {RELAY_ADDRESS[1]}"]


def test_the_labels_compile_if_another_module_has_the_relays_port(tmp_path: Path) -> None:
    rules = f"(portcon tcp {RELAY_ADDRESS[1]} (system_u object_r reserved_port_t ((s0) (s0))))"
    with pytest.raises(subprocess.CalledProcessError):
        compile_policy(tmp_path, locate_module(AGENT, "-relay"), rules=rules)
    compile_policy(tmp_path, locate_module(AGENT), rules=rules)
    assert query_file_type(tmp_path, "/var/lib/acme-manager-client", "dir") == "cert_t"


def test_the_advice_for_a_blocked_relay_names_a_program_of_the_rpm(tmp_path: Path) -> None:
    render_template_folder(TEMPLATES / "program", tmp_path, AGENT.words)
    (program,) = re.findall(r"SELinux, run `/(\S+)`", route_check._RELAY_ADVICE)
    assert (tmp_path / program).stat().st_mode & 0o100
