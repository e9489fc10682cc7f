"""Certificates without a UID, a fingerprint or a CA's ID get them at every boundary, and are never rewritten."""

from __future__ import annotations

import json

import pytest

from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.server.services.activity.fetches import USAGE
from acme_manager.server.services.certificate_store.archive import DELETED_CERTIFICATES
from acme_manager.server.services.preflight.results import RENEWAL_TEST_RESULTS
from acme_manager.server.services.revocation.copies import REVOCATION_COPIES
from acme_manager.server.services.runtime.follow_ups import FOLLOW_UPS
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.storage_upgrade.records.certificates import convert_certificate_secret
from tests.fakes.hierarchy import to_pem
from tests.fakes.single_node import SingleNode
from tests.unit.domain.discovery.samples import make_certificate
from tests.unit.server.services.harness import open_harness
from tests.unit.server.services.stored_data import build_storage_with

KEY = "bob/www"
UID = "a60a642890823db4"  # as release 0.6.0 derives it
PATH = f"certificates/{KEY}"
METADATA = {"owner": "bob", "name": "www", "issuer": "ca", "domain": "www.example.com"}
SECRET = METADATA | {"cert": to_pem(make_certificate("www.example.com")), "url": ""}
SHA256 = parse_leaf_certificate(SECRET["cert"]).sha256
TIME = "2026-01-01T00:00:00Z"


def parse(declaration, entry, key=KEY):
    return declaration.parse(key, json.dumps(entry).encode())


async def test_every_version_is_converted_and_none_is_rewritten():
    storage = await build_storage_with({PATH: SECRET})
    await storage.put(PATH, SECRET, expected=1)
    async with open_harness(storage) as harness:
        certificate = harness.state.certificates.get(KEY)
        assert (certificate.uid, certificate.leaf_sha256) == (UID, SHA256)
        assert (await harness.base.storage.get(PATH, 1)).value["uid"] == UID
        stored = await harness.base.raw_storage.get(PATH)
        assert (stored.value, stored.version) == (SECRET, 2)


def test_metadata_in_the_shared_map_gets_its_uid():
    cluster = SingleNode()
    state = ClusterState(cluster)
    with state.subscribed():
        cluster.put(f"certificate/{KEY}", json.dumps(METADATA).encode())
        assert state.certificates.get(KEY).uid == UID


@pytest.mark.parametrize(
    ("url", "ca"),
    [
        ("https://acme-v02.api.letsencrypt.org/acme/cert/1f", "acme-v02.api.letsencrypt.org"),
        ("vault:pki/servers/1f", "vault:pki/servers"),
        ("https://ca.internal/acme/cert/1f", None),
        ("https://[", None),
    ],
)
def test_ca_is_known_only_if_the_download_url_identifies_it(url, ca):
    assert convert_certificate_secret(SECRET | {"url": url}).get("ca") == ca


def test_deleted_certificate_remembers_that_its_uid_was_derived():
    record = {"secret": SECRET, "version": 1, "written_at": TIME}
    archived = parse(DELETED_CERTIFICATES, record)
    assert (archived.stored.certificate.uid, archived.may_share_uid) == (UID, True)
    assert DELETED_CERTIFICATES.parse(KEY, DELETED_CERTIFICATES.encode(KEY, archived)) == archived
    assert not parse(DELETED_CERTIFICATES, record | {"secret": SECRET | {"uid": UID}}).may_share_uid


def test_copy_for_a_revocation_gets_its_uid():
    copy = parse(REVOCATION_COPIES, SECRET | {"unrevoked_version": 1, "unrevoked_created": TIME})
    assert copy.stored.certificate.uid == UID


@pytest.mark.parametrize(("further_fields", "uid"), [([], UID), ([5], UID), ([5, "", None], UID), ([5, "own"], "own")])
def test_download_gets_the_uid_of_its_certificate(further_fields, uid):
    (download,) = parse(USAGE, [["token 1", "192.0.2.1", "curl", 7, *further_fields]])
    assert (download.at, download.certificate_uid) == (7, uid)


def test_records_about_a_certificate_get_its_uid():
    follow_up = {"kind": "leaked_key", "name": KEY, "reason": "", "at": TIME}
    assert parse(FOLLOW_UPS, follow_up | {"certificate_uid": ""}, "id").certificate_uid == UID
    assert parse(FOLLOW_UPS, follow_up, "id").certificate_uid is None
    result = parse(RENEWAL_TEST_RESULTS, {"version": "1f", "tested_at": TIME, "outcome": "passed"})
    assert result.certificate_uid == UID
