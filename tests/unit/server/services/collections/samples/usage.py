from acme_manager.server.services.activity.fetches import USAGE, CertificateFetch
from acme_manager.server.services.activity.usage_gap import USAGE_START
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_fetches(_key: str, number: int) -> tuple[CertificateFetch]:
    return (CertificateFetch(by="token t", address="", program="", at=int(NOW.timestamp() + number * 86400) * 1000),)


SAMPLES = [Sample(USAGE, make_fetches), Sample(USAGE_START, lambda _key, number: number, [""])]
