from acme_manager.domain.certificates.disclosure import KeyDisclosure
from acme_manager.server.services.certificates.disclosures import DISCLOSURES
from tests.unit.server.services.collections.harness import Sample


def make_disclosure(key: str, number: int) -> KeyDisclosure:
    return KeyDisclosure(certificate=key, key="hash", found_at=number)


SAMPLES = [Sample(DISCLOSURES, make_disclosure, ["shop/web", "shop/le/a.test", "shop/le/*.a.test"])]
