from acme_manager.domain.endpoints.automatic import MonitoredName
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.state import EndpointState
from acme_manager.server.services.features.endpoints.registry import ENDPOINT_RESULTS, ENDPOINTS, MONITORED_NAMES
from tests.unit.server.services.collections.harness import Sample

KEYS = ("alice/a", "alice/b", "bob/c")
SAMPLES = [
    Sample(MONITORED_NAMES, lambda key, number: MonitoredName(owner=key.split("/")[0], name=f"{number}.test"), KEYS),
    Sample(ENDPOINTS, lambda key, number: MonitoredEndpoint(owner=key.split("/")[0], host="a.test", port=number), KEYS),
    Sample(ENDPOINT_RESULTS, lambda _key, number: EndpointState(checked_at=number, error=f"error {number}"), KEYS),
]
