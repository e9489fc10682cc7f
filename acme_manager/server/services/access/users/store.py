"""Declares the invited users, and tells on any node which of their personal admin API keys are valid."""

from __future__ import annotations

import enum
import hashlib
import re
from datetime import datetime, timedelta

import attrs
import msgspec

from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import Conflict, UserSuspended
from acme_manager.common.storage import keys
from acme_manager.domain.access.origin import Person
from acme_manager.domain.access.session import LoginSession
from acme_manager.domain.access.token import generate_token_secret, secret_matches_hash
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.relations import STANDALONE
from acme_manager.domain.text.sanitize import clean_pasted_secret
from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS, REVIEW_KEY
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import Grouped
from acme_manager.server.services.runtime.dependencies import NodeDeps

LINK_LIFETIME = timedelta(days=3)
_MAX_INVITERS = 20  # of one user; all users share one record
_USER_KEY = re.compile(r"user_([0-9a-f]{8,64})_[\w-]{43}")


class UserRole(enum.StrEnum):
    """The role of an invited user. A viewer has the permissions of a read-only admin API key."""

    ADMINISTRATOR = "administrator"
    VIEWER = "viewer"


class InvitationLink(msgspec.Struct, frozen=True, kw_only=True):
    """An unused link. It works only while the credential in `inviter_login` is valid."""

    code_hash: str
    inviter_login: LoginSession


class User(msgspec.Struct, frozen=True, kw_only=True):
    """A person who has either a `link`, or the API key for which the link was exchanged.

    `invited_at` and `inviters` describe the latest link. `inviters` are the link's creator, that person's inviter, and
    so on up to a configured API key or an SSO user. They stay after a removal, and are named as in the audit log.
    """

    uid: str
    name: str
    role: UserRole
    invited_at: datetime
    inviters: tuple[str, ...]
    link: InvitationLink | None = None
    key_hash: str = ""
    revision: int = 0  # counts the changes of the role
    suspended_at: datetime | None = None  # the time of the restore that has ended the key

    @property
    def invited_by(self) -> str:
        """The creator of the latest link."""
        return self.inviters[0]

    @property
    def person(self) -> Person:
        """The user in access reviews."""
        return Person(self.name, has_api_key=True)

    @property
    def ref(self) -> Ref:
        """The user as the subject of an audit entry."""
        return Ref(kind=ObjectKind.USER, name=self.name, uid=self.uid)

    @property
    def link_expires_at(self) -> datetime:
        """The expiry of the latest link."""
        return self.invited_at + LINK_LIFETIME


@attrs.frozen(kw_only=True)
class UserApiKey(ApiKey):
    """The admin API key of an invited user."""

    user_id: str
    revision: int


def get_login_credential(api_key: ApiKey) -> str:
    """Return the text on which a key's sessions, links and install commands depend. A former text never returns."""
    return f"{api_key.hash} {api_key.revision}" if isinstance(api_key, UserApiKey) else api_key.hash


def get_key_user_id(api_key: ApiKey) -> str:
    """Return the UID of a key's user; empty for a key from the configuration."""
    return api_key.user_id if isinstance(api_key, UserApiKey) else ""


# By UID. All users share one record, so that the check for a duplicate name is atomic.
USERS = Declaration[User](
    kind=keys.USERS,
    title="Users",
    entry_type=User,
    layout=Grouped(),
    sharing=ShareValues("user/"),
    retention=Retention("Until deleted"),
    references=STANDALONE,
    label=lambda _uid, user: user.name,
)


def generate_user_key(uid: str) -> str:
    """Return a new API key. It contains the UID, so that a node knows which record to confirm."""
    return f"user_{uid}_{generate_token_secret()}"


def parse_user_id(api_key: str) -> str:
    """Return the UID in a user's API key; empty for any other text."""
    match = _USER_KEY.fullmatch(clean_pasted_secret(api_key))
    return match[1] if match else ""


