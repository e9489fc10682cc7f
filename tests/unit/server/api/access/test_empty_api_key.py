"""The hash of an empty key admits nobody. The Go version's guide has that hash, and an unset variable produces it."""

from __future__ import annotations

import pytest

from acme_manager.common.config.model import ApiKey, CommonConfig
from acme_manager.common.errors import NotAuthenticated
from acme_manager.domain.access.token import hash_secret
from tests.unit.server.api.harness import open_api


async def test_key_that_is_empty_after_cleaning_is_refused():
    keys = (ApiKey(hash=hash_secret(""), purpose="printf"), ApiKey(hash=hash_secret("\n"), purpose="echo"))
    async with open_api(common=CommonConfig(api_keys=keys)) as api:
        assert (await api.client.get("/api/v1/audit", headers={"X-API-Key": '""'})).status_code == 401
        for text in ("", " ", "\n", ",", "API_KEY="):
            with pytest.raises(NotAuthenticated):
                api.services.access.sessions.log_in_with_api_key(text)
