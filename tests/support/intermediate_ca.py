"""Gives a PKI engine the hierarchy of a production CA, so that a missing chain has an effect."""

from __future__ import annotations

from tests.support.servers.openbao import OpenBao


async def add_intermediate(bao: OpenBao, common_name: str = "Test Intermediate", *, root: str = "default") -> None:
    """Let a new intermediate sign the certificates of the engine `pki`. `root` is the ID of an issuer in the engine."""
    request = await bao.api(
        "POST", "pki/intermediate/generate/internal", {"common_name": common_name, "key_type": "ec"}
    )
    signing = {"csr": request["data"]["csr"], "common_name": common_name, "ttl": "43800h"}
    signed = await bao.api("POST", f"pki/issuer/{root}/sign-intermediate", signing)
    imported = await bao.api("POST", "pki/intermediate/set-signed", {"certificate": signed["data"]["certificate"]})
    await bao.api("POST", "pki/config/issuers", {"default": imported["data"]["imported_issuers"][0]})


async def read_root(bao: OpenBao) -> str:
    """Return the root above the signing intermediate of the engine `pki`, in PEM."""
    return str((await bao.api("GET", "pki/issuer/default"))["data"]["ca_chain"][-1])
