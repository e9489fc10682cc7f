"""The global search and the exports: agreement with OpenSSL, records of earlier releases, cost and storage failures."""

from __future__ import annotations

import csv
import io
from datetime import timedelta
from typing import Any

import msgspec
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import certificate_from_json
from acme_manager.domain.text.search import parse_pasted_identifiers
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.search.helpers import call, find_kinds, issue, renew, search
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.usefixtures("patient_search")


@pytest.fixture
def patient_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.server.services.features.search.storage_index._STEP_TIMEOUT_SECONDS", 120)


def sha256(leaf: x509.Certificate) -> str:
    return leaf.fingerprint(hashes.SHA256()).hex()


async def run_openssl(leaf: x509.Certificate, options: str) -> str:
    command = ["openssl", "x509", "-noout", *options.split()]
    return (await trio.run_process(command, stdin=pem(leaf).encode(), capture_stdout=True)).stdout.decode().strip()


async def discover(api: Api) -> x509.Certificate:
    leaf = make_certificate("printer.example")
    body = {"by": "scan", "found": [{"certificate": pem(leaf), "place": "printer.example:443"}]}
    await call(api, "POST", "discovery", api.token(), json=body)
    return leaf


async def issue_as_earlier_release(api: Api, domain: str) -> x509.Certificate:
    leaf = await issue(api, domain)
    path = f"certificates/alice/test/{domain}"
    record = dict((await api.harness.storage.get(path)).value or {})
    del record["leaf_sha256"]
    api.harness.storage.seed(path, record)
    api.harness.state.publish_certificate(certificate_from_json(record))
    await api.harness.reconciler.resync()  # as a new leader does
    return leaf


async def export(api: Api, collection: str) -> list[dict[str, str]]:
    response = await api.client.get(f"/api/v1/{collection}?format=csv", headers=ADMIN)
    return list(csv.DictReader(io.StringIO(await response.get_data(as_text=True))))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Serial Number: 4096 (0x1000)", {"1000"}),
        ("serial=4D", {"4d"}),
        ("Serial Number:\n    04:a1:f3:\n    c2", {"4a1f3c2"}),
        ("Thumbprint : 00A1F3C2", {"a1f3c2"}),
        ("'12345678", {"12345678"}),
        ("db01", set()),
        ("cafe.example", set()),
        ("00:00", set()),
    ],
)
def test_pasted_numbers_are_told_from_words(text: str, expected: set[str]) -> None:
    assert parse_pasted_identifiers(text) == expected


@pytest.mark.exhaustive
async def test_output_of_openssl_finds_every_kind_and_all_links_open() -> None:
    async with open_api() as api:
        leaves = [
            ("earlier", await issue_as_earlier_release(api, "a.example")),
            ("current", await renew(api, "a.example")),
            ("current", await issue_as_earlier_release(api, "old.example")),
            ("deleted", await issue(api, "gone.example")),
            ("discovered", await discover(api)),
        ]
        await call(api, "DELETE", "certificate/test/gone.example?owner=alice")
        admin = await administrator(api)
        for kind, leaf in leaves:
            for options in ("-serial", "-fingerprint", "-fingerprint -sha256"):
                (result,) = (await search(api, await run_openssl(leaf, options)))["results"]
                assert (result["kind"], int(result["serial"], 16)) == (kind, leaf.serial_number)
            assert result["title"] in (await admin.get(f"find?q={sha256(leaf)}")).id("hits").text
            assert result["title"] in (await admin.get(result["link"])).text
            for link in ("history_link", "hosts_link"):
                assert (await admin.get(result[link])).status == 200


