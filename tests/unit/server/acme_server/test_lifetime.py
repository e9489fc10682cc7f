"""The lifetime that an ACME client requests. tests/integration/issuance tries it on a real PKI engine."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest

from acme_manager.domain.certificates.certificate import certificate_to_json
from acme_manager.domain.cluster import formats
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.services.harness import NOW

NOT_AFTER = NOW + timedelta(days=6, hours=20)


@pytest.mark.parametrize(("version", "exact"), [(formats.EXACT_EXPIRY - 1, None), (formats.EXACT_EXPIRY, NOT_AFTER)])
async def test_exact_expiry_is_stored_only_once_all_nodes_know_the_field(version, exact, monkeypatch):
    async with open_acme_test_server() as server:
        monkeypatch.setattr(server.harness.cluster, "get_data_format", lambda: version)
        settings = server.harness.services.settings
        limited = attrs.evolve(settings.issuers["test"], max_days=30)
        settings.apply_config(attrs.evolve(settings.config, issuers={"test": limited}))

        await (await server.registered()).certificate("a.example.com", notAfter=NOT_AFTER.isoformat())

        (request,) = server.harness.ca.requests
        assert (request.days, request.not_after) == (7, exact)
        (record,) = server.harness.state.certificates.records()
        assert ("acme_not_after" in certificate_to_json(record)) == bool(exact)
