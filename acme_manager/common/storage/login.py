"""Maintains the Vault login: AppRole or Kubernetes login, token renewal, and backoff after rejected credentials.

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
from hvac.api.auth_methods import AppRole, Kubernetes, Token

from acme_manager.common.build import locate_manual_page
from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import (
    ConfigInvalid,
    StorageDenied,
    StorageLoginRefused,
    StorageUnavailable,
    ValidationError,
)
from acme_manager.common.storage.errors import (
    RequiredPermission,
    VaultNoResponseError,
    VaultResponseError,
    is_transient_error,
    translate_vault_error,
)
from acme_manager.common.storage.keys import strip_slashes
from acme_manager.common.storage.metrics import StorageMetrics
from acme_manager.common.storage.transport import RequestBuilder, VaultTransport
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.files import open_for_atomic_replace, read_single_value_file
from acme_manager.domain.alerts.runbook import load_runbook_entries

_log = structlog.get_logger(__name__)

_REJECTION_REMINDER_SECONDS = 60.0
_REVOCATION_TIMEOUT_SECONDS = 2.0
_MIN_RETRY_DELAY_SECONDS = 0.02  # prevents a busy loop with a very short backoff
# For how long a 403 that persists after a new login is blamed on the policy, so that not every call costs a login.
_POLICY_DENIAL_SECONDS = 60.0


@attrs.frozen
class TokenLease:
    """A Vault token with its lifetime in seconds and its number of uses (0: no limit). `role` names the AppRole."""

    token: str = attrs.field(repr=False)
    lease_seconds: float
    max_uses: int = 0
    role: str = ""


class VaultLoginManager:
    """Obtains and renews the token of a transport's adapter."""

    def __init__(
        self,
        config: VaultConfig,
        transport: VaultTransport,
        metrics: StorageMetrics,
        credential_cache: VaultCredentialCache,
    ) -> None:
        self._config = config
        self._transport = transport
        self._metrics = metrics
        self._credential_cache = credential_cache
        self._approle = AppRole(transport.adapter)
        self._tokens = Token(transport.adapter)
        self._login_lock = trio.Lock()
        self._attempts = 0
        self._last_error: StorageUnavailable | StorageDenied | None = None
        self._role = ""
        self.max_token_uses = 0  # how often each token can be used; 0: no limit
        self._lease_seconds = math.inf  # seconds granted at login
        self._renew_at = math.inf
        self._cached_validity: tuple[str, SecretIdValidity | None] = ("", None)  # a secret ID and its validity
        self._lease_changed = trio.lowlevel.ParkingLot()
        self._denied_token = ""
        self._denied_until = -math.inf

    async def get_token(self) -> str:
        """Return the current token; log in if there is none. Raises StorageUnavailable, StorageDenied."""
        token: str | None = self._transport.adapter.token
        return token if token is not None else await self._log_in(None)

    async def replace_rejected_token(self, rejected_token: str) -> bool:
        """After a 403, replace the refused token, and return whether the request is worth repeating with the new one.

        Vault returns 403 both for an expired token and for a capability that the policy lacks. Raises
        StorageUnavailable, StorageDenied.
        """
        if rejected_token == self._denied_token and trio.current_time() < self._denied_until:
            return False
        await self._log_in(rejected_token)
        return True

    def record_policy_denial(self) -> None:
        """Record that a new token was rejected too, so that a 403 is blamed on the policy for a while."""
        self._denied_token = self._transport.adapter.token or ""
        self._denied_until = trio.current_time() + _POLICY_DENIAL_SECONDS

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
                    await self._renew_token()
            except (StorageUnavailable, StorageDenied) as error:
                now = trio.current_time()
                rejection = (
                    self._credential_cache.get_active_rejection(self._config, now)
                    if isinstance(error, StorageDenied)
                    else None
                )
                if rejection is not None and rejection is last_rejection:
                    self._metrics.logins.failed.inc()
                last_rejection = rejection
                delay = max(
                    rejection.until - now if rejection else self._config.backoff.get_delay(failures),
                    _MIN_RETRY_DELAY_SECONDS,
                )
                retry_in = round(delay, 3)
                _log.warning(
                    "can't log in to storage or renew the login; retrying. If this persists, check that storage is "
                    "reachable and that the credentials are correct",
                    url=self._config.url,
                    reason=error,
                    retry_in=retry_in,
                )
                with trio.move_on_after(min(delay, _REJECTION_REMINDER_SECONDS) if rejection else delay):
                    await self._lease_changed.park()  # new credentials end the wait early
                failures += 1
                continue
            failures = 0
            with trio.move_on_at(self._renew_at):
                await self._lease_changed.park()

    def retry_rejected_credentials(self) -> None:
        """Retry rejected credentials immediately, because an administrator may have fixed them in Vault."""
        self._credential_cache.clear_rejection(self._config)
        self._lease_changed.unpark_all()

    async def fetch_secret_id_validity(self) -> SecretIdValidity | None:
        """Return how long the secret ID can be used, or None if unknown: older policies deny the lookup.

        Vault forgets a secret ID that has expired or is used up. The last known period is then returned, with no logins
        left.
        """
        if self._config.kubernetes_role:
            return None
        role = self._role
        mount = strip_slashes(self._config.mount_path)
        config = self._config
        validity = self._cached_validity[1] if self._cached_validity[0] == config.secret_id else None
        with suppress(VaultNoResponseError, VaultResponseError, ValueError):
            secret = await self._resolve_secret_id(config)
            response = await self._transport.send_request(
                lambda: self._approle.read_secret_id(role, secret, mount_point=mount),  # type: ignore[no-untyped-call]
                abandon_on_cancel=True,
            )
            if response:
                created_at, expires_at = (
                    datetime.fromisoformat(_get_response_field(response, f"{event}_time"))
                    for event in ("creation", "expiration")
                )
                logins_left = int(_get_response_field(response, "secret_id_num_uses")) or math.inf
                validity = SecretIdValidity((created_at, expires_at) if expires_at > created_at else None, logins_left)
            else:
                validity = SecretIdValidity(validity.period if validity else None, 0)
        self._cached_validity = config.secret_id, validity
        return validity

    async def log_out(self) -> None:
        """Revoke the token, so that it does not outlive the process. A failure is harmless: the token expires."""
        token = self._transport.adapter.token
        self._transport.adapter.token = None
        if token is not None:
            await self._revoke_token(token)

    @asynccontextmanager
    async def prepare_reconfiguration(self, config: VaultConfig) -> AsyncIterator[Callable[[], None]]:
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
                self._activate_token(token_lease)

        try:
            if get_login_credentials(config) != get_login_credentials(self._config):
                try:
                    # The lock is released before the yield: other components may need a login to prepare.
                    async with self._login_lock:
                        token_lease = await self._request_token(config)
                except (StorageUnavailable, StorageDenied) as error:
                    message = f"the login with the new settings fails: {error}"
                    raise ConfigInvalid("config", [ValidationError("storage.vault", message)]) from error
                unused_token = token_lease.token
            yield switch_login
        finally:
            if unused_token is not None:
                with trio.move_on_after(_REVOCATION_TIMEOUT_SECONDS, shield=True):
                    await self._revoke_token(unused_token)

    async def _revoke_token(self, token: str) -> None:
        try:
            await self._transport.send_request(
                Token(self._transport.create_adapter_for_token(token)).revoke_self, abandon_on_cancel=True
            )
        except (VaultNoResponseError, VaultResponseError) as error:
            _log.info(
                "can't revoke an unused storage token; it stays valid until it expires. No action is needed",
                reason=str(error),
            )

    async def _log_in(self, rejected_token: str | None) -> str:
        """Log in and return the token, or share the result of a login that another task has just attempted."""
        attempts_before = self._attempts
        async with self._login_lock:
            current: str | None = self._transport.adapter.token
            if current is not None and current != rejected_token:
                return current
            if self._last_error and self._attempts != attempts_before:
                raise type(self._last_error)(str(self._last_error)) from self._last_error.__cause__
            config = self._config
            try:
                token_lease = await self._request_token(config)
            except (StorageUnavailable, StorageDenied) as error:
                self._attempts = self._attempts + 1
                self._last_error = error
                raise
            self._attempts += 1
            if get_login_credentials(config) == get_login_credentials(self._config):
                self._activate_token(token_lease)
            else:  # the credentials were reconfigured meanwhile
                with trio.move_on_after(_REVOCATION_TIMEOUT_SECONDS):
                    await self._revoke_token(token_lease.token)
            return str(self._transport.adapter.token)

    async def _request_token(self, config: VaultConfig) -> TokenLease:
        """Log in without affecting the current login. Credentials that were refused are not tried for a while.

        Raises StorageUnavailable, StorageDenied.
        """
        if rejection := self._credential_cache.get_active_rejection(config, trio.current_time()):
            raise StorageLoginRefused(rejection.reason)
        try:
            with self._metrics.logins.count_outcome():
                request = await self._prepare_login_request(config)
                token_lease = _parse_token_lease(await self._transport.send_request(request, abandon_on_cancel=True))
        except (VaultNoResponseError, VaultResponseError) as error:
            if isinstance(error, VaultNoResponseError) or is_transient_error(error):
                raise translate_vault_error(error, RequiredPermission("update", build_login_path(config))) from error
            login_error = error
        else:
            self._credential_cache.clear_rejection(config)
            return token_lease
        now = trio.current_time()
        wall_time = SystemClock().now()
        rejection = await trio.to_thread.run_sync(
            self._credential_cache.record_rejection, config, login_error, now, wall_time
        )
        raise StorageLoginRefused(rejection.reason) from login_error

    async def _prepare_login_request(self, config: VaultConfig) -> RequestBuilder:
        """Return the login request of the configured method. Raises StorageLoginRefused without a token file."""
        mount = strip_slashes(config.mount_path)
        if not config.kubernetes_role:
            secret_id = await self._resolve_secret_id(config)
            return partial(self._approle.login, config.role_id, secret_id, use_token=False, mount_point=mount)
        token = await trio.to_thread.run_sync(_read_service_account_token, config.kubernetes_token_file)
        login = Kubernetes(self._transport.adapter).login
        return partial(login, config.kubernetes_role, token, use_token=False, mount_point=mount)

    async def _resolve_secret_id(self, config: VaultConfig) -> str:
        """Return the secret ID. If it is wrapped, verify the creation path before unwrapping, as Vault Agent does."""
        configured_id = config.secret_id
        expected_path = config.secret_id_response_wrapping_path
        if not expected_path:
            return configured_id
        if configured_id not in self._credential_cache.unwrapped_secret_ids:
            post = partial(self._transport.create_adapter_for_token(configured_id).post, json={})
            path = _get_response_field(
                await self._transport.send_request(partial(post, "/v1/sys/wrapping/lookup"), abandon_on_cancel=True),
                "creation_path",
            )
            if path != expected_path:
                raise VaultResponseError(
                    400, [f"the wrapping token was created at '{path}', not at '{expected_path}'"], {}
                )
            response = await self._transport.send_request(
                partial(post, "/v1/sys/wrapping/unwrap"), abandon_on_cancel=False
            )
            self._credential_cache.unwrapped_secret_ids[configured_id] = _get_response_field(response, "secret_id")
        return self._credential_cache.unwrapped_secret_ids[configured_id]

    def _activate_token(self, token_lease: TokenLease) -> None:
        self._last_error = None
        self._transport.adapter.token = token_lease.token
        self._role = token_lease.role
        self._lease_seconds = token_lease.lease_seconds or math.inf  # 0 means that the token does not expire
        self._schedule_token_renewal(self._lease_seconds)
        _log.info("logged in to storage", lease_seconds=self._lease_seconds)
        if token_lease.max_uses and not self.max_token_uses:
            remedy = load_runbook_entries()["token uses"].advice
            _log.warning(
                "the storage token allows only a few requests per login (token_num_uses)",
                requests=token_lease.max_uses,
                remedy=remedy,
            )
        self.max_token_uses = token_lease.max_uses

    async def _renew_token(self) -> None:
        """Renew the token. Log in again if that is refused, or grants less than a login would (max_ttl is near)."""
        token = self._transport.adapter.token
        try:
            lease = _parse_token_lease(
                await self._transport.send_request(self._tokens.renew_self, abandon_on_cancel=True)
            ).lease_seconds
        except (VaultNoResponseError, VaultResponseError) as error:
            if is_transient_error(error):
                raise translate_vault_error(error, RequiredPermission("update", "auth/token/renew-self")) from error
            _log.info("the storage token can't be renewed; logging in again. No action is needed", reason=str(error))
            lease = 0.0
        if lease < self._lease_seconds:
            await self._log_in(token)
        else:
            self._schedule_token_renewal(lease)

    def _schedule_token_renewal(self, lease_seconds: float) -> None:
        self._renew_at = trio.current_time() + lease_seconds * 2 / 3
        self._lease_changed.unpark_all()


