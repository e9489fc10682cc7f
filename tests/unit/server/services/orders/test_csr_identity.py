"""A CSR can't add a name to the authorized request."""

from __future__ import annotations

from contextlib import suppress

import attrs
import pytest

from acme_manager.common.errors import CertificateRejected, InvalidRequest, IssuerUnavailable
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.orders.causes import REFUSED_KEY, classify_issuance_error
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.fakes.unusual_csr import (
    BMP_STRING,
    CN,
    MICROSOFT_EXTENSIONS,
    as_parameter,
    build_csr,
    der,
    extension_request,
    oid,
    rdn,
    san,
)
from tests.unit.server.services.harness import ALICE, FixedClock, certificate_params, open_harness
from tests.unit.server.services.orders.fallback_ca import failing

ID = CertificateId("alice", "test", "example.com")
OWN = rdn((CN, "example.com"))
OWN_NAMES = extension_request(san("example.com"))
SECOND_COMMON_NAME = as_parameter(build_csr([OWN, rdn((CN, "admin"))], [OWN_NAMES]))
MULTI_VALUED = der(0x30, oid("2b0601040182370d0201"), der(0x31, der(0x0C, b"a" * 60), der(0x0C, b"b" * 60)))
MORE_NAMES = san("example.com", "admin")

HIDDEN = {
    "second common name": ([OWN, rdn((CN, "admin"))], [OWN_NAMES], "common name 'admin'"),
    "between two good ones": ([OWN, rdn((CN, "admin")), OWN], [], "common name 'admin'"),
    "in the same RDN": ([rdn((CN, "example.com"), (CN, "admin.example.com"))], [], "common name 'admin.example.com'"),
    "as a BMPString": ([OWN, rdn((CN, "admin"), tag=BMP_STRING)], [], "common name 'admin'"),
    "no host name": ([OWN, rdn((CN, "Jane Doe\n"))], [], r"common name 'Jane Doe\\n'"),
    "second extension request": ([OWN], [OWN_NAMES, extension_request(MORE_NAMES)], "several extension requests"),
    "behind Microsoft's request": (
        [OWN],
        [extension_request(kind=MICROSOFT_EXTENSIONS), extension_request(MORE_NAMES)],
        "several extension requests",
    ),
    "beside a multi-valued attribute": (
        [OWN],
        [OWN_NAMES, extension_request(MORE_NAMES), MULTI_VALUED],
        "several extension requests",
    ),
    "second subjectAltName": ([OWN], [extension_request(san("example.com"), MORE_NAMES)], "Duplicate"),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("subject", "attributes", "message"), HIDDEN.values(), ids=HIDDEN)
async def test_csr_with_hidden_name_is_refused(subject, attributes, message):
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest, match=message):
            await harness.certificates.request(
                ALICE, certificate_params(csr=as_parameter(build_csr(subject, attributes)))
            )
        assert harness.ca.requests == []


async def test_csr_may_repeat_requested_names():
    names = san("example.com", "www.example.com")
    attributes = [extension_request(names), extension_request(names, kind=MICROSOFT_EXTENSIONS)]
    csr = build_csr([OWN, rdn((CN, "WWW.example.com")), rdn((CN, ""))], attributes)
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params(san="www.example.com", csr=as_parameter(csr)))
        assert len(harness.ca.issued) == 1


def accept_hidden_names(patch):
    """Behave like the releases without the check."""
    for module in ("domain.certificates.keys", "server.services.orders.driver"):
        patch.setattr(f"acme_manager.{module}.reject_hidden_csr_names", lambda *_: None)


async def test_stored_csr_with_hidden_name_loads_but_is_not_renewed(monkeypatch):
    storage = MemoryStorage(FixedClock())
    with monkeypatch.context() as patch:
        accept_hidden_names(patch)
        async with open_harness(storage) as harness:
            stored = await harness.certificates.request(ALICE, certificate_params(csr=SECOND_COMMON_NAME))

    async with open_harness(storage) as harness:
        with pytest.raises(InvalidRequest, match="common name 'admin'") as refusal:
            await harness.certificates.renew(ID, "due")
        assert classify_issuance_error(refusal.value).name == REFUSED_KEY  # tells an agent to send a new CSR
        assert harness.ca.requests == []
        assert (await harness.certificates.get(ID)).cert == stored.cert

        replaced = await harness.certificates.update(ALICE, certificate_params(csr=as_parameter(build_csr([OWN]))))
        assert replaced.cert != stored.cert


async def test_interrupted_order_with_hidden_name_is_dropped_by_next_leader(monkeypatch):
    storage = MemoryStorage(FixedClock())
    with monkeypatch.context() as patch:
        accept_hidden_names(patch)
        async with open_harness(storage, before=failing(IssuerUnavailable("down"), at="finalize")) as harness:
            with pytest.raises(IssuerUnavailable):
                await harness.certificates.request(ALICE, certificate_params(csr=SECOND_COMMON_NAME))

    async with open_harness(storage) as harness:
        with suppress(InvalidRequest):  # unless the resumed order has already ended
            await harness.certificates.wait_for_order(ID)
        assert harness.ca.requests == []
        assert harness.ca.issued == {}
        assert await harness.issuing.open_orders.order_records.read_all() == []


async def test_spooled_certificate_without_a_requested_name_is_not_stored(tmp_path):
    storage, ca = MemoryStorage(FixedClock()), MemoryCa(failing(IssuerUnavailable("down"), at="finalize"))
    async with open_harness(storage, ca=ca, spool=tmp_path) as harness:
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params(san="www.example.com"))
        record = harness.issuing.open_orders.get_record(ID)
        incomplete = ca._sign(attrs.evolve(record.request, identifiers=record.request.identifiers[:1]))
        harness.issuing.writer.spool.save(ID, record.order.url, incomplete)  # as an earlier release may have left it

        with pytest.raises(CertificateRejected, match=r"does not cover www\.example\.com"):
            await harness.certificates.request(ALICE, certificate_params(san="www.example.com"))
        assert len(harness.state.certificates) == 0
        stored = await harness.certificates.request(ALICE, certificate_params(san="www.example.com"))
        assert stored.cert not in incomplete
