from acme_manager.domain.discovery.discovered import DiscoveredCertificate
from acme_manager.server.services.features.discovery.inventory import OBSERVATIONS
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_observation(key: str, number: int) -> DiscoveredCertificate:
    seen = int(NOW.timestamp()) + number
    return DiscoveredCertificate(
        certificate=key,
        names="a.test",
        serial="1",
        issuer="CA",
        encryption="",
        not_before=0,
        not_after=seen,
        since=0,
        seen_at=seen,
        by="nmap",
    )


SAMPLES = [Sample(OBSERVATIONS, make_observation)]