def _read_service_account_token(file: Path) -> str:
    """Return the pod's current token, which the kubelet replaces before it expires. Raises StorageLoginRefused."""
    try:
        return read_single_value_file(file)
    except ValueError as error:
        raise StorageLoginRefused(
            f"the service account token {file} can't be read: {error}. Set automountServiceAccountToken to true in "
            "the pod, or correct storage.vault.kubernetes_token_file"
        ) from None


def _get_response_field(response: Mapping[str, Any], name: str) -> str:
    """Return a member of a response's `data`. Raises ErrorResponse if it has none."""
    try:
        return str(response["data"][name])
    except (KeyError, TypeError) as error:
        raise VaultResponseError(502, [f"the response has no '{name}'; is this Vault?"], {}) from error


def _parse_token_lease(response: Mapping[str, Any]) -> TokenLease:
    """Return the token in a login or renewal response. Raises VaultResponseError if there is no token."""
    try:
        auth = response["auth"]
        role = str((auth.get("metadata") or {}).get("role_name", ""))
        return TokenLease(
            str(auth["client_token"]), float(auth["lease_duration"]), int(auth.get("num_uses") or 0), role
        )
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise VaultResponseError(502, ["the response to the login contains no token; is this Vault?"], {}) from error


# Vault and OpenBao count failed logins by role ID, which all nodes share: five failures lock the role ID for 15
# minutes, and the count resets only after 15 minutes without a failure. So all nodes retry rejected credentials
# together, on the hour. Spread over the hour, the attempts of a few nodes would add up and lock out the nodes with
# correct credentials.
_MIN_LOCKOUT_BACKOFF = timedelta(minutes=30)
_COUNTED_FAILURE_TEXT = "invalid role or secret ID"  # marks the failures that count towards a lockout
_UNCOUNTED_FAILURE_BACKOFF = timedelta(minutes=1)  # e.g. the role ID is locked, or the auth method is missing
_WRAPPING_TOKEN_PREFIXES = ("hvs.", "s.")