@pytest.mark.exhaustive
async def test_expired_versions_are_found_in_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    async def deny(_key: str) -> None:
        raise StorageDenied("read", "metadata")

    clock = MovableClock()
    async with open_api(clock=clock) as api:
        api.harness.ca.now = clock.now
        expired = await issue(api, "a.example")
        clock.at += timedelta(days=100)
        valid = await renew(api, "a.example")
        await renew(api, "a.example")
        with monkeypatch.context() as patch:
            patch.setattr(api.harness.storage, "list_versions", deny)
            assert await find_kinds(api, sha256(valid)) == ["earlier"]
            assert not (await search(api, sha256(expired)))["complete"]
        for text in (sha256(expired), f"{expired.serial_number:x}"):
            (result,) = (await search(api, text))["results"]
            assert (result["kind"], result["status_label"]) == ("earlier", "Expired")


async def test_destroyed_version_is_found_in_the_audit_log_of_its_owner() -> None:
    async with open_api() as api, audited(api):
        api.harness.audit.record_action(
            action="issuer.revoke", subject=None, actor="API key", owner="alice", detail="serial 4a1f3c29b7e"
        )
        await api.settle()
        assert await find_kinds(api, "04:A1:F3:C2:9B:7E") == ["audit"]
        response = await search(api, "04:A1:F3:C2:9B:7E", api.token(Scope.READ, username="bob"))
        assert response["results"] == []
        assert "revoked versions" in response["notes"][-1]


@pytest.mark.exhaustive
async def test_revoked_certificate_is_found_in_any_part_of_the_audit_log(autojump_clock: object) -> None:
    async with open_api() as api, audited(api):
        body = {"issuer": "test", "domain": "a.example", "san": "leak.example", "name": "web"}
        record = await call(api, "POST", "certificate?owner=alice", json=body)
        leaf = x509.load_pem_x509_certificate(record["cert"].encode())
        await call(api, "DELETE", "certificate/web?owner=alice&revoke=true")
        assert await find_kinds(api, "leak.example") == ["revoked"]
        for _ in range(240):  # more segments than the shared map and one search of the log cover
            api.harness.audit.record_action(action="login", subject=None)
            await trio.sleep(4)
    async with open_api(storage=api.harness.storage) as restarted, audited(restarted):
        strangers = (
            restarted.token(username="bob"),
            restarted.token(Scope.CREATE),
            restarted.token(Scope.READ, domains=("other.example",), limits_reading=True),
        )
        for text in ("leak.example", record["serial"], sha256(leaf), leaf.fingerprint(hashes.SHA1()).hex(":")):
            (result,) = (await search(restarted, text, restarted.token()))["results"]
            assert (result["kind"], result["id"], result["serial"]) == ("revoked", "alice/web", record["serial"])
            for headers in strangers:
                assert (await search(restarted, text, headers))["results"] == []
        admin = await administrator(restarted)
        assert "Revoked certificates" in (await admin.get("find?q=leak.example")).text
        for link in ("link", "history_link", "hosts_link"):
            assert (await admin.get(result[link])).status == 200


@pytest.mark.exhaustive
async def test_storage_outage_is_reported_and_memory_is_still_searched() -> None:
    async with open_api() as api:
        earlier = await issue(api, "a.example")
        await renew(api, "a.example")
        admin = await administrator(api)
        api.harness.storage.down = StorageUnavailable("storage is sealed")
        assert await find_kinds(api, f"{earlier.serial_number:x}") == ["earlier"]
        response = await search(api, sha256(earlier))
        assert (response["results"], response["complete"]) == ([], False)
        text = (await admin.get(f"find?q={sha256(earlier)}")).text
        assert "storage is sealed" in text
        assert "Nothing matches" not in text
        api.harness.storage.down = None
        assert await find_kinds(api, sha256(earlier)) == ["earlier"]


