"""Keeps us logged in to Vault: AppRole login, timely renewal, a new login when renewal no longer helps, and refusals.

Logins are single-flight: however many tasks lack a valid token, one of them logs in and all share the result.
"""

from __future__ import annotations

import hashlib
import math
import secrets
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import msgspec
import structlog
import trio
from hvac.api.auth_methods import AppRole, Token

from acme_manager.build import manual
from acme_manager.config.model import VaultConfig
from acme_manager.domain.runbook import runbook
from acme_manager.errors import Complaint, ConfigInvalid, StorageDenied, StorageLoginRefused, StorageUnavailable
from acme_manager.storage.errors import ErrorResponse, Need, NoResponse, in_our_words, may_pass
from acme_manager.storage.keys import clean_prefix
from acme_manager.storage.metrics import StorageMetrics
from acme_manager.storage.transport import VaultTransport
from acme_manager.util.clock import SystemClock
from acme_manager.util.files import replacement

_log = structlog.get_logger(__name__)

_REMINDER = 60.0
_REVOCATION = 2.0
_SHORTEST = 0.02  # never a busy loop, however short the configured pauses
# For how long a 403 that persists after a new login is blamed on the policy, so that not every call costs a login.
_DENIED_FOR = 60.0


@attrs.frozen
class Granted:
    """A token, its lifetime in seconds, and how often it can be used; 0 means no limit. `role` names the AppRole."""

    token: str = attrs.field(repr=False)
    lease: float
    uses: int = 0
    role: str = ""


