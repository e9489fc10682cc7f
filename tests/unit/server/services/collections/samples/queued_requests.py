from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.features.approvals.queued_requests import QUEUED_REQUESTS, QueuedRequest
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_request(key: str, number: int) -> QueuedRequest:
    owner, domain = key.split("/")
    params = CertificateParams(issuer="test", domain=domain)
    return QueuedRequest(
        owner=owner,
        params=params,
        approval_ids=("id",),
        queued_at=to_unix_milliseconds(NOW) + number,
        caller_id="token",
    )


SAMPLES = [Sample(QUEUED_REQUESTS, make_request, ["shop/a", "shop/b", "blog/a"])]
