from acme_manager.services.activity.fetches import USAGE, CertificateFetch
from acme_manager.services.activity.usage_gap import USAGE_START
from tests.unit.services.collections.harness import Sample
from tests.unit.services.harness import NOW


def make_fetches(_key: str, number: int) -> tuple[CertificateFetch]:
    return (CertificateFetch(by="token t", address="", program="", at=int(NOW.timestamp() + number * 86400) * 1000),)


SAMPLES = [Sample(USAGE, make_fetches), Sample(USAGE_START, lambda _key, number: number, [""])]
