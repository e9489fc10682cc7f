from acme_manager.server.services.certificates.pasted_keys import KEY_SEARCH, KeySearchProgress
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [Sample(KEY_SEARCH, lambda _key, number: KeySearchProgress(upto=f"certificates/{number}"), [""])]