class Login:
    """Manages the token of a transport's adapter."""

    def __init__(
        self, config: VaultConfig, transport: VaultTransport, metrics: StorageMetrics, known: KnownCredentials
    ) -> None:
        self._config, self._transport, self._metrics, self._known = config, transport, metrics, known
        self._approle, self._tokens = AppRole(transport.adapter), Token(transport.adapter)
        self._one_at_a_time = trio.Lock()
        self._attempts = 0
        self._trouble: StorageUnavailable | StorageDenied | None = None
        self._role = ""
        self.uses = 0  # how often each token can be used; 0: no limit
        self._lease = math.inf  # seconds granted at login
        self._renew_at = math.inf
        self._life: tuple[str, SecretIdLife | None] = ("", None)  # of a secret ID
        self._lease_changed = trio.lowlevel.ParkingLot()
        self._denied, self._denied_until = "", -math.inf

    async def token(self) -> str:
        """Return the current token; log in if there is none. Raises StorageUnavailable, StorageDenied."""
        token: str | None = self._transport.adapter.token
        return token if token is not None else await self._log_in(None)

    async def replaced(self, refused: str) -> bool:
        """After a 403, replace the refused token, and return whether the request is worth repeating with the new one.

        Vault returns 403 both for an expired token and for a capability that the policy lacks. Raises
        StorageUnavailable, StorageDenied.
        """
        if refused == self._denied and trio.current_time() < self._denied_until:
            return False
        await self._log_in(refused)
        return True

    def note_denied(self) -> None:
        """Note that a new token was refused too: for a while, a 403 is blamed on the policy."""
        self._denied, self._denied_until = self._transport.adapter.token or "", trio.current_time() + _DENIED_FOR

    async def keep_logged_in(self) -> None:
        """Log in, then renew at two thirds of each lease, forever. While Vault is unavailable, keep trying.

        While credentials are not tried again, each minute counts as a failed login, so that alerts go on.
        """
        failures, last_refusal = 0, None
        while True:
            try:
                if self._transport.adapter.token is None:
                    await self._log_in(None)
                elif trio.current_time() >= self._renew_at:
                    await self._renew()
            except (StorageUnavailable, StorageDenied) as error:
                now = trio.current_time()
                refusal = self._known.refusal(self._config, now) if isinstance(error, StorageDenied) else None
                if refusal is not None and refusal is last_refusal:
                    self._metrics.logins.failed.inc()
                last_refusal = refusal
                wait = max(refusal.until - now if refusal else self._config.pauses.after(failures), _SHORTEST)
                again = round(wait, 3)
                _log.warning(
                    "can't log in to storage or renew the login; retrying. If this persists, check that storage is "
                    "reachable and that the credentials are correct",
                    url=self._config.url,
                    reason=error,
                    retry_in=again,
                )
                with trio.move_on_after(min(wait, _REMINDER) if refusal else wait):
                    await self._lease_changed.park()  # other credentials may work before
                failures += 1
                continue
            failures = 0
            with trio.move_on_at(self._renew_at):
                await self._lease_changed.park()

    def try_again(self) -> None:
        """Try refused credentials at once: somebody may have corrected them in Vault."""
        self._known.forget(self._config)
        self._lease_changed.unpark_all()

    async def life_of_secret_id(self) -> SecretIdLife | None:
        """Return how long our secret ID can be used; None if Vault does not tell: older policies don't let us ask.

        Vault forgets one that has expired or is used up. Then its last answer still holds, but for the logins.
        """
        role, mount, config = self._role, clean_prefix(self._config.mount_path), self._config
        known = self._life[1] if self._life[0] == config.secret_id else None
        with suppress(NoResponse, ErrorResponse, ValueError):
            secret = await self._secret_id(config)
            found = await self._transport.run(
                lambda: self._approle.read_secret_id(role, secret, mount_point=mount),  # type: ignore[no-untyped-call]
                abandon=True,
            )
            if found:
                made, ends = (
                    datetime.fromisoformat(_member(found, f"{one}_time")) for one in ("creation", "expiration")
                )
                left = int(_member(found, "secret_id_num_uses")) or math.inf
                known = SecretIdLife((made, ends) if ends > made else None, left)
            else:
                known = SecretIdLife(known.period if known else None, 0)
        self._life = config.secret_id, known
        return known

    async def log_out(self) -> None:
        """Revoke the token, so that it does not outlive us. Failing to is harmless: it expires anyway."""
        token, self._transport.adapter.token = self._transport.adapter.token, None
        if token is not None:
            await self._revoke(token)

    @asynccontextmanager
    async def prepared(self, config: VaultConfig) -> AsyncIterator[Callable[[], None]]:
        """Log in with `config` while keeping the current login; yield the step that switches to the new one.

        Whichever of the two tokens is not in use afterwards is revoked. Raises ConfigInvalid if the login fails.
        """
        granted, unused = None, None

        def step() -> None:
            nonlocal unused
            self._config = config
            if granted is not None:
                unused = self._transport.adapter.token
                self._accept(granted)

        try:
            if credentials(config) != credentials(self._config):
                try:
                    async with self._one_at_a_time:  # not while others prepare, who may need storage, and so a login
                        granted = await self._ask_for_token(config)
                except (StorageUnavailable, StorageDenied) as error:
                    why = f"the login with the new settings fails: {error}"
                    raise ConfigInvalid("config", [Complaint("storage.vault", why)]) from error
                unused = granted.token
            yield step
        finally:
            if unused is not None:
                with trio.move_on_after(_REVOCATION, shield=True):
                    await self._revoke(unused)

    async def _revoke(self, token: str) -> None:
        try:
            await self._transport.run(Token(self._transport.adapter_for(token)).revoke_self, abandon=True)
        except (NoResponse, ErrorResponse) as error:
            _log.info(
                "can't revoke an unused storage token; it stays valid until it expires. No action is needed",
                reason=str(error),
            )

    async def _log_in(self, instead_of: str | None) -> str:
        """Get a token, unless another task has just got one or failed to."""
        seen = self._attempts
        async with self._one_at_a_time:
            current: str | None = self._transport.adapter.token
            if current is not None and current != instead_of:
                return current
            if self._trouble and self._attempts != seen:
                raise type(self._trouble)(str(self._trouble)) from self._trouble.__cause__
            config = self._config
            try:
                granted = await self._ask_for_token(config)
            except (StorageUnavailable, StorageDenied) as error:
                self._attempts, self._trouble = self._attempts + 1, error
                raise
            self._attempts += 1
            if credentials(config) == credentials(self._config):
                self._accept(granted)
            else:  # others have taken over meanwhile
                with trio.move_on_after(_REVOCATION):
                    await self._revoke(granted.token)
            return str(self._transport.adapter.token)

    async def _ask_for_token(self, config: VaultConfig) -> Granted:
        """Log in without affecting the current login. Credentials that were refused are not tried for a while.

        Raises StorageUnavailable, StorageDenied.
        """
        if refusal := self._known.refusal(config, trio.current_time()):
            raise StorageLoginRefused(refusal.reason)
        try:
            with self._metrics.logins.count():
                role, secret, mount = config.role_id, await self._secret_id(config), clean_prefix(config.mount_path)
                granted = _granted(
                    await self._transport.run(
                        lambda: self._approle.login(role, secret, use_token=False, mount_point=mount), abandon=True
                    )
                )
        except (NoResponse, ErrorResponse) as error:
            if isinstance(error, NoResponse) or may_pass(error):
                raise in_our_words(error, Need("update", login_path(config))) from error
            refused = error
        else:
            self._known.forget(config)
            return granted
        now, at = trio.current_time(), SystemClock().now()
        refusal = await trio.to_thread.run_sync(self._known.refused, config, refused, now, at)
        raise StorageLoginRefused(refusal.reason) from refused

    async def _secret_id(self, config: VaultConfig) -> str:
        """Return the secret ID. If it is wrapped, check first who has wrapped it, as Vault's own agent does."""
        given, expected = config.secret_id, config.secret_id_response_wrapping_path
        if not expected:
            return given
        if given not in self._known.unwrapped:
            post = partial(self._transport.adapter_for(given).post, json={})
            path = _member(
                await self._transport.run(partial(post, "/v1/sys/wrapping/lookup"), abandon=True), "creation_path"
            )
            if path != expected:
                raise ErrorResponse(400, [f"the wrapping token was created at '{path}', not at '{expected}'"], {})
            found = await self._transport.run(partial(post, "/v1/sys/wrapping/unwrap"), abandon=False)
            self._known.unwrapped[given] = _member(found, "secret_id")
        return self._known.unwrapped[given]

    def _accept(self, granted: Granted) -> None:
        self._trouble = None
        self._transport.adapter.token = granted.token
        self._role = granted.role
        self._lease = granted.lease or math.inf  # 0 means that the token does not expire
        self._plan_renewal(self._lease)
        _log.info("logged in to storage", lease_seconds=self._lease)
        if granted.uses and not self.uses:
            remedy = runbook()["token uses"].advice
            _log.warning(
                "the storage token allows only a few requests per login (token_num_uses)",
                requests=granted.uses,
                remedy=remedy,
            )
        self.uses = granted.uses

    async def _renew(self) -> None:
        """Renew the token. Log in again if that is refused, or grants less than a login would (max_ttl is near)."""
        token = self._transport.adapter.token
        try:
            lease = _granted(await self._transport.run(self._tokens.renew_self, abandon=True)).lease
        except (NoResponse, ErrorResponse) as error:
            if may_pass(error):
                raise in_our_words(error, Need("update", "auth/token/renew-self")) from error
            _log.info("the storage token can't be renewed; logging in again. No action is needed", reason=str(error))
            lease = 0.0
        if lease < self._lease:
            await self._log_in(token)
        else:
            self._plan_renewal(lease)

    def _plan_renewal(self, lease: float) -> None:
        self._renew_at = trio.current_time() + lease * 2 / 3
        self._lease_changed.unpark_all()


