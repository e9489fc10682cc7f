from acme_manager.server.services.access.offboarding.offboarded_users import OFFBOARDINGS, OffboardingRecord
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_record(name: str, number: int) -> OffboardingRecord:
    return OffboardingRecord(
        name=name, is_offboarded=number % 2 == 1, revision=number, changed_at=NOW, changed_by="admin"
    )


SAMPLES = [Sample(OFFBOARDINGS, make_record)]