class LoginRejection(msgspec.Struct, frozen=True):
    """A rejected login. `counted` means that Vault may have counted it towards a lockout."""

    reason: str
    until: float
    counted: bool


class SecretIdValidity(msgspec.Struct, frozen=True):
    """When a secret ID was created and when it expires, if it does, and for how many more logins it can be used."""

    period: tuple[datetime, datetime] | None = None
    logins_left: float = math.inf


class VaultCredentialCache:
    """Remembers unwrapped secret IDs and rejected credentials. Reuse one instance when opening storage repeatedly.

    Rejections that count towards a lockout are also saved in `file`, if given, for the next process. A caller that
    passes a file must call `clear_rejection` when the server is reloaded.
    """

    def __init__(self, file: Path | None = None) -> None:
        self._file = file
        self.unwrapped_secret_ids: dict[str, str] = {}  # secret IDs by wrapping token, which works only once
        self._rejections: dict[tuple[str, ...], LoginRejection] = {}

    def get_active_rejection(self, config: VaultConfig, now: float) -> LoginRejection | None:
        """Return the rejection that still blocks a login with these credentials, if any."""
        rejection = self._rejections.get(get_login_credentials(config))
        return rejection if rejection is not None and now < rejection.until else None

    def load_saved_rejection(self, config: VaultConfig, now: float, wall_time: datetime) -> None:
        """Load an earlier process's rejection of these credentials from the file. `now` is Trio's time."""
        saved = read_saved_login_rejection(self._file) if self._file else None
        if saved is not None and saved.applies_to(get_login_credentials(config), wall_time):
            seconds_left = (saved.until - wall_time).total_seconds()
            self._rejections[get_login_credentials(config)] = LoginRejection(
                saved.reason, now + seconds_left, counted=True
            )

    def record_rejection(
        self, config: VaultConfig, error: VaultResponseError, now: float, wall_time: datetime
    ) -> LoginRejection:
        """Record a rejected login. `now` is Trio's time. Vault counts no failures while the role ID is locked."""
        previous = self._rejections.get(get_login_credentials(config))
        has_wrong_credentials = _COUNTED_FAILURE_TEXT in str(error) or (
            error.status == 403 and previous is not None and previous.counted
        )
        counted = has_wrong_credentials and config.socket is None
        retry_at = compute_next_login_time(wall_time) if counted else wall_time + _UNCOUNTED_FAILURE_BACKOFF
        early_retry_hint = "after a reload, or as soon as they change" if self._file else "or as soon as they change"
        retry_schedule = f"at {retry_at:%H:%M} UTC, {early_retry_hint}" if counted else "every minute"
        reason = f"{_explain_login_failure(error, config)}. These credentials are tried again {retry_schedule}"
        rejection = LoginRejection(reason, now + (retry_at - wall_time).total_seconds(), counted)
        self._rejections[get_login_credentials(config)] = rejection
        if counted and self._file:
            SavedLoginRejection(at=wall_time, until=retry_at, reason=reason).save_to_file(
                self._file, get_login_credentials(config)
            )
        return rejection

    def clear_rejection(self, config: VaultConfig) -> None:
        """Clear the rejection of these credentials, after a successful login or on an administrator's request."""
        self._rejections.pop(get_login_credentials(config), None)
        if self._file:
            with suppress(OSError):
                self._file.unlink()


