from acme_manager.domain.deployments.downloads import KeyCopy, PlaceRecord
from acme_manager.server.services.activity.download_places import DOWNLOAD_PLACES
from acme_manager.server.services.activity.fetches import USAGE, CertificateFetch
from acme_manager.server.services.activity.usage_gap import USAGE_START
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_fetches(_key: str, number: int) -> tuple[CertificateFetch]:
    return (CertificateFetch(by="token t", address="", program="", at=int(NOW.timestamp() + number * 86400) * 1000),)


def make_places(_key: str, number: int) -> tuple[PlaceRecord]:
    at = int(NOW.timestamp() + number * 86400) * 1000
    key_copy = KeyCopy(serial="a", issued_at=at, expires_at=at, first_download_at=at, place="NAS")
    return (PlaceRecord(key_copy=key_copy, by="API key", at=at, certificate_uid="uid"),)


SAMPLES = [
    Sample(DOWNLOAD_PLACES, make_places),
    Sample(USAGE, make_fetches),
    Sample(USAGE_START, lambda _key, number: number, [""]),
]
