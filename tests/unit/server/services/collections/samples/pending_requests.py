from acme_manager.domain.access.origin import UNKNOWN_ADMINISTRATOR, Person
from acme_manager.domain.access.team import Team
from acme_manager.server.services.access.offboarding.service import PENDING_OFFBOARDINGS, PendingOffboarding
from acme_manager.server.services.access.teams.store import PENDING_TEAM_DELETIONS, PendingTeamDeletion
from tests.unit.server.services.collections.harness import Sample


def make_offboarding(name: str, number: int) -> PendingOffboarding:
    return PendingOffboarding(
        person=Person(name), successor=UNKNOWN_ADMINISTRATOR, ended_ids=(str(number),), kept_ids=(), csr_keys=()
    )


def make_team_deletion(owner: str, number: int) -> PendingTeamDeletion:
    return PendingTeamDeletion(owner=owner, team=Team(), token_ids=(str(number),))


SAMPLES = [Sample(PENDING_OFFBOARDINGS, make_offboarding), Sample(PENDING_TEAM_DELETIONS, make_team_deletion)]