def _member(answer: Mapping[str, Any], name: str) -> str:
    """Return a member of a response's `data`. Raises ErrorResponse if it has none."""
    try:
        return str(answer["data"][name])
    except (KeyError, TypeError) as error:
        raise ErrorResponse(502, [f"the response has no '{name}'; is this Vault?"], {}) from error


def _granted(answer: Mapping[str, Any]) -> Granted:
    """Return what a response grants. Raises ErrorResponse if it grants nothing."""
    try:
        auth = answer["auth"]
        role = str((auth.get("metadata") or {}).get("role_name", ""))
        return Granted(str(auth["client_token"]), float(auth["lease_duration"]), int(auth.get("num_uses") or 0), role)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise ErrorResponse(502, ["the response to the login contains no token; is this Vault?"], {}) from error


# Vault and OpenBao count refused logins by role ID, which all nodes share: five lock it for 15 minutes, and the count
# starts anew only after 15 minutes without a refusal. So refused credentials are tried again on the hour, by all nodes
# at the same time: spread over the hour, the attempts of a few nodes would add up, and lock out those that are in
# order.
_SHORTEST_REST = timedelta(minutes=30)
_COUNTED = "invalid role or secret ID"  # what Vault and OpenBao say of the logins that they count
_UNCOUNTED = timedelta(minutes=1)  # after any other refusal: the role ID is locked, or there is no method
_WRAPPING_TOKENS = ("hvs.", "s.")


