"""The CSRs of the hosts that hold the keys of their certificates."""

from datetime import timedelta

from acme_manager.domain.hosts.key_exchange import CsrRequest
from acme_manager.server.services.certificate_store.host_csrs import AWAITED_CSRS, NEXT_CSRS, AwaitedCsr, NextCsr
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_next_csr(key: str, number: int) -> NextCsr:
    return NextCsr(
        serial=f"{number:x}",
        csr="Y3Ny",
        machine_id=key,
        secret_version="1",
        key_hashes=(),
        expires_at=NOW + timedelta(days=1),
    )


def make_awaited_csr(key: str, number: int) -> AwaitedCsr:
    request = CsrRequest(id=str(number), names=("shop.example",), key_type="ec256", is_awaited=True)
    return AwaitedCsr(
        certificate_key="alice/www", token_id=key, request=request, asked_at=NOW, expires_at=NOW + timedelta(days=1)
    )


SAMPLES = [Sample(NEXT_CSRS, make_next_csr), Sample(AWAITED_CSRS, make_awaited_csr)]
