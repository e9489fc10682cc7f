"""Maintains the Vault login: AppRole login, token renewal, re-login, and backoff after rejected credentials.

Logins are single-flight: however many tasks lack a valid token, one task logs in and all share the result.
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
_SHORTEST = 0.02  # prevents a busy loop with a very short backoff
# For how long a 403 that persists after a new login is blamed on the policy, so that not every call costs a login.
_DENIED_FOR = 60.0


@attrs.frozen
class Granted:
    """A Vault token with its lifetime in seconds and its number of uses (0: no limit). `role` names the AppRole."""

    token: str = attrs.field(repr=False)
    lease: float
    uses: int = 0
    role: str = ""


class Login:
    """Obtains and renews the token of a transport's adapter."""

    def __init__(
        self, config: VaultConfig, transport: VaultTransport, metrics: StorageMetrics, known: KnownCredentials
    ) -> None:
        self._config = config
        self._transport = transport
        self._metrics = metrics
        self._known = known
        self._approle = AppRole(transport.adapter)
        self._tokens = Token(transport.adapter)
        self._one_at_a_time = trio.Lock()
        self._attempts = 0
        self._trouble: StorageUnavailable | StorageDenied | None = None
        self._role = ""
        self.uses = 0  # how often each token can be used; 0: no limit
        self._lease = math.inf  # seconds granted at login
        self._renew_at = math.inf
        self._life: tuple[str, SecretIdLife | None] = ("", None)  # a secret ID and its validity
        self._lease_changed = trio.lowlevel.ParkingLot()
        self._denied = ""
        self._denied_until = -math.inf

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
        """Record that a new token was rejected too, so that a 403 is blamed on the policy for a while."""
        self._denied = self._transport.adapter.token or ""
        self._denied_until = trio.current_time() + _DENIED_FOR

    async def keep_logged_in(self) -> None:
        """Log in, then renew at two thirds of each lease, forever. Retry while Vault is unavailable.

        While rejected credentials are blocked, each minute counts as a failed login, so that alerts keep firing.
        """
        failures = 0
        last_rejection = None
        while True:
            try:
                if self._transport.adapter.token is None:
                    await self._log_in(None)
                elif trio.current_time() >= self._renew_at:
                    await self._renew()
            except (StorageUnavailable, StorageDenied) as error:
                now = trio.current_time()
                rejection = self._known.refusal(self._config, now) if isinstance(error, StorageDenied) else None
                if rejection is not None and rejection is last_rejection:
                    self._metrics.logins.failed.inc()
                last_rejection = rejection
                delay = max(rejection.until - now if rejection else self._config.pauses.after(failures), _SHORTEST)
                retry_in = round(delay, 3)
                _log.warning(
                    "can't log in to storage or renew the login; retrying. If this persists, check that storage is "
                    "reachable and that the credentials are correct",
                    url=self._config.url,
                    reason=error,
                    retry_in=retry_in,
                )
                with trio.move_on_after(min(delay, _REMINDER) if rejection else delay):
                    await self._lease_changed.park()  # new credentials end the wait early
                failures += 1
                continue
            failures = 0
            with trio.move_on_at(self._renew_at):
                await self._lease_changed.park()

    def try_again(self) -> None:
        """Retry rejected credentials immediately, because an administrator may have fixed them in Vault."""
        self._known.forget(self._config)
        self._lease_changed.unpark_all()

    async def life_of_secret_id(self) -> SecretIdLife | None:
        """Return how long the secret ID can be used, or None if unknown: older policies deny the lookup.

        Vault forgets a secret ID that has expired or is used up. The last known period is then returned, with no logins
        left.
        """
        role = self._role
        mount = clean_prefix(self._config.mount_path)
        config = self._config
        validity = self._life[1] if self._life[0] == config.secret_id else None
        with suppress(NoResponse, ErrorResponse, ValueError):
            secret = await self._secret_id(config)
            response = await self._transport.run(
                lambda: self._approle.read_secret_id(role, secret, mount_point=mount),  # type: ignore[no-untyped-call]
                abandon=True,
            )
            if response:
                created_at, expires_at = (
                    datetime.fromisoformat(_member(response, f"{event}_time")) for event in ("creation", "expiration")
                )
                logins_left = int(_member(response, "secret_id_num_uses")) or math.inf
                validity = SecretIdLife((created_at, expires_at) if expires_at > created_at else None, logins_left)
            else:
                validity = SecretIdLife(validity.period if validity else None, 0)
        self._life = config.secret_id, validity
        return validity

    async def log_out(self) -> None:
        """Revoke the token, so that it does not outlive the process. A failure is harmless: the token expires."""
        token = self._transport.adapter.token
        self._transport.adapter.token = None
        if token is not None:
            await self._revoke(token)

    @asynccontextmanager
    async def prepared(self, config: VaultConfig) -> AsyncIterator[Callable[[], None]]:
        """Log in with `config` while keeping the current login; yield the step that switches to the new one.

        Whichever of the two tokens is not in use afterwards is revoked. Raises ConfigInvalid if the login fails.
        """
        token_lease = None
        unused_token = None

        def switch_login() -> None:
            nonlocal unused_token
            self._config = config
            if token_lease is not None:
                unused_token = self._transport.adapter.token
                self._accept(token_lease)

        try:
            if credentials(config) != credentials(self._config):
                try:
                    async with (
                        self._one_at_a_time
                    ):  # released before the yield: other components may need a login to prepare
                        token_lease = await self._ask_for_token(config)
                except (StorageUnavailable, StorageDenied) as error:
                    message = f"the login with the new settings fails: {error}"
                    raise ConfigInvalid("config", [Complaint("storage.vault", message)]) from error
                unused_token = token_lease.token
            yield switch_login
        finally:
            if unused_token is not None:
                with trio.move_on_after(_REVOCATION, shield=True):
                    await self._revoke(unused_token)

    async def _revoke(self, token: str) -> None:
        try:
            await self._transport.run(Token(self._transport.adapter_for(token)).revoke_self, abandon=True)
        except (NoResponse, ErrorResponse) as error:
            _log.info(
                "can't revoke an unused storage token; it stays valid until it expires. No action is needed",
                reason=str(error),
            )

    async def _log_in(self, instead_of: str | None) -> str:
        """Log in and return the token, or share the result of a login that another task has just attempted."""
        attempts_before = self._attempts
        async with self._one_at_a_time:
            current: str | None = self._transport.adapter.token
            if current is not None and current != instead_of:
                return current
            if self._trouble and self._attempts != attempts_before:
                raise type(self._trouble)(str(self._trouble)) from self._trouble.__cause__
            config = self._config
            try:
                token_lease = await self._ask_for_token(config)
            except (StorageUnavailable, StorageDenied) as error:
                self._attempts = self._attempts + 1
                self._trouble = error
                raise
            self._attempts += 1
            if credentials(config) == credentials(self._config):
                self._accept(token_lease)
            else:  # the credentials were reconfigured meanwhile
                with trio.move_on_after(_REVOCATION):
                    await self._revoke(token_lease.token)
            return str(self._transport.adapter.token)

    async def _ask_for_token(self, config: VaultConfig) -> Granted:
        """Log in without affecting the current login. Credentials that were refused are not tried for a while.

        Raises StorageUnavailable, StorageDenied.
        """
        if rejection := self._known.refusal(config, trio.current_time()):
            raise StorageLoginRefused(rejection.reason)
        try:
            with self._metrics.logins.count():
                role, secret, mount = config.role_id, await self._secret_id(config), clean_prefix(config.mount_path)
                token_lease = _granted(
                    await self._transport.run(
                        lambda: self._approle.login(role, secret, use_token=False, mount_point=mount), abandon=True
                    )
                )
        except (NoResponse, ErrorResponse) as error:
            if isinstance(error, NoResponse) or may_pass(error):
                raise in_our_words(error, Need("update", login_path(config))) from error
            login_error = error
        else:
            self._known.forget(config)
            return token_lease
        now = trio.current_time()
        wall_time = SystemClock().now()
        rejection = await trio.to_thread.run_sync(self._known.refused, config, login_error, now, wall_time)
        raise StorageLoginRefused(rejection.reason) from login_error

    async def _secret_id(self, config: VaultConfig) -> str:
        """Return the secret ID. If it is wrapped, verify the creation path before unwrapping, as Vault Agent does."""
        configured_id = config.secret_id
        expected_path = config.secret_id_response_wrapping_path
        if not expected_path:
            return configured_id
        if configured_id not in self._known.unwrapped:
            post = partial(self._transport.adapter_for(configured_id).post, json={})
            path = _member(
                await self._transport.run(partial(post, "/v1/sys/wrapping/lookup"), abandon=True), "creation_path"
            )
            if path != expected_path:
                raise ErrorResponse(400, [f"the wrapping token was created at '{path}', not at '{expected_path}'"], {})
            response = await self._transport.run(partial(post, "/v1/sys/wrapping/unwrap"), abandon=False)
            self._known.unwrapped[configured_id] = _member(response, "secret_id")
        return self._known.unwrapped[configured_id]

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
    """Return the token in a login or renewal response. Raises VaultResponseError if there is no token."""
    try:
        auth = answer["auth"]
        role = str((auth.get("metadata") or {}).get("role_name", ""))
        return Granted(str(auth["client_token"]), float(auth["lease_duration"]), int(auth.get("num_uses") or 0), role)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise ErrorResponse(502, ["the response to the login contains no token; is this Vault?"], {}) from error


