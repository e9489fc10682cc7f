"""Tokens of earlier releases and of the Go program keep their rights."""

from __future__ import annotations

import json

import pytest

from acme_manager.domain.access.token import Scope, Token, token_from_json, token_to_storage_record
from acme_manager.server.services.features.approvals.queued_requests import QUEUED_REQUESTS
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.storage_upgrade.records.tokens import convert_token
from tests.fakes.single_node import SingleNode

GO_TOKEN = {
    "id": "u-1",
    "token": "clear",
    "tokenHash": "ab" * 32,
    "scope": ["read"],
    "username": "bob",
    "expires": "Never",
    "duration": "",
    "rate_limit_window": "",
    "rate_limit_max_requests": 0,
}
HOST_TOKEN = GO_TOKEN | {"purpose": "host web1", "issuers": ["ca"], "certificates": ["bob/www"], "domains": ["a.test"]}


def read(record):
    return token_from_json("u-1", convert_token(record))


def test_secret_of_the_go_program_is_read():
    assert read(GO_TOKEN) == Token(id="u-1", token_hash="ab" * 32, username="bob", scope=(Scope.READ,))


def test_token_without_a_read_limit_keeps_reading_all_certificates_of_its_owner():
    token = read(GO_TOKEN | {"domains": ["a.test"]})
    assert token.reads_beyond_write_access
    assert read(token_to_storage_record(token)).reads_beyond_write_access


def test_only_an_administrator_has_granted_issuers():
    assert read(GO_TOKEN | {"issuers": ["ca"]}).provenance.granted_issuers == ("ca",)
    of_member = read(GO_TOKEN | {"issuers": ["ca"], "purpose": "laptop, made by Anna"})
    assert (of_member.creator, of_member.provenance.granted_issuers) == ("oidc Anna", ())


def test_token_that_lost_its_last_certificate_stays_limited():
    token = read(HOST_TOKEN | {"certificates": ["bob/"]})
    assert (token.bindings, token.is_limited_to_bindings) == ((), True)


def test_token_in_the_shared_map_is_converted():
    cluster = SingleNode()
    state = ClusterState(cluster)
    with state.subscribed():
        cluster.put("token/u-1", json.dumps(HOST_TOKEN).encode())
        token = state.tokens.get("u-1")
    assert (token.enrolled_host, token.origin.is_install_command) == ("web1", True)
    assert [(binding.key, binding.uid) for binding in token.bindings] == [("bob/www", "a60a642890823db4")]


def test_rights_in_a_queued_request_are_converted():
    queued = {"owner": "bob", "params": {}, "approval_ids": [], "queued_at": 1, "caller_id": "u-1", "rights": GO_TOKEN}
    entry = QUEUED_REQUESTS.parse("bob/1", json.dumps(queued).encode())
    assert token_from_json("u-1", entry.rights) == read(GO_TOKEN)


@pytest.mark.parametrize("damage", [{"certificates": [7]}, {"issuers": 7}, {"provenance": "text", "scope": ["view"]}])
def test_damaged_record_is_left_to_its_reader(damage):
    record = GO_TOKEN | damage
    assert convert_token(record) is record