def get_login_credentials(config: VaultConfig) -> tuple[str, ...]:
    """Return everything that decides whether a login succeeds."""
    wrapping = config.secret_id_response_wrapping_path
    if config.kubernetes_role:
        token_file = str(config.kubernetes_token_file)
        return config.url, config.namespace, config.mount_path, config.kubernetes_role, token_file
    return config.url, config.namespace, config.mount_path, config.role_id, config.secret_id, wrapping


def compute_next_login_time(rejected_at: datetime) -> datetime:
    """Return the next full hour that is at least half an hour away."""
    return (rejected_at + _MIN_LOCKOUT_BACKOFF + timedelta(hours=1, microseconds=-1)).replace(
        minute=0, second=0, microsecond=0
    )


def build_login_path(config: VaultConfig) -> str:
    """Return the path of logins, as policies and Vault's audit log name it."""
    return f"auth/{strip_slashes(config.mount_path)}/login"


def _explain_login_failure(error: VaultResponseError, config: VaultConfig) -> str:
    namespace = f"the namespace ({config.namespace or 'none'}, read at each start)"
    if config.kubernetes_role:
        return (
            f"{error.backend_name} rejects the Kubernetes login at {build_login_path(config)}: {error}. Check that the "
            f"role '{config.kubernetes_role}' is bound to this pod's service account, namespace and token audience, "
            f"and that Vault can reach the Kubernetes API server. Also check mount_path and {namespace}"
        )
    message = f"{error.backend_name} rejects the AppRole login at {build_login_path(config)}: {error}"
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
    if config.secret_id.startswith(_WRAPPING_TOKEN_PREFIXES) and not config.secret_id_response_wrapping_path:
        page = locate_manual_page("reference/server-rules.md")
        return f"{message}. If secret_id is a wrapping token, set secret_id_response_wrapping_path, as in {page}"
    if _COUNTED_FAILURE_TEXT not in str(error):
        return message
    return (
        f"{message}. Check role_id, secret_id and mount_path of storage.vault, {namespace}, and whether the secret ID "
        "has expired or is used up (token_num_uses on the role uses it up quickly)"
    )


