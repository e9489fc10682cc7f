from acme_manager.server.services.monitoring.notifications.stored_receiver import RECEIVERS, StoredReceiver
from tests.unit.server.services.collections.harness import Sample


def make_receiver(key: str, number: int) -> StoredReceiver:
    return StoredReceiver(name=key, to=f"json://127.0.0.1:1/{number}", after=60.0)


SAMPLES = [Sample(RECEIVERS, make_receiver)]
