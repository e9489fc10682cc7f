from acme_manager.domain.refs import ObjectKind
from acme_manager.server.services.runtime.identities import IDENTITIES, Identity
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [Sample(IDENTITIES, lambda name, number: Identity(kind=ObjectKind.TEAM, name=name, uid=f"{number:016x}"))]
