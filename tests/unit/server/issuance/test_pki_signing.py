"""The signer waits for a limited time while the leader creates the built-in CA."""

from __future__ import annotations

import math
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import IssuanceFailed, PrivateCaFault, StorageUnavailable
from acme_manager.server.issuance.pki_signing import SET_UP_TIMEOUT_SECONDS, PkiSigner


async def test_slow_start_of_storage_does_not_shorten_the_wait_for_the_ca(autojump_clock) -> None:
    engine = AsyncMock()
    signer = PkiSigner(IssuerConfig(name="private", role="servers"), engine, Mock(), built_in=True)
    engine.send_request.side_effect = StorageUnavailable("no active node")
    with pytest.raises(StorageUnavailable):
        await signer.check_role_can_sign(math.inf)
    await trio.sleep(2 * SET_UP_TIMEOUT_SECONDS)

    engine.send_request.side_effect = IssuanceFailed("unknown role: servers")
    storage_ready_at = trio.current_time()
    with pytest.raises(PrivateCaFault):
        await signer.check_role_can_sign(math.inf)
    assert trio.current_time() - storage_ready_at == pytest.approx(SET_UP_TIMEOUT_SECONDS, abs=1)
