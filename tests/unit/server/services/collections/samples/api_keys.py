from acme_manager.common.config.api_key_rotation import ApiKeyReplacement
from acme_manager.server.services.access.api_keys.audit import AUDITED_API_KEYS, AuditedApiKeys
from acme_manager.server.services.access.api_keys.rotation import API_KEY_ROTATIONS, ApiKeyRotations
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [
    Sample(AUDITED_API_KEYS, lambda _key, number: AuditedApiKeys({str(number): "CI"}), [""]),
    Sample(
        API_KEY_ROTATIONS, lambda _key, number: ApiKeyRotations({"old": ApiKeyReplacement("new", 1000 - number)}), [""]
    ),
]
