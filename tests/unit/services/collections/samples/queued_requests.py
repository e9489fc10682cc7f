from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.services.certificates.queued_requests import QUEUED_REQUESTS, QueuedRequest
from tests.unit.services.collections.harness import Sample


def make_request(key: str, number: int) -> QueuedRequest:
    owner, domain = key.split("/")
    params = CertificateParams(issuer="test", domain=domain)
    return QueuedRequest(owner=owner, params=params, approval_ids=("id",), queued_at=number, caller_id="token")


SAMPLES = [Sample(QUEUED_REQUESTS, make_request, ["shop/a", "shop/b", "blog/a"])]
