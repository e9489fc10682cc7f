from acme_manager.domain.access.approval import ApprovalRequest
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.features.approvals.store import APPROVALS
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_request(key: str, number: int) -> ApprovalRequest:
    owner, name = key.split("/")
    requested_at = to_unix_milliseconds(NOW) + number
    return ApprovalRequest(owner=owner, issuer="test", name=name, teams=("security",), requested_at=requested_at)


SAMPLES = [Sample(APPROVALS, make_request, ["shop/a", "shop/b", "blog/a"])]