@pytest.mark.exhaustive
async def test_later_searches_read_only_their_matches(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_api() as api:
        leaves = [await issue(api, f"{number}.example") for number in range(5)]
        await renew(api, "0.example")
        await call(api, "DELETE", "certificate/test/1.example?owner=alice")
        await search(api, "ab" * 32)
        await search(api, "3.example")
        paths = set[str]()
        get = api.harness.storage.get

        async def record_read(key: str, version: int | None = None) -> Any:
            paths.add(key)
            return await get(key, version)

        monkeypatch.setattr(api.harness.storage, "get", record_read)
        for text in ("cd" * 32, "2.example", sha256(leaves[0])):
            await search(api, text)
        assert {path for path in paths if "audit" not in path} == {"certificates/alice/test/0.example"}


@pytest.mark.exhaustive
async def test_exports_have_the_fingerprint_that_openssl_prints() -> None:
    async with open_api() as api:
        leaves = [await issue(api, "a.example"), await issue_as_earlier_release(api, "b.example"), await discover(api)]
        expected = [(await run_openssl(leaf, "-fingerprint -sha256")).partition("=")[2] for leaf in leaves]
        api.harness.storage.down = StorageUnavailable("storage is sealed")
        rows = [*await export(api, "certificates"), *await export(api, "discovery")]
        assert [row["sha256"] for row in rows] == expected
        assert rows[0]["status"] == "Valid"
    assert "fingerprint,issued_by,deployment,status,deployment_status,sha256,health,key_source," in ",".join(rows[0])


async def test_discovery_of_an_earlier_release_is_reported_until_it_is_submitted_again() -> None:
    async with open_api() as api:
        leaf = await discover(api)
        ((key, value),) = api.harness.cluster.items("sighting/")
        record = msgspec.json.decode(value)
        del record["sha256"], record["sha1"]
        api.harness.cluster.put(key, msgspec.json.encode(record))
        assert "without a fingerprint" in (await search(api, sha256(leaf)))["gaps"][0]
        assert await find_kinds(api, f"serial={leaf.serial_number:x}") == ["discovered"]
        assert [row["sha256"] for row in await export(api, "discovery")] == ["unknown"]
        body = {"by": "scan", "found": [{"certificate": pem(leaf), "place": "printer.example:443"}]}
        await call(api, "POST", "discovery", api.token(), json=body)
        assert await find_kinds(api, sha256(leaf)) == ["discovered"]


@pytest.mark.exhaustive
async def test_removed_name_finds_the_earlier_version_until_its_revocation() -> None:
    async with open_api() as api:
        body = {"issuer": "test", "domain": "a.example", "dns_challenge": "rfc2136"}
        earlier = await call(api, "POST", "certificate?owner=alice", json=body | {"san": "old.example,*.wild.example"})
        assert await find_kinds(api, "x.wild.example") == ["wildcard"]
        await call(api, "PUT", "certificate?owner=alice", json=body | {"san": "new.example"})
        for name in ("old.example", "x.wild.example"):
            (result,) = (await search(api, name))["results"]
            assert (result["kind"], result["serial"]) == ("earlier", earlier["serial"])
            assert (await search(api, name, api.token(username="bob")))["results"] == []
        await call(
            api, "POST", "certificate/revoke-earlier?owner=alice", json={"issuer": "test", "domain": "a.example"}
        )
        assert "earlier" not in await find_kinds(api, "old.example")


@pytest.mark.exhaustive
async def test_removed_name_is_found_beside_a_current_match_and_after_a_deletion() -> None:
    async with open_api() as api:
        body = {"issuer": "test", "domain": "a.example", "dns_challenge": "rfc2136"}
        earlier = await call(api, "POST", "certificate?owner=alice", json=body | {"san": "old.example"})
        await call(api, "PUT", "certificate?owner=alice", json=body | {"san": "new.example"})
        await issue(api, "old.example")
        assert await find_kinds(api, "old.example") == ["current", "earlier"]
        await call(api, "DELETE", "certificate/test/a.example?owner=alice")
        _, result = (await search(api, "old.example"))["results"]
        assert (result["kind"], result["serial"]) == ("deleted", earlier["serial"])
        assert (await search(api, "old.example", api.token(username="bob")))["results"] == []
