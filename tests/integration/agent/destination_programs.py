"""Runs destination programs as the agent does."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import trio

from acme_manager.agent.config.model import Destination
from acme_manager.agent.destinations.program import DestinationProgram, DestinationProgramFailed
from acme_manager.common.plugin_runner import locate_shipped_plugin
from tests.integration.dns.shipped import runner
from tests.support.program import PATH, new_folder
from tests.support.server_pool import pooled_python
from tests.support.tls import authority

_SDK_IMPORTS = {
    # With its own credentials, the client searches for no others.
    "aws-acm": (
        "import boto3; boto3.Session().client('acm', 'eu-central-1', aws_access_key_id='id', aws_secret_access_key='x')"
    ),
    "azure-key-vault": "import azure.identity, azure.keyvault.certificates",
    # The SDK reads this variable of the mock on import.
    "google-certificate-manager": (
        "import os; os.environ['NO_GCE_CHECK'] = 'true'; import google.cloud.certificate_manager_v1"
    ),
    "redfish": "import redfish_utilities",
}


def build_preloaded_sdk_path(folder: Path, program: str) -> str:
    """Return a PATH whose Python has imported a program's SDK. The import takes most of a run's CPU time."""
    return f"{pooled_python(folder, _SDK_IMPORTS[program]).parent}:{PATH}"


def build_program_input(*names: str) -> Mapping[str, Any]:
    """Return the input that the agent passes to a program for a new certificate."""
    made = authority().issue_cert(*names)
    leaf, *chain = (blob.bytes().decode() for blob in made.cert_chain_pems)
    chain = "".join([*chain, authority().cert_pem.bytes().decode()])
    key = made.private_key_pem.bytes().decode()
    document = {"certificate": leaf, "chain": chain, "fullchain": leaf + chain, "key": key}
    return {"version": 1, "name": f"ca/{names[0]}", "domain": names[0], "names": list(names), **document}


async def run_destination_program(
    folder: Path, program: str | Path, action: str, request: Mapping[str, Any], **env: str
) -> Mapping[str, Any]:
    """Run a program, or a substitute for it, as the agent does, and return its response."""
    done = await trio.run_process(
        [program if isinstance(program, Path) else locate_shipped_plugin(f"destinations/{program}"), action],
        env={"PATH": f"{Path(sys.executable).parent}:{PATH}", "LANG": "C.UTF-8", **env},
        cwd=new_folder(folder, Path(program).name),
        stdin=json.dumps(request).encode(),
        capture_stdout=True,
        capture_stderr=True,
        check=False,
    )
    assert b"Traceback" not in done.stderr, done.stderr.decode()
    answer: Mapping[str, Any] = json.loads(done.stdout)
    assert bool(done.returncode) == ("error" in answer)
    return answer


def make_program(name: str, env: Mapping[str, str]) -> DestinationProgram:
    """Return a shipped program in the agent's sandbox. Its PATH selects the libraries of the tests."""
    path = f"{Path(sys.executable).parent}:{PATH}"
    return DestinationProgram(Destination(name="target", program=name, env={"PATH": path, **env}), runner())


async def expect_failure(program: DestinationProgram, payload: Mapping[str, Any], pattern: str, cause: str) -> None:
    """Assert that a delivery fails with this message and cause."""
    with pytest.raises(DestinationProgramFailed, match=pattern) as failure:
        await program.deliver_certificate(payload)
    assert failure.value.cause == cause, failure.value
