"""Sample server configurations."""

from __future__ import annotations

import base64
from typing import Any

KEY = base64.b64encode(b"k" * 32).decode()
OTHER_KEY = base64.b64encode(b"o" * 32).decode()
INLINE: dict[str, Any] = {
    "common": {
        "api_key_hash": "a" * 64,
        "api_keys": [{"hash": "b" * 64, "purpose": "Anna"}],
        "ring_keys": [KEY, OTHER_KEY],
        "plugins": [{"name": "dns", "path": "/opt/dns", "checksum": "c" * 64, "env": {"PASSWORD": "plugin secret"}}],
        "heartbeat_url": "https://monitor.example/ping/secret",
        "notifications": [{"name": "chat", "to": "https://chat.example/hook", "signing_secret": "whsec_c2VjcmV0"}],
    },
    "issuer": {"le": {"ca_dir_url": "https://ca.example/dir", "eab": True, "kid": "12345", "hmac": "aG1hYw"}},
    "storage": {
        "vault": {
            "url": "https://vault.example",
            "role_id": "role-id",
            "secret_id": "secret-id",
            "secret_engine": "secret",
            "certificate_prefix": "certificates",
        }
    },
    "dns_credentials": {"main": {"provider": "cloudflare", "env": {"CF_DNS_API_TOKEN": "dns token"}}},
    "ui": {
        "external_url": "https://acme.example",
        "oidc": {"issuer_url": "https://sso.example", "client_id": "a", "client_secret": "no", "admin_groups": ["a"]},
    },
    "tls": {"secret": KEY},
}
CLEAN = """\
common:
  server_managed_keys: true
issuer:
  letsencrypt:
    ca_dir_url: https://acme-v02.api.letsencrypt.org/directory
    contact: you@example.com
    overall_request_limit: 18
storage:
  vault:
    url: https://vault.example.com:8200
    role_id: role
    secret_id: secret
    secret_engine: secret
    certificate_prefix: certificates
"""
