from acme_manager.server.services.issuer_settings.record import ISSUER_SETTINGS, IssuerSettingsRecord
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [Sample(ISSUER_SETTINGS, lambda _key, number: IssuerSettingsRecord(default_issuer=f"ca-{number}"), [""])]
