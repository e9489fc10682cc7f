"""Revocation with a real CA, and real storage that drops old versions. tests/unit/server/acme_server has all cases."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import attrs
import httpx
from cryptography import x509

from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.server.issuance.jws import AccountKey
from tests.integration.site import Site, case, leaf, open_site
from tests.support.program import free_port
from tests.unit.server.acme_server.harness import Client, csr_for, der

URL = "https://acme.example.test"
WWW = "www.example.test"


@attrs.frozen
class Direct:
    """Sends an ACME client's requests directly to the node, in place of a reverse proxy."""

    http: httpx.AsyncClient

    async def head(self, path: str) -> Any:
        return await self.http.head(path)

    async def post(self, path: str, data: bytes, headers: dict[str, str]) -> Any:
        answer = await self.http.post(path, content=data, headers=headers)

        async def get_data(*, as_text: bool) -> str:
            return answer.text

        answer.get_data = get_data  # type: ignore[attr-defined]  # as Quart's responses have it
        return answer


async def statuses(site: Site, *certificates: x509.Certificate) -> list[str]:
    return [await site.ca.status(certificate.serial_number) for certificate in certificates]


async def test_ca_revokes_the_named_certificate_or_all_versions(tmp_path: Path) -> None:
    own = {"url": URL, "listen_address": f"127.0.0.1:{free_port()}", "issuer": "pebble"}
    async with open_site(tmp_path, sections={"acme_server": own}) as site, site.node.client() as api:
        with case("everything, also what storage has forgotten"):
            request = {"issuer": "pebble", "domain": "many.example.test"}
            made = [leaf((await api.post(f"/api/v1/certificate{way}", json=request)).json()) for way in ("", "/renew")]
            for number in range(11):
                changed = await api.put("/api/v1/certificate", json=request | {"labels": f"n={number}"})
                again = await api.put("/api/v1/certificate", json=request | {"labels": f"n={number}"})
                assert changed.headers["ETag"] == again.headers["ETag"]
            metadata = (await site.bao.api("GET", "secret/metadata/certificates/alice/pebble/many.example.test"))[
                "data"
            ]
            assert (metadata["current_version"], metadata["oldest_version"]) == (13, 4)
            done = await api.delete("/api/v1/certificate/pebble/many.example.test?revoke=true")
            assert (done.status_code, await statuses(site, *made)) == (204, ["Revoked", "Revoked"])

        with case("what was deleted without that comes back, and what was revoked does not"):
            request = {"issuer": "pebble", "domain": "back.example.test"}
            made = (await api.post("/api/v1/certificate", json=request)).json()
            assert (await api.delete("/api/v1/certificate/pebble/back.example.test")).status_code == 204
            back = await api.post("/api/v1/certificate/restore", json=request)
            assert (back.status_code, back.json()) == (200, made)
            assert (await api.delete("/api/v1/certificate/pebble/back.example.test")).status_code == 204
            again = await api.post("/api/v1/certificate", json=request)  # a deletion that can be undone keeps no name
            assert (again.status_code, leaf(again.json()) != leaf(made)) == (201, True)
            assert (await api.post("/api/v1/certificate/restore", json=request)).status_code == 409
            await api.delete("/api/v1/certificate/pebble/back.example.test?revoke=true")
            assert await statuses(site, leaf(made), leaf(again.json())) == ["Valid", "Revoked"]
            [deleted] = (await api.get("/api/v1/certificates/deleted?q=back")).json()
            selection = request | {"deletion_id": deleted["deletion_id"]}
            assert (await api.post("/api/v1/certificate/revoke-deleted", json=selection)).status_code == 204
            assert (await api.post("/api/v1/certificate/restore", json=request)).status_code == 404
            assert await statuses(site, leaf(made)) == ["Revoked"]

        with case("one of two that an ACME client has for the same names"):
            token = await site.node.new_token("web", domains=["*.example.test"])
            async with site.node.client(token) as web:
                eab = (await web.post("/api/v1/token/self/acme-key")).json()
            client, key = Client(http=Direct(api), url=URL), generate_private_key(KeyType.EC256)
            await client.register(eab)
            _, here = await client.certificate(WWW, csr=csr_for(WWW, key=key))
            _, there = await client.certificate(WWW)
            both = [x509.load_pem_x509_certificate(pem.encode()) for pem in (here, there)]
            assert (await client.post("revoke-cert", {"certificate": der(there)}))[0].status_code == 200
            assert await statuses(site, *both) == ["Valid", "Revoked"]
            answer, problem = await client.post("revoke-cert", {"certificate": der(there)})
            assert (answer.status_code, problem["type"].rpartition(":")[2]) == (400, "alreadyRevoked")
            holder = Client(http=client.http, url=URL, key=AccountKey.from_private_key(key))
            assert (await holder.post("revoke-cert", {"certificate": der(here)}, kid=""))[0].status_code == 200
            assert await statuses(site, *both) == ["Revoked", "Revoked"]
