"""The requests that plugins/lexicon makes through the real library, whose HTTP transport is replaced."""

from __future__ import annotations

import io
import json
import os
import runpy

import pytest
import requests
import tldextract
from urllib3.util import connection

from acme_manager import shipped_plugin
from acme_manager.common.plugin_runner import locate_shipped_plugin

pytestmark = pytest.mark.exhaustive

OURS = {"type": "TXT", "name": "_acme-challenge", "data": "ours"}
OTHER = OURS | {"data": "other"}
GODADDY_PATH = "/v1/domains/example.com/records/TXT/_acme-challenge"


def list_writes(monkeypatch, action, variables, records):
    """Run the plugin against an API that has these records. Return the method, path and body of each write."""
    writes = []

    def send(_session, request, **_options):
        if request.method != "GET":
            writes.append((request.method, request.path_url, json.loads(request.body or "null")))
        response = requests.Response()
        response.status_code = 200
        response.raw = io.BytesIO(json.dumps(records if "/records" in request.url else {"domainId": 1}).encode())
        return response

    def main(_describe, change):
        change(action, "_acme-challenge.example.com.", "ours", "example.com.")

    with monkeypatch.context() as patch:
        patch.setattr(requests.Session, "send", send)
        patch.setattr(os, "environ", variables)
        patch.setattr(shipped_plugin, "main", main)
        patch.setattr(shipped_plugin, "mask_all", lambda _names: None)
        patch.setattr(tldextract, "extract", tldextract.TLDExtract(suffix_list_urls=(), cache_dir=None))
        for module, name in ((tldextract, "TLDExtract"), (connection, "create_connection")):
            patch.setattr(module, name, getattr(module, name))  # restores what the plugin replaces
        with pytest.raises(SystemExit):
            runpy.run_path(str(locate_shipped_plugin("lexicon")))
    return writes


@pytest.mark.parametrize(
    ("records", "writes"),
    [([OURS], [("DELETE", GODADDY_PATH, None)]), ([OURS, OTHER], [("PUT", GODADDY_PATH, [OTHER])]), ([OTHER], [])],
)
def test_cleanup_at_godaddy_writes_only_the_challenge_name(monkeypatch, records, writes):
    assert list_writes(monkeypatch, "cleanup", {"LEXICON_PROVIDER": "godaddy"}, records) == writes


def test_ttl_is_sent_as_a_number(monkeypatch):
    variables = {
        "LEXICON_PROVIDER": "gandi",
        "LEXICON_GANDI_API_PROTOCOL": "rest",
        "LEXICON_GANDI_AUTH_TOKEN": "token",
        "LEXICON_TTL": "400",
    }
    ((_, _, body),) = list_writes(monkeypatch, "present", variables, {"rrset_values": []})
    assert body["rrset_ttl"] == 400
