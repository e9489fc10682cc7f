"""Tokens and API keys, as they arrive in headers and at the log-in page."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.domain.access.token import hash_secret
from tests.unit.server.api.harness import ADMIN, open_api

KEY = "correct horse, battery: stäple"


@pytest.mark.exhaustive
@pytest.mark.parametrize("damaged", ['"{}"', "\ufeff{}", "\u201c{}\u201d", "TOKEN={}"])
async def test_token_with_paste_artifacts_is_accepted(damaged: str) -> None:
    async with open_api() as api:
        token = api.token()["Authorization"].removeprefix("Bearer ")
        headers = {"Authorization": f"Bearer {damaged.format(token)}"}
        assert (await api.client.get("/api/v1/token/self", headers=headers)).status_code == 200


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("hashed", "sent", "status"),
    [
        (KEY, KEY, 200),
        (KEY, KEY.replace(" ", ""), 401),
        (f"{KEY}\n", KEY, 200),  # echo "$KEY" | sha256sum
        ("k3y", "\u201ck3y\u201d", 200),
        ('"k3y"', '"k3y"', 200),
        ('"k3y"', "k3y", 401),
        ("NAME=k3y", "NAME=k3y", 200),
        ("k3y", "k3", 401),
    ],
)
async def test_api_key_accepts_any_text_and_unambiguous_paste_artifacts(hashed: str, sent: str, status: int) -> None:
    async with open_api() as api:
        settings = api.services.settings
        common = attrs.evolve(settings.common, api_key_hash=hash_secret(hashed))
        settings.apply_config(attrs.evolve(settings.config, common=common))
        response = await api.client.get("/api/v1/token", headers={"X-API-Key": sent})
        assert response.status_code == status


async def test_misplaced_credential_error_explains_correct_usage() -> None:
    async with open_api() as api:
        response = await api.client.get("/api/v1/events", headers=ADMIN)
        assert (response.status_code, "needs an API token" in (await response.get_json())["detail"]) == (
            401,
            True,
        )
        bare = {"Authorization": api.token()["Authorization"].removeprefix("Bearer ")}
        response = await api.client.get("/api/v1/token/self", headers=bare)
        assert (response.status_code, "needs 'Bearer ' before it" in (await response.get_json())["detail"]) == (
            401,
            True,
        )
