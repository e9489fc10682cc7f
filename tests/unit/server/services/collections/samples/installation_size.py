"""The size class of the installation."""

from acme_manager.server.services.installation_size import INSTALLATION_SIZE
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [Sample(INSTALLATION_SIZE, lambda _key, number: number % 2 == 0)]