# Vault and OpenBao count failed logins by role ID, which all nodes share: five failures lock the role ID for 15
# minutes, and the count resets only after 15 minutes without a failure. So all nodes retry rejected credentials
# together, on the hour. Spread over the hour, the attempts of a few nodes would add up and lock out the nodes with
# correct credentials.
_SHORTEST_REST = timedelta(minutes=30)
_COUNTED = "invalid role or secret ID"  # marks the failures that count towards a lockout
_UNCOUNTED = timedelta(minutes=1)  # e.g. the role ID is locked, or the auth method is missing
_WRAPPING_TOKENS = ("hvs.", "s.")


class LoginRefusal(msgspec.Struct, frozen=True):
    """A rejected login. `counted` means that Vault may have counted it towards a lockout."""

    reason: str
    until: float
    counted: bool


class SecretIdLife(msgspec.Struct, frozen=True):
    """When a secret ID was created and when it expires, if it does, and for how many more logins it can be used."""

    period: tuple[datetime, datetime] | None = None
    logins: float = math.inf


class KnownCredentials:
    """Remembers unwrapped secret IDs and rejected credentials. Reuse one instance when opening storage repeatedly.

    Rejections that count towards a lockout are also saved in `file`, if given, for the next process. A caller that
    passes a file must call `clear_rejection` when the server is reloaded.
    """

    def __init__(self, file: Path | None = None) -> None:
        self._file = file
        self.unwrapped: dict[str, str] = {}  # secret IDs by wrapping token, which works only once
        self._refusals: dict[tuple[str, ...], LoginRefusal] = {}

    def refusal(self, config: VaultConfig, now: float) -> LoginRefusal | None:
        """Return the rejection that still blocks a login with these credentials, if any."""
        rejection = self._refusals.get(credentials(config))
        return rejection if rejection is not None and now < rejection.until else None

    def recall(self, config: VaultConfig, now: float, at: datetime) -> None:
        """Load an earlier process's rejection of these credentials from the file. `now` is Trio's time."""
        saved = read_refusal(self._file) if self._file else None
        if saved is not None and saved.holds(credentials(config), at):
            seconds_left = (saved.until - at).total_seconds()
            self._refusals[credentials(config)] = LoginRefusal(saved.reason, now + seconds_left, counted=True)

    def refused(self, config: VaultConfig, error: ErrorResponse, now: float, at: datetime) -> LoginRefusal:
        """Record a rejected login. `now` is Trio's time. Vault counts no failures while the role ID is locked."""
        previous = self._refusals.get(credentials(config))
        has_wrong_credentials = _COUNTED in str(error) or (
            error.status == 403 and previous is not None and previous.counted
        )
        counted = has_wrong_credentials and config.socket is None
        retry_at = next_attempt(at) if counted else at + _UNCOUNTED
        early_retry_hint = "after a reload, or as soon as they change" if self._file else "or as soon as they change"
        retry_schedule = f"at {retry_at:%H:%M} UTC, {early_retry_hint}" if counted else "every minute"
        reason = f"{_explained(error, config)}. These credentials are tried again {retry_schedule}"
        rejection = LoginRefusal(reason, now + (retry_at - at).total_seconds(), counted)
        self._refusals[credentials(config)] = rejection
        if counted and self._file:
            KeptRefusal(at=at, until=retry_at, reason=reason).write(self._file, credentials(config))
        return rejection

    def forget(self, config: VaultConfig) -> None:
        """Clear the rejection of these credentials, after a successful login or on an administrator's request."""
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
    message = f"{error.whose} rejects the AppRole login at {login_path(config)}: {error}"
    if config.socket is not None:
        return f"{message}. The login is derived from the storage secret: check that all nodes have the same secret"
    if error.status == 403:
        return (
            f"{message}. Vault may have locked the role ID after several failed logins from any node; it then rejects "
            "even correct credentials, by default for 15 minutes. To unlock it: vault write -f "
            "sys/locked-users/ACCESSOR/unlock/ROLE_ID, with the accessor from vault auth list. Otherwise, check "
            f"mount_path and {namespace}"
        )
    if "wrapping token is not valid" in str(error):
        return (
            f"{message}. A wrapping token works once: put a new one in secret_id before each start. If this token was "
            "new, someone else may have used it: destroy its secret ID"
        )
    if config.secret_id.startswith(_WRAPPING_TOKENS) and not config.secret_id_response_wrapping_path:
        page = manual("installation/vault.md")
        return f"{message}. If secret_id is a wrapping token, set secret_id_response_wrapping_path, as in {page}"
    if _COUNTED not in str(error):
        return message
    return (
        f"{message}. Check role_id, secret_id and mount_path of storage.vault, {namespace}, and whether the secret ID "
        "has expired or is used up (token_num_uses on the role uses it up quickly)"
    )


class KeptRefusal(msgspec.Struct, frozen=True, kw_only=True):
    """A rejected login, saved on disk so that restarts do not each cause another failed login.

    The credentials were rejected `at` one time, and are not retried `until` another. `mark` has only 16 bits of their
    salted hash, so a copy of the file reveals neither these credentials nor the correct ones, which may differ only by
    a typing error.
    """

    at: datetime
    until: datetime
    reason: str
    salt: str = msgspec.field(default_factory=lambda: secrets.token_hex(8))
    mark: str = ""

    def holds(self, credentials: Sequence[str], now: datetime) -> bool:
        """Return whether the rejection is for these credentials and still active.

        False after the clock was set back.
        """
        return self.mark == self._mark(credentials) and self.at <= now < self.until

    def write(self, file: Path, credentials: Sequence[str]) -> None:
        """Save the rejection to a file. If that fails, the next start does not know about the rejection."""
        try:
            file.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
            with replacement(file) as output:
                output.write(msgspec.json.encode(msgspec.structs.replace(self, mark=self._mark(credentials))))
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
    """Return the login rejection that is saved in a file, or None if the file can't be read."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(file.read_bytes(), type=KeptRefusal)
    return None
