from datetime import timedelta

from acme_manager.server.services.features.migrations.record import Migration
from acme_manager.server.services.features.migrations.store import HOST_MIGRATIONS
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_migration(key: str, number: int) -> Migration:
    return Migration(id=key, owner="shop", issuer="test", host=f"web-{number}", expires_at=NOW + timedelta(days=1))


SAMPLES = [Sample(HOST_MIGRATIONS, make_migration)]
