"""The client that a server offers for download runs on a Python without any installed package."""

from __future__ import annotations

import ast
import io
import json
import sys
import zipfile

import pytest
import trio

from acme_manager.admin_cli.single_file import build_from_installation
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.admin_cli.declarative.site import open_site

pytestmark = pytest.mark.exhaustive

FILE = b"version: 1\ncertificates: [{owner: web, issuer: test, domain: www.example.com}]\n"
DRAW_WITH_RICH = """
import sys
sys.path.insert(0, sys.argv[1])
from acme_manager.admin_cli.local_io import terminal
with terminal.show_progress_bar("Ordering") as update:
    update("Ordering", 1, 2)
terminal.print_wrapped_table(["NAME"], [[("\\u65e5\\u672c.example", "red")]])
"""


async def run_bare_python(*arguments, **options):
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        command = [sys.executable, "-I", "-S", "-X", "utf8", *arguments]
        return (await trio.run_process(command, capture_stdout=True, **options)).stdout


async def test_downloaded_file_applies_yaml_and_draws_on_a_terminal(tmp_path):
    program = tmp_path / "acme-manager"
    async with open_site() as site:
        program.write_bytes(await (await site.server.api.client.get("/install/acme-manager.pyz")).get_data())
        environ = {
            "ACME_MANAGER_URL": site.server.url,
            "ACME_MANAGER_API_KEY": "admin",
            "ACME_MANAGER_CONFIG_DIR": str(tmp_path),
        }
        output = await run_bare_python(program, "apply", "-f", "-", "--yes", "-o", "json", stdin=FILE, env=environ)
        assert [change["name"] for change in json.loads(output)["changes"]] == ["web/test/www.example.com"]
        assert site.list_certificates() == ["web/test/www.example.com"]
    assert b".example" in await run_bare_python("-c", DRAW_WITH_RICH, program, env={"FORCE_COLOR": "1"})


def test_file_has_the_licenses_and_every_module_that_the_client_imports():
    with zipfile.ZipFile(io.BytesIO(build_from_installation())) as archive:
        names = archive.namelist()
        sources = {name: archive.read(name) for name in names if name.startswith("acme_manager/")}
    assert {name.split("/")[1] for name in names if name.startswith("licenses/")} >= {
        "click",
        "pyasn1",
        "pyyaml",
        "rich",
    }
    packed = {name.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for name in names}
    missing = set()
    for name, source in sources.items():
        nodes = list(ast.walk(ast.parse(source)))
        modules = {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
        modules |= {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
        packages = {module.partition(".")[0] for module in modules - packed}
        missing |= {(name.rpartition("/")[2], package) for package in packages - sys.stdlib_module_names}
    assert missing == {("key_files.py", "cryptography")}  # optional