class SavedLoginRejection(msgspec.Struct, frozen=True, kw_only=True):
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

    def applies_to(self, credentials: Sequence[str], now: datetime) -> bool:
        """Return whether the rejection is for these credentials and still active.

        False after the clock was set back.
        """
        return self.mark == self._hash_credentials(credentials) and self.at <= now < self.until

    def save_to_file(self, file: Path, credentials: Sequence[str]) -> None:
        """Save the rejection to a file. If that fails, the next start does not know about the rejection."""
        try:
            file.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
            with open_for_atomic_replace(file) as output:
                output.write(
                    msgspec.json.encode(msgspec.structs.replace(self, mark=self._hash_credentials(credentials)))
                )
        except OSError as error:
            _log.warning(
                "can't record on disk that Vault rejected the credentials; a restart retries them immediately, which "
                "may make Vault lock out the AppRole. Check the file's permissions and free disk space",
                file=str(file),
                error=str(error),
            )

    def _hash_credentials(self, credentials: Sequence[str]) -> str:
        return hashlib.blake2b(msgspec.json.encode(credentials), salt=self.salt.encode(), digest_size=2).hexdigest()


def read_saved_login_rejection(file: Path) -> SavedLoginRejection | None:
    """Return the login rejection that is saved in a file, or None if the file can't be read."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(file.read_bytes(), type=SavedLoginRejection)
    return None
