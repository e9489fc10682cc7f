"""A real PKI engine certifies exactly the requested names, whichever of them is the CSR's common name."""

from __future__ import annotations

import math

import pytest
import trio
from cryptography import x509

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import CertificateRejected, PrivateCaRefused
from acme_manager.common.ports.issuance import OrderRequest
from acme_manager.domain.certificates.keys import (
    identifier_to_general_name,
    list_common_names,
    list_subject_alternative_names,
)
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.services.issuers.private_ca_roles import write_roles
from tests.fakes import unusual_csr as csrs
from tests.integration.issuance.pki_site import OPEN_ROLE, ROOT, create_engine, open_engines
from tests.integration.site import case
from tests.support.servers.openbao import openbao

ADDRESS = "192.0.2.8"
SANS_BY_COMMON_NAME = (
    (ADDRESS, [ADDRESS]),
    (ADDRESS, [ADDRESS, "a.example.com"]),
    ("2001:db8::8", ["2001:db8::8"]),
    ("spiffe://example.com/shop", ["spiffe://example.com/shop"]),
    ("a.example.com", []),
    ("a.example.com", [ADDRESS]),
)
INCOMPLETE_SANS_BY_COMMON_NAME = ((ADDRESS, []), (ADDRESS, ["a.example.com"]), ("spiffe://example.com/shop", []))


class AdministeredEngine:
    def __init__(self, bao, path):
        self._bao = bao
        self._path = path

    async def send_request(self, method, path, body):
        return await self._bao.api(method, f"{self._path}/{path}", body)


async def sign_and_verify(issuer, folder, common_name, sans):
    """Return the leaf for a CSR, after checking its alternative names, and that OpenSSL accepts it."""
    general_names = [identifier_to_general_name(parse_identifier(name)) for name in sans]
    attributes = [csrs.extension_request(csrs.san(*general_names))] if sans else []
    request = OrderRequest(
        identifiers=tuple({parse_identifier(name) for name in (common_name, *sans)}),
        csr=csrs.build_csr([csrs.rdn((csrs.CN, common_name))], attributes),
    )
    order = await issuer.finalize_order(await issuer.place_order(request, math.inf), request, math.inf)
    leaf = x509.load_pem_x509_certificate(order.certificate.encode())
    assert set(list_subject_alternative_names(leaf)) == set(map(identifier_to_general_name, request.identifiers))
    chain = folder / "chain.pem"
    chain.write_text(order.certificate)
    await trio.run_process(["openssl", "verify", "-CAfile", chain, chain])
    return leaf


async def test_common_name_adds_no_name_and_violates_no_constraint(tmp_path):
    async with openbao(tmp_path) as bao, open_engines(bao) as make_issuer:
        await create_engine(bao)
        await bao.api("POST", "sys/mounts/limited", {"type": "pki", "config": {"max_lease_ttl": "87600h"}})
        await bao.api("POST", "limited/root/generate/internal", {**ROOT, "permitted_dns_domains": "example.com"})
        for engine, built_in in (("pki", False), ("pki", True), ("limited", True)):
            await write_roles(AdministeredEngine(bao, engine), [])
            config = IssuerConfig(name="private", type=VAULT_PKI, engine=engine, role="servers")
            issuer = make_issuer(config, built_in=built_in)
            for common_name, sans in SANS_BY_COMMON_NAME + (INCOMPLETE_SANS_BY_COMMON_NAME if built_in else ()):
                with case(f"{engine}, {built_in=}: {common_name} with {sans}"):
                    leaf = await sign_and_verify(issuer, tmp_path, common_name, sans)
                    is_dropped = engine == "limited" and {common_name, *sans} == {ADDRESS}
                    assert list_common_names(leaf) == ([] if is_dropped else [common_name])

        with case("the advice for an operator's role works"):
            with pytest.raises(CertificateRejected, match="use_csr_common_name=false"):
                await sign_and_verify(make_issuer(config), tmp_path, ADDRESS, [ADDRESS])
            await bao.api("POST", "limited/roles/servers", {**OPEN_ROLE, "use_csr_common_name": False})
            await sign_and_verify(make_issuer(config), tmp_path, ADDRESS, [ADDRESS])

        with (
            case("an address that is only the common name"),
            pytest.raises(PrivateCaRefused, match="subjectAltName"),
        ):
            await sign_and_verify(make_issuer(config), tmp_path, ADDRESS, [])
