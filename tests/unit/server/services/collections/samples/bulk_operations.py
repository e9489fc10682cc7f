from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationKind, CertificateSelector
from acme_manager.server.services.runtime.bulk_operation_records import BULK_OPERATIONS
from tests.unit.server.services.collections.harness import Sample


def make_operation(key: str, number: int) -> BulkOperation:
    selector = CertificateSelector(all=True)
    return BulkOperation(id=key, kind=BulkOperationKind.REPLACE, selector=selector, started_at=1, total=1, since=number)


SAMPLES = [Sample(BULK_OPERATIONS, make_operation)]
