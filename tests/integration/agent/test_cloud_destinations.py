"""The programs for Azure and Google, with the vendors' SDKs against mocks."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import pytest
from joserfc.jwk import RSAKey

from acme_manager.agent.destinations.program import DestinationProgram, DestinationProgramFailed
from tests.integration.agent.destination_programs import (
    build_preloaded_sdk_path,
    build_program_input,
    expect_failure,
    make_program,
)
from tests.support.servers.clouds import azure_key_vault, build_error, google_certificate_manager
from tests.unit.agent.conftest import cheap_files

__all__ = ["cheap_files"]

pytestmark = pytest.mark.exhaustive

AZURE = "azure-key-vault"
GOOGLE = "google-certificate-manager"
MOCKS = {AZURE: azure_key_vault, GOOGLE: google_certificate_manager}


def make_preloaded_program(folder: Path, name: str, env: Mapping[str, str]) -> DestinationProgram:
    return make_program(name, {**env, "PATH": build_preloaded_sdk_path(folder, name)})


@pytest.mark.parametrize("name", MOCKS)
async def test_renewal_replaces_the_same_object_and_is_read_back(tmp_path: Path, name: str) -> None:
    first = build_program_input("www.example.test")
    second = build_program_input("shop.example.test")
    with MOCKS[name](tmp_path) as cloud:
        program = make_preloaded_program(tmp_path, name, cloud.env)
        assert await program.find_setup_error() == ""
        assert "would create" in (await program.run_action("preview", **first))["would"]
        await make_program(name, cloud.env).deliver_certificate(first)  # entirely inside the sandbox
        with pytest.raises(DestinationProgramFailed, match="a different certificate") as failure:
            await program.run_action("verify", **second)
        assert failure.value.cause == ""  # so the agent delivers again
        await program.deliver_certificate(second)
        await program.run_action("verify", **second)
        cloud.write_error = build_error(429, "Slow down")
        await expect_failure(program, first, "Slow down", "unavailable")
        assert cloud.versions == {"www": [first["fullchain"], second["fullchain"]]}
    await expect_failure(program, first, "can't be reached", "unavailable")


@pytest.mark.parametrize(
    ("name", "variable", "value", "message"),
    [
        (AZURE, "AZURE_CLIENT_SECRET", "", "set either"),
        (AZURE, "AZURE_CLIENT_SECRET", "wrong-secret", "login to Azure failed.*AADSTS7000215"),
        (AZURE, "AZURE_CERTIFICATE_NAME", "www.example.test", "letters, digits and hyphens"),
        (GOOGLE, "GOOGLE_APPLICATION_CREDENTIALS", "", "set either"),
        (GOOGLE, "GOOGLE_APPLICATION_CREDENTIALS", "/dev/null", "not a service account key"),
        (GOOGLE, "GOOGLE_CLOUD_PROJECT", "other", "Certificate Manager Editor"),
    ],
)
async def test_wrong_settings_are_explained(tmp_path: Path, name: str, variable: str, value: str, message: str) -> None:
    with MOCKS[name](tmp_path) as cloud:
        program = make_preloaded_program(tmp_path, name, {**cloud.env, variable: value})
        await expect_failure(program, build_program_input("www.example.test"), message, "credentials")


async def test_vault_keeps_tags_and_key_policy_and_gets_no_duplicate_versions(tmp_path: Path) -> None:
    payload = {**build_program_input("www.example.test"), "key_type": "ec256"}
    with azure_key_vault(tmp_path) as cloud:
        program = make_preloaded_program(tmp_path, AZURE, cloud.env)
        cloud.write_error = build_error(409, "Deleted", innererror={"code": "ObjectIsDeletedButRecoverable"})
        await expect_failure(program, payload, "az keyvault certificate recover", "credentials")
        cloud.write_error = None
        cloud.resources["www"] = {
            "id": f"{cloud.url}/certificates/www/0",
            "attributes": {"enabled": True},
            "policy": {
                "secret_props": {"contentType": "application/x-pem-file"},
                "key_props": {"exportable": False, "kty": "RSA-HSM"},
            },
            "tags": {"team": "shop"},
        }
        await program.deliver_certificate(payload)
        await program.deliver_certificate(payload)
        assert cloud.versions == {"www": [payload["fullchain"]]}
        assert cloud.resources["www"]["tags"] == {"team": "shop"}
        assert cloud.resources["www"]["policy"]["key_props"] == {"exportable": False, "kty": "EC-HSM"}


async def test_google_failures_are_explained(tmp_path: Path) -> None:
    payload = build_program_input("www.example.test")
    with google_certificate_manager(tmp_path) as cloud:
        key_file = tmp_path / cloud.env["GOOGLE_APPLICATION_CREDENTIALS"]
        key_file.write_text(key_file.read_text(), encoding="utf-8-sig")  # as a Windows editor saves the file
        program = make_preloaded_program(tmp_path, GOOGLE, {**cloud.env, "GOOGLE_CERTIFICATE_SCOPE": "ALL_REGIONS"})
        other_key = RSAKey.generate_key(2048).as_pem(private=True).decode()
        await expect_failure(program, {**payload, "key": other_key}, "does not match", "")
        cloud.resources["www"] = {"managed": {"domains": ["www.example.test"]}}
        await expect_failure(program, payload, "Google-managed", "credentials")
        cloud.resources["www"] = {"scope": "EDGE_CACHE"}
        await expect_failure(program, payload, "another scope", "credentials")
        key_file.write_text(json.dumps({**json.loads(key_file.read_bytes()), "private_key": other_key}))
        await expect_failure(program, payload, "login to Google Cloud failed", "credentials")