class LoginRefusal(msgspec.Struct, frozen=True):
    """Why a login was refused. `counted` means that Vault may have counted it."""

    reason: str
    until: float
    counted: bool


class SecretIdLife(msgspec.Struct, frozen=True):
    """When a secret ID was created and when it expires, if it does, and for how many more logins it can be used."""

    period: tuple[datetime, datetime] | None = None
    logins: float = math.inf


class KnownCredentials:
    """What this process has learned about credentials. Whoever opens storage repeatedly should keep it.

    What Vault has counted is also kept in `file`, if there is one, for the next process. Whoever has a file also calls
    `forget` when people reload the server.
    """

    def __init__(self, file: Path | None = None) -> None:
        self._file = file
        self.unwrapped: dict[str, str] = {}  # secret IDs by wrapping token, which works only once
        self._refusals: dict[tuple[str, ...], LoginRefusal] = {}

    def refusal(self, config: VaultConfig, now: float) -> LoginRefusal | None:
        """Return why not to log in with these credentials yet, if they have been refused."""
        found = self._refusals.get(credentials(config))
        return found if found is not None and now < found.until else None

    def recall(self, config: VaultConfig, now: float, at: datetime) -> None:
        """Learn from the file whether an earlier process was refused with these credentials; the clock shows `at`."""
        kept = read_refusal(self._file) if self._file else None
        if kept is not None and kept.holds(credentials(config), at):
            left = (kept.until - at).total_seconds()
            self._refusals[credentials(config)] = LoginRefusal(kept.reason, now + left, counted=True)

    def refused(self, config: VaultConfig, error: ErrorResponse, now: float, at: datetime) -> LoginRefusal:
        """Note a refusal at `now`, which is `at` on the clock. While the role ID is locked, nothing is counted."""
        before = self._refusals.get(credentials(config))
        wrong = _COUNTED in str(error) or (error.status == 403 and before is not None and before.counted)
        counted = wrong and config.socket is None
        again = next_attempt(at) if counted else at + _UNCOUNTED
        sooner = "after a reload, or as soon as they change" if self._file else "or as soon as they change"
        when = f"at {again:%H:%M} UTC, {sooner}" if counted else "every minute"
        reason = f"{_explained(error, config)}. These credentials are tried again {when}"
        refusal = LoginRefusal(reason, now + (again - at).total_seconds(), counted)
        self._refusals[credentials(config)] = refusal
        if counted and self._file:
            KeptRefusal(at=at, until=again, reason=reason).write(self._file, credentials(config))
        return refusal

    def forget(self, config: VaultConfig) -> None:
        """Forget that these credentials were refused: they were accepted, or somebody wants them to be tried."""
        self._refusals.pop(credentials(config), None)
        if self._file:
            with suppress(OSError):
                self._file.unlink()


