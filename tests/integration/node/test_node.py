"""End-to-end tests of one node through the API, with a real CA, storage and DNS server."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import httpx
import trio
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from acme_manager.domain.certificates.keys import KeyType
from tests.integration.site import Site, case, csr_for, eventually, leaf, names, nothing_left, open_site
from tests.support.node import AS_ADMINISTRATOR
from tests.support.program import LOOPBACK

PASTED_KEYS = Path(__file__).parents[2] / "data" / "pasted-keys.json"


async def test_requests_of_all_kinds_are_served_or_refused_with_a_reason(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site, site.node.client() as client:
        for check in (
            check_certificate_lifecycle_from_request_to_deletion,
            check_concurrent_and_duplicate_requests,
            check_name_and_key_types,
            check_several_names_with_rsa_csr,
            check_failed_validation_reports_ca_error,
            check_unwritable_zone_fails_before_validation,
        ):
            with case(check.__name__):
                await check(site, client)


async def check_certificate_lifecycle_from_request_to_deletion(site: Site, client: httpx.AsyncClient) -> None:
    request = {"issuer": "pebble", "domain": "www.example.test", "csr": csr_for("www.example.test")}
    created = await client.post("/api/v1/certificate", json=request)
    assert created.status_code == 201, created.text
    assert created.headers["Owner"] == "alice"
    first = created.json()
    assert names(first) == {"www.example.test"}
    assert first["encryption"] == "ECDSA-256"
    assert "private_key" not in first
    stored = await site.bao.read("certificates/alice/pebble/www.example.test")
    assert stored is not None
    assert stored["cert"] == first["cert"]

    path = "/api/v1/certificate/pebble/www.example.test"
    assert (await client.get(path)).json() == first
    assert (await client.post("/api/v1/certificate", json=request)).status_code == 409
    listed = (await client.get("/api/v1/certificate/metadata")).json()
    assert [entry["serial"] for entry in listed] == [first["serial"]]

    relabelled = await client.put("/api/v1/certificate", json={**request, "labels": "env=prod"})
    assert relabelled.status_code == 200, relabelled.text
    assert relabelled.json()["serial"] == first["serial"]

    wider = {**request, "san": "api.example.test", "csr": csr_for("www.example.test", "api.example.test")}
    updated = await client.put("/api/v1/certificate", json={**wider, "revoke": True})
    assert updated.status_code == 200, updated.text
    second = updated.json()
    assert names(second) == {"www.example.test", "api.example.test"}
    assert await site.ca.status(leaf(first).serial_number) == "Revoked"
    assert await site.ca.status(leaf(second).serial_number) == "Valid"

    third = (await client.put("/api/v1/certificate", json=request)).json()
    assert third["still_valid"].startswith("1 earlier version is still valid at the CA")
    [listed] = (await client.get("/api/v1/certificate/metadata", params={"versions": "true"})).json()
    assert [version["serial"] for version in listed["versions"] if version["valid"]] == [
        third["serial"],
        second["serial"],
    ]

    assert (await client.delete(path, params={"revoke": "true"})).status_code == 204
    assert {await site.ca.status(leaf(issued).serial_number) for issued in (second, third)} == {"Revoked"}
    history = await site.bao.api("GET", "secret/metadata/certificates/alice/pebble/www.example.test")
    assert [version["destroyed"] for version in history["data"]["versions"].values()] == [True] * 4
    assert (await client.get(path)).status_code == 404
    assert (await client.get("/api/v1/certificate/metadata")).json() == []
    await nothing_left(site, "www.example.test", "api.example.test")


async def check_concurrent_and_duplicate_requests(site: Site, client: httpx.AsyncClient) -> None:
    """Request one certificate more than the issuer's `max_orders`, and three of them twice."""
    answers: list[httpx.Response] = []

    async def ask(number: int) -> None:
        request = {"issuer": "pebble", "domain": f"h{number % 9}.example.test"}
        answers.append(await client.post("/api/v1/certificate", json=request))

    async with trio.open_nursery() as nursery:
        for number in range(12):
            nursery.start_soon(ask, number)
    assert {response.status_code for response in answers} <= {201, 409}, [response.text for response in answers]
    assert len({response.json()["serial"] for response in answers if response.status_code == 201}) == 9
    assert len((await client.get("/api/v1/certificate/metadata")).json()) == 9


