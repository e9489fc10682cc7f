from acme_manager.services.issuer_settings.record import ISSUER_SETTINGS, IssuerSettingsRecord
from tests.unit.services.collections.harness import Sample

SAMPLES = [Sample(ISSUER_SETTINGS, lambda _key, number: IssuerSettingsRecord(default_issuer=f"ca-{number}"), [""])]