def credentials(config: VaultConfig) -> tuple[str, ...]:
    """Return everything that decides whether a login succeeds."""
    wrapping = config.secret_id_response_wrapping_path
    return config.url, config.namespace, config.mount_path, config.role_id, config.secret_id, wrapping


def next_attempt(at: datetime) -> datetime:
    """Return the next full hour that is at least half an hour away."""
    return (at + _SHORTEST_REST + timedelta(hours=1, microseconds=-1)).replace(minute=0, second=0, microsecond=0)


def login_path(config: VaultConfig) -> str:
    """Return the path of logins, as policies and Vault's audit log name it."""
    return f"auth/{clean_prefix(config.mount_path)}/login"


def _explained(error: ErrorResponse, config: VaultConfig) -> str:
    namespace = f"the namespace ({config.namespace or 'none'}, read at each start)"
    said = f"{error.whose} rejects the AppRole login at {login_path(config)}: {error}"
    if config.socket is not None:
        return f"{said}. The login is derived from the storage secret: check that all nodes have the same secret"
    if error.status == 403:
        return (
            f"{said}. Vault may have locked the role ID after several failed logins from any node; it then rejects "
            "even correct credentials, by default for 15 minutes. To unlock it: vault write -f "
            "sys/locked-users/ACCESSOR/unlock/ROLE_ID, with the accessor from vault auth list. Otherwise, check "
            f"mount_path and {namespace}"
        )
    if "wrapping token is not valid" in str(error):
        return (
            f"{said}. A wrapping token works once: put a new one in secret_id before each start. If this token was "
            "new, someone else may have used it: destroy its secret ID"
        )
    if config.secret_id.startswith(_WRAPPING_TOKENS) and not config.secret_id_response_wrapping_path:
        page = manual("installation/vault.md")
        return f"{said}. If secret_id is a wrapping token, set secret_id_response_wrapping_path, as in {page}"
    if _COUNTED not in str(error):
        return said
    return (
        f"{said}. Check role_id, secret_id and mount_path of storage.vault, {namespace}, and whether the secret ID "
        "has expired or is used up (token_num_uses on the role uses it up quickly)"
    )


class KeptRefusal(msgspec.Struct, frozen=True, kw_only=True):
    """A refused login on disk: each process that a service manager or a person starts would otherwise be refused once.

    Credentials were refused `at` a time, and are not tried `until` another. `mark` has 16 bits of their salted hash:
    who gets a copy can find neither them, nor the right ones from which they may differ by a typing error.
    """

    at: datetime
    until: datetime
    reason: str
    salt: str = msgspec.field(default_factory=lambda: secrets.token_hex(8))
    mark: str = ""

    def holds(self, credentials: Sequence[str], now: datetime) -> bool:
        """Return whether it is about these credentials; after a clock was set back, nobody knows."""
        return self.mark == self._mark(credentials) and self.at <= now < self.until

    def write(self, file: Path, credentials: Sequence[str]) -> None:
        """Keep it in a file. If that fails, it is forgotten at the next start."""
        try:
            file.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
            with replacement(file) as new:
                new.write(msgspec.json.encode(msgspec.structs.replace(self, mark=self._mark(credentials))))
        except OSError as error:
            _log.warning(
                "can't record on disk that Vault rejected the credentials; a restart retries them immediately, which "
                "may make Vault lock out the AppRole. Check the file's permissions and free disk space",
                file=str(file),
                error=str(error),
            )

    def _mark(self, credentials: Sequence[str]) -> str:
        return hashlib.blake2b(msgspec.json.encode(credentials), salt=self.salt.encode(), digest_size=2).hexdigest()


def read_refusal(file: Path) -> KeptRefusal | None:
    """Return what is kept in a file, if that can be read."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(file.read_bytes(), type=KeptRefusal)
    return None