async def check_name_and_key_types(site: Site, client: httpx.AsyncClient) -> None:
    requests: list[tuple[dict[str, Any], set[str]]] = [
        ({"domain": "*.example.test", "san": "example.test", "issuer": "pebble"}, {"*.example.test", "example.test"}),
        ({"domain": "Bücher.example.test", "issuer": "pebble"}, {"xn--bcher-kva.example.test"}),
        ({"domain": "delegated.example.test", "issuer": "pebble"}, {"delegated.example.test"}),
        ({"domain": "web.example.test", "issuer": "web"}, {"web.example.test"}),
        ({"domain": "127.0.0.1", "issuer": "web"}, {"127.0.0.1"}),
        ({"domain": "x.example.test", "issuer": "pebble", "http_challenge": "kvring"}, {"x.example.test"}),
        ({"domain": "rsa.example.test", "issuer": "pebble", "key_type": "rsa2048"}, {"rsa.example.test"}),
        ({"domain": "p384.example.test", "issuer": "pebble", "key_type": "EC384"}, {"p384.example.test"}),
    ]
    blind, reader = [await site.node.new_token(scope=[right]) for right in ("create", "read")]
    stranger = await site.node.new_token("mallory")
    for number, (request, expected) in enumerate(requests):
        with case(request):
            name = f"it{number}"
            created = await client.post("/api/v1/certificate", json={**request, "name": name, "bundle": True})
            assert created.status_code == 201, created.text
            certificate = created.json()
            assert names(certificate) == expected
            key = load_pem_private_key(certificate["private_key"].encode(), None)
            encoding = Encoding.DER, PublicFormat.SubjectPublicKeyInfo
            assert key.public_key().public_bytes(*encoding) == leaf(certificate).public_key().public_bytes(*encoding)
            assert certificate["cert"].count("BEGIN CERTIFICATE") == 3

            path = f"/api/v1/certificate/{name}"
            async with (
                site.node.client(reader) as owner,
                site.node.client(stranger) as other,
                site.node.client(blind) as maker,
            ):
                assert (await owner.get(path)).json()["private_key"] == certificate["private_key"]
                assert (await other.get(path)).status_code == 404
                assert (await maker.get(path)).status_code == 403
            await nothing_left(site, *(name.removeprefix("*.") for name in expected), "delegated.example.test")
            assert certificate["private_key"].splitlines()[1] not in site.node.program.log()


async def check_several_names_with_rsa_csr(site: Site, client: httpx.AsyncClient) -> None:
    hosts = [f"several{number}.example.test" for number in range(8)]
    request = {"issuer": "pebble", "domain": hosts[0], "san": ",".join(hosts[1:])}
    csr = csr_for(*hosts, key_type=KeyType.RSA2048)
    created = await client.post("/api/v1/certificate", json={**request, "csr": csr})
    assert created.status_code == 201, created.text
    assert names(created.json()) == set(hosts)
    await nothing_left(site, *hosts)


async def check_failed_validation_reports_ca_error(site: Site, client: httpx.AsyncClient) -> None:
    refused = await client.post("/api/v1/certificate", json={"issuer": "web", "domain": "no.such.invalid"})
    assert refused.status_code == 500
    problem = refused.json()
    assert problem["err"] == problem["detail"]
    assert "no.such.invalid" in problem["detail"]
    assert problem["domain"] == "no.such.invalid"
    assert refused.headers["Content-Type"] == "application/problem+json"
    await nothing_left(site, "no.such.invalid")


async def check_unwritable_zone_fails_before_validation(site: Site, client: httpx.AsyncClient) -> None:
    refused = await client.post("/api/v1/certificate", json={"issuer": "pebble", "domain": "host.elsewhere.invalid"})
    assert refused.status_code == 500
    assert LOOPBACK in refused.json()["detail"]


async def test_data_and_rate_limit_survive_restart_and_long_polls_do_not_delay_shutdown(tmp_path: Path) -> None:
    limits = {"rate_limit_enabled": True, "rate_limit_max_requests": 1, "rate_limit_window": "1h"}
    request = {"issuer": "pebble", "domain": "a.example.test"}
    async with open_site(tmp_path, common=limits) as site, site.node.client() as client:
        first = (await client.post("/api/v1/certificate", json=request)).raise_for_status().json()
        assert (await client.post("/api/v1/certificate/renew", json=request)).status_code == 429
        events: list[dict[str, Any]] = [(await client.get("/api/v1/events")).json()]

        async def wait_for_change() -> None:
            query = {"digest": events[0]["digest"], "wait": "300"}
            events.append((await client.get("/api/v1/events", params=query, timeout=310)).json())

        async def waits() -> bool:
            return (
                "acme_manager_http_requests_in_flight 2.0"
                in (await client.get("/metrics", headers=AS_ADMINISTRATOR)).text
            )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_change)
            await eventually(waits)
            began = trio.current_time()
            await site.node.program.stop()
            assert trio.current_time() - began < 15  # a request in progress would get 20
        assert events[1] == {"digest": events[0]["digest"], "changed": False, "certificates": []}
        assert "certificate issued" in site.node.program.log()
        with_key = "certificates/alice/test/web.example.com"
        for record in json.loads(PASTED_KEYS.read_text())["storage"][with_key]:
            await site.bao.write(with_key, record)
        await site.node.start()
        assert (await client.get("/api/v1/certificate/pebble/a.example.test")).json() == first
        refused = await client.post("/api/v1/certificate/renew", json=request)
        assert (refused.status_code, refused.json()["type"]) == (429, "/problems/rate-limited")

        async def has_no_key() -> bool:
            versions = (await site.bao.api("GET", f"secret/metadata/{with_key}"))["data"]["versions"]
            return [version["destroyed"] for version in versions.values()] == [True, True, False]

        await eventually(has_no_key)
        marked = (await client.get("/api/v1/certificate/metadata?domain=web.example.com")).json()
        assert [entry["key_disclosed"] for entry in marked] == [True]
