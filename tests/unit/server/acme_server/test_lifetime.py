"""The lifetime that an ACME client requests. tests/integration/issuance tries it on a real PKI engine."""

from __future__ import annotations

from datetime import timedelta

import attrs

from acme_manager.domain.certificates.certificate import certificate_to_json
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.services.harness import NOW

NOT_AFTER = NOW + timedelta(days=6, hours=20)


async def test_exact_expiry_is_stored():
    async with open_acme_test_server() as server:
        settings = server.harness.services.settings
        limited = attrs.evolve(settings.issuers["test"], max_days=30)
        settings.apply_config(attrs.evolve(settings.config, issuers={"test": limited}))

        await (await server.registered()).certificate("a.example.com", notAfter=NOT_AFTER.isoformat())

        (request,) = server.harness.ca.requests
        assert (request.days, request.not_after) == (7, NOT_AFTER)
        (record,) = server.harness.state.certificates.records()
        assert "acme_not_after" in certificate_to_json(record)
