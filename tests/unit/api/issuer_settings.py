"""Sample issuers and DNS credentials, and requests that check that no response reveals their secret."""

from __future__ import annotations

import json

from tests.unit.api.world import ADMIN

SECRET = "aGlkZGVuLXNlY3JldA00"
CA = {"ca_dir_url": "https://stored.test/dir"}
FIELDS = {"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_KEY": "key"}
DNS = {"provider": "rfc2136", "zones": ["example.com"], "fields": FIELDS | {"RFC2136_TSIG_SECRET": SECRET}}


async def send(api, request, status, body=None):
    method, path = request.split()
    response = await api.client.open(f"/api/v1{path}", method=method, headers=ADMIN, json=body)
    text = await response.get_data(as_text=True)
    assert response.status_code == status, (body, text)
    assert SECRET not in text
    return json.loads(text or "null") if status < 400 else text
