from acme_manager.domain.access.session import build_api_key_login
from acme_manager.server.services.access.users.store import USERS, InvitationLink, User, UserRole
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_user(uid: str, number: int) -> User:
    return User(
        uid=uid,
        name=uid,
        role=UserRole.VIEWER,
        invited_at=NOW,
        inviters=("API key",),
        link=InvitationLink(code_hash=str(number), inviter_login=build_api_key_login("hash", NOW)),
    )


SAMPLES = [Sample(USERS, make_user)]
