"""Invites, changes and removes users, and exchanges an invitation link for a personal API key."""

from __future__ import annotations

import enum
import re
from collections.abc import Callable

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest, NotAuthenticated, NotFound
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.origin import Person
from acme_manager.domain.access.session import LoginSession
from acme_manager.domain.access.token import hash_secret
from acme_manager.server.services.access.offboarding.access_review import AccessReviewer
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.sessions.service import WebSessions
from acme_manager.server.services.access.users.store import (
    InvitationLink,
    User,
    UserDirectory,
    UserRole,
    generate_user_key,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps

MAX_USERS = 200  # all users share one record
_MAX_NAME_CHARACTERS = 64
_NAME = re.compile(r"\w[\w.@+'-]*( [\w.@+'-]+)*")  # no parentheses, with which the audit log marks the credential
INVALID_LINK_MESSAGE = (
    "this invitation link was already used, has expired or is incomplete: log in with your API key, or ask an "
    "administrator for a new link"
)


class UserStatus(enum.StrEnum):
    """Whether a user can log in. `suspended` lasts from a restore until the user gets a new link."""

    ACTIVE = "active"
    INVITED = "invited"
    LINK_EXPIRED = "link_expired"
    SUSPENDED = "suspended"


@attrs.frozen
class ActingAdministrator:
    """Who makes a change: the name in the audit log, and the credential."""

    name: str
    login: LoginSession


@attrs.frozen(kw_only=True, eq=False, repr=False)
class UserManagement:
    """Changes users on the leader. Methods that wait raise NotFound, Conflict and the errors of storage.

    One administrator always remains: nobody changes their own user, and each change checks its author under a lock.
    """

    deps: NodeDeps
    directory: UserDirectory
    sessions: WebSessions
    offboarded: OffboardedUsers
    reviewer: AccessReviewer
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    def get_user(self, uid: str) -> User:
        """Return a user. Raises NotFound, StillStarting."""
        self.directory.collection.require_loaded()
        return self.directory.apply_restore(_require_user(self.directory.collection.table.get(uid)))

    def get_status(self, user: User) -> UserStatus:
        """Return whether a user's key or link works."""
        if user.link is None:
            if not user.key_hash:
                return UserStatus.LINK_EXPIRED
            return UserStatus.SUSPENDED if self.directory.is_suspended(user) else UserStatus.ACTIVE
        is_link_valid = (
            self.deps.clock.now() < user.link_expires_at
            and not self.directory.is_invited_before_restore(user)
            and self.sessions.is_credential_still_valid(user.link.inviter_login)
        )
        return UserStatus.INVITED if is_link_valid else UserStatus.LINK_EXPIRED

    def find_invited_user(self, code: InvitationCode) -> User:
        """Return the user of a link, without using the link. Raises NotAuthenticated, StillStarting."""
        code_hash = hash_secret(code.text)
        for user in self.directory.list_users():
            if user.link and user.link.code_hash == code_hash and self.get_status(user) is UserStatus.INVITED:
                return user
        raise NotAuthenticated(INVALID_LINK_MESSAGE)

    async def add(self, uid: str, name: str, role: UserRole, by: ActingAdministrator) -> tuple[User, InvitationCode]:
        """Add a user, and return the code for the link. Also raises InvalidRequest."""
        await self._check_new_name(name)
        code = InvitationCode.generate()

        def add_user(users: dict[str, User]) -> None:
            if any(user.name.casefold() == name.casefold() for user in users.values()):
                raise Conflict(f"the user '{name}' already exists: choose another name, or send that user a new link")
            if len(users) >= MAX_USERS:
                raise Conflict(f"the server already has {MAX_USERS} users: remove a user, or set up single sign-on")
            self._require_current_rights(by)
            users[uid] = self._build_invited_user(uid, name, role, code, by)

        async with self._lock:
            await self.directory.collection.edit_record("", add_user)
            return self.get_user(uid), code

    async def reinvite(self, uid: str, by: ActingAdministrator) -> tuple[User, InvitationCode]:
        """Replace a user's key or link with a new link, and return the code for that link."""
        code = InvitationCode.generate()
        user = await self._change(uid, by, lambda user: self._build_invited_user(uid, user.name, user.role, code, by))
        return _require_user(user), code

    async def set_role(self, uid: str, role: UserRole, by: ActingAdministrator) -> User:
        """Change a user's role. The key stays valid; sessions, links, install commands and EAB credentials end."""

        def change_role(user: User) -> User:
            return user if user.role is role else replace(user, role=role, revision=user.revision + 1)

        return _require_user(await self._change(uid, by, change_role))

    async def remove(self, uid: str, by: ActingAdministrator) -> None:
        """Remove a user, as the first step of an offboarding."""
        await self._change(uid, by, lambda _user: None)

    async def accept(self, invited: User) -> str:
        """Use the link that `find_invited_user` has found, and return the new API key. Raises NotAuthenticated."""
        api_key = generate_user_key(invited.uid)

        def use_link(user: User | None) -> User:
            if user is None or user.link != invited.link or self.get_status(user) is not UserStatus.INVITED:
                raise NotAuthenticated(INVALID_LINK_MESSAGE)
            return replace(user, link=None, key_hash=hash_secret(api_key))

        async with self._lock:
            await self.directory.collection.edit(invited.uid, use_link)
        return api_key

    async def _change(self, uid: str, by: ActingAdministrator, change: Callable[[User], User | None]) -> User | None:
        if by.login.user_id == uid:
            raise Conflict("you can't change or remove your own access: ask another administrator")

        def change_if_authorized(user: User | None) -> User | None:
            self._require_current_rights(by)
            return change(self.directory.apply_restore(_require_user(user)))

        async with self._lock:
            return await self.directory.collection.edit(uid, change_if_authorized)

    def _require_current_rights(self, by: ActingAdministrator) -> None:
        if not self.sessions.is_credential_still_valid(by.login):
            raise Conflict("nothing was changed, because your own access has just been changed: log in again")

    def _build_invited_user(
        self, uid: str, name: str, role: UserRole, code: InvitationCode, by: ActingAdministrator
    ) -> User:
        return User(
            uid=uid,
            name=name,
            role=role,
            invited_at=self.deps.clock.now(),
            inviters=self.directory.build_inviters(by.name),
            link=InvitationLink(code_hash=hash_secret(code.text), inviter_login=replace(by.login, id="-")),
        )

    async def _check_new_name(self, name: str) -> None:
        """Refuse a name under which the audit log or an offboarding would confuse two people."""
        if len(name) > _MAX_NAME_CHARACTERS or not _NAME.fullmatch(name):
            raise InvalidRequest(
                f"enter a name such as 'anna' or 'anna@example.com', with at most {_MAX_NAME_CHARACTERS} letters, "
                "digits, spaces and the characters . @ + ' _ -",
                "name",
            )
        configured_keys = self.deps.settings.common.administrators
        if name.casefold() in {(key.purpose or "administrator").casefold() for key in configured_keys}:
            raise Conflict(f"an admin API key in config.yml already has the name '{name}': choose another name")
        if self.offboarded.is_offboarded(name):
            raise Conflict(f"the SSO user '{name}' was offboarded: choose another name, or readmit that user first")
        person = Person(name, has_api_key=True)
        if self.directory.find_actor(person.actor_name) is None:
            credentials = await self.reviewer.find_credentials_of_person(person)
            if credentials.ids:
                raise Conflict(
                    f"a former key holder named '{name}' still has credentials: choose another name, or first run: "
                    f'acme-manager user offboard "{name}" --key-holder'
                )


def _require_user(user: User | None) -> User:
    if user is None:
        raise NotFound("this user does not exist, or was removed: check the list of users")
    return user
