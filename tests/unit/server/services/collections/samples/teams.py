from acme_manager.domain.access.team import Team
from acme_manager.server.services.access.teams.store import TEAMS
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [Sample(TEAMS, lambda _owner, number: Team(max_certificates=number))]
