"""A new setting of issuers reaches reloads and stored issuers."""

from __future__ import annotations

import ast
from pathlib import Path
from unittest.mock import MagicMock

import attrs
import pytest

from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.common.config.stored_issuer import IssuerParams
from acme_manager.server import issuance
from acme_manager.server.issuance.issuer import collect_issuer_settings

DERIVED_FIELDS = {"name", "eab", "is_stored", "ca_bundle_pem", "blocked_fallbacks"}
FILE_ONLY_KEYS = {
    "certificate_timeout",
    "engine",
    "http_challenge_config",
    "limits",
    "max_orders",
    "overall_request_limit",
    "unregister",
}


class RecordingCommonConfig:
    """The default `common` section, which records the keys that are read."""

    def __init__(self):
        self.read_keys = set()

    def __getattr__(self, key):
        self.read_keys.add(key)
        return getattr(CommonConfig(), key)


@pytest.mark.exhaustive
def test_every_common_key_that_issuers_read_is_compared_at_a_reload():
    used_keys = {
        node.attr
        for path in Path(issuance.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and node.attr in attrs.fields_dict(CommonConfig)
    }
    common = RecordingCommonConfig()
    collect_issuer_settings("test", MagicMock(common=common))
    assert used_keys == common.read_keys, "add the key to collect_issuer_settings"


def test_every_issuer_key_is_available_to_stored_issuers_or_only_in_the_file():
    missing = attrs.fields_dict(IssuerConfig).keys() - attrs.fields_dict(IssuerParams).keys()
    assert missing == DERIVED_FIELDS | FILE_ONLY_KEYS, "add the key to IssuerParams or to FILE_ONLY_KEYS"