class UserDirectory:
    """Reads this node's copy of the users. `AccessFreshness.confirm_user` makes sure that the copy is current."""

    def __init__(self, deps: NodeDeps) -> None:
        self.collection = deps.collections.open(USERS)
        self._reviews = deps.collections.open(RESTORE_REVIEWS)
        self._users_by_actor: dict[str, User] = {}
        self._indexed_change_count = 0

    def list_users(self) -> list[User]:
        """Return all users, sorted by name. Raises StillStarting."""
        self.collection.require_loaded()
        return sorted(map(self.apply_restore, self.collection.table.records()), key=lambda user: user.name.casefold())

    def find_actor(self, actor_name: str) -> User | None:
        """Return the user whom the audit log shows with this name."""
        table = self.collection.table
        if table.change_count != self._indexed_change_count:
            self._users_by_actor = {user.person.actor_name.casefold(): user for user in reversed(table.records())}
            self._indexed_change_count = table.change_count
        return self._users_by_actor.get(actor_name.casefold())

    def list_with_inviters(self, actor_name: str) -> tuple[str, ...]:
        """Return an identity, followed by everyone who may control it by having used an invitation link."""
        user = self.find_actor(actor_name)
        inviters = user.inviters if user else ()
        return tuple(dict.fromkeys((actor_name, *inviters)))

    def build_inviters(self, creator_name: str) -> tuple[str, ...]:
        """Return the inviters to store with a new link. Raises Conflict."""
        inviters = self.list_with_inviters(creator_name)
        if len(inviters) > _MAX_INVITERS:
            raise Conflict(
                f"you can't create a link, because your own access comes from a chain of {_MAX_INVITERS} invitations: "
                "ask an administrator with a key from config.yml or with single sign-on to reinvite you"
            )
        return inviters

    def list_related(self, person: Person) -> list[User]:
        """Return the other users that a person may control: namesakes, and direct and indirect invitees."""
        return [
            user
            for user in self.list_users()
            if not person.has_actor_name(user.person.actor_name)
            and (user.name.casefold() == person.name.casefold() or any(map(person.has_actor_name, user.inviters)))
        ]

    def get_api_key(self, uid: str) -> ApiKey | None:
        """Return a user's API key, if the user has a valid key."""
        user = self.collection.table.get(uid)
        if user is None or not user.key_hash or self.is_suspended(user):
            return None
        return UserApiKey(
            user_id=uid,
            revision=user.revision,
            hash=user.key_hash,
            purpose=user.name,
            read_only=user.role is UserRole.VIEWER,
        )

    def authenticate(self, text: str) -> ApiKey | None:
        """Return the user's API key that matches `text`, if any. Raises UserSuspended."""
        user = self.collection.table.get(parse_user_id(text))
        if user is None or not user.key_hash or not secret_matches_hash(clean_pasted_secret(text), user.key_hash):
            return None
        if self.is_suspended(user):
            raise UserSuspended
        return self.get_api_key(user.uid)

    def get_eab_revision(self, person: Person) -> int | None:
        """Return a number that changes with a user's key or role, and differs for a namesake; None without a key."""
        user = self.find_actor(person.actor_name)
        api_key = self.get_api_key(user.uid) if user else None
        if api_key is None:
            return None
        return int(hashlib.sha256(get_login_credential(api_key).encode()).hexdigest()[:14], 16)

    def is_invited_before_restore(self, user: User) -> bool:
        """Return True if a user's link or key is older than a restore whose review is open."""
        review = self._reviews.table.get(REVIEW_KEY)
        return review is not None and user.invited_at <= review.restored_at

    def is_suspended(self, user: User) -> bool:
        """Return True if a restore has ended the user's key or link, and the user has no new link yet."""
        return self.apply_restore(user).suspended_at is not None

    def apply_restore(self, user: User) -> User:
        """Return a user without the link, key and role that may have ended after the backup of an open review."""
        review = self._reviews.table.get(REVIEW_KEY)
        if review is None or not self.is_invited_before_restore(user) or user.suspended_at == review.restored_at:
            return user
        groups = (group for group in review.entries if group.kind == USERS.title)
        if any(group.omitted or user.name in group.names for group in groups):
            return msgspec.structs.replace(user, link=None, role=UserRole.VIEWER, suspended_at=review.restored_at)
        return msgspec.structs.replace(user, link=None)

    async def matches_storage(self, uid: str) -> bool:
        """Return True if storage has the same record of a user as this node. Raises the errors of storage."""
        if await self._reviews.stored.read(REVIEW_KEY) != self._reviews.table.get(REVIEW_KEY):
            return False
        return await self.collection.stored.read(uid) == self.collection.table.get(uid)
