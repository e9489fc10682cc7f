"""Vault and network errors, and their translation into storage errors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from acme_manager.common.build import locate_shipped_config_file
from acme_manager.common.config.vault import EMBEDDED_STORAGE_HOST
from acme_manager.common.errors import RecordTooLarge, StorageDenied, StorageUnavailable

_MAX_RETRY_AFTER_SECONDS = 30.0

# Error texts (in lower case) of Vault and OpenBao for a record that exceeds a limit, and the setting for that limit.
# Vault sends them with status 500, which otherwise means that a retry may succeed.
_LIMIT_SETTINGS_BY_ERROR_TEXT = {
    "exceeded maximum number of strings": "max_request_json_strings of OpenBao's listener",
    "exceeded maximum estimated memory": "max_request_json_memory of OpenBao's listener",
    "exceeds allowed nesting depth": "max_json_depth of Vault's listener",
    "exceeds allowed length": "max_json_string_value_length of Vault's listener",
    "exceeds allowed entry count": "max_json_object_entry_count of Vault's listener",
    "exceeds allowed element count": "max_json_array_element_count of Vault's listener",
    "exceeds allowed token count": "max_json_token of Vault's listener",
    "request body too large": "max_request_size of the listener",
    "value being too large": "the largest entry of the storage below Vault, such as max_entry_size for Raft",
}

_TRANSIENT_ERROR_TEXTS = (
    "Upgrading from non-versioned",  # the engine is being prepared for version 2 of KV, and refuses everything
    "disabled in replication DR secondary mode",  # the response comes from a disaster recovery standby cluster
)


class RequiredPermission(msgspec.Struct, frozen=True):
    """The Vault policy permission that a request requires: capabilities on a path."""

    capability: str
    path: str

    @property
    def is_read(self) -> bool:
        """Whether the request changes nothing."""
        return self.capability in {"read", "list"}

    def __str__(self) -> str:
        return f"{self.capability} on {self.path}"


def get_backend_display_name(server: str) -> str:
    """Return "Embedded storage" or "Vault" for a server, given as a URL or as host and port."""
    return "Embedded storage" if server.removeprefix("http://") == EMBEDDED_STORAGE_HOST else "Vault"


class VaultNoResponseError(Exception):
    """Vault did not respond: the connection was refused, reset or timed out, or TLS failed.

    The request may have been carried out anyway. `server` is only for the log: `/ready` is public, so it may show the
    error but not Vault's address.
    """

    def __init__(self, reason: str, server: str = "Vault") -> None:
        super().__init__(f"{server} {reason}")
        self.reason = reason
        self.backend_name = get_backend_display_name(server)


class VaultResponseError(Exception):
    """Vault responded with a status of 400 or above.

    `body` is the response's JSON; `retry_after` is in seconds, if the response has it. `may_have_succeeded` means that
    an earlier attempt at the same request got no clear response, so the success of that attempt may have caused this
    error.
    """

    # Defaults; the transport sets the actual values.
    backend_name = "Vault"
    namespace = ""

    def __init__(
        self, status: int, errors: Sequence[str], body: Mapping[str, Any], retry_after: float | None = None
    ) -> None:
        super().__init__(f"{status}: {'; '.join(errors) or 'no reason given'}")
        self.status = status
        self.errors = tuple(errors)
        self.body = body
        self.retry_after = retry_after
        self.may_have_succeeded = False

    @property
    def is_secret_missing(self) -> bool:
        """Whether the secret does not exist. A 404 with a reason is about the path: no engine is mounted there."""
        return self.status == 404 and not self.errors

    @property
    def is_version_conflict(self) -> bool:
        """Whether the newest version is not the one that check-and-set required."""
        return self.status == 400 and any("check-and-set" in reason and "match" in reason for reason in self.errors)

    @property
    def exceeded_limit(self) -> str:
        """The limit that the request exceeds, in words; empty if it was refused for another reason."""
        error_text = " ".join(self.errors).lower()
        exceeded = next(
            (limit for pattern, limit in _LIMIT_SETTINGS_BY_ERROR_TEXT.items() if pattern in error_text), ""
        )
        return exceeded or (
            "the largest body that Vault, or a proxy in front of it, accepts" if self.status == 413 else ""
        )

    @property
    def is_standby_lagging(self) -> bool:
        """Whether a standby responded that lacks the newest state seen so far. It catches up shortly."""
        return self.status == 412

    @property
    def is_rate_limited(self) -> bool:
        """Whether a quota has been used up for the moment."""
        return self.status == 429

    @property
    def is_disk_full(self) -> bool:
        """Whether there is no space for a write. Without other nodes, Vault soon answers nothing else either."""
        return any("no space left on device" in reason for reason in self.errors)

    @property
    def is_sealed(self) -> bool:
        """Whether Vault is running but sealed, or one of its namespaces."""
        return self.status == 503 and any("sealed" in reason for reason in self.errors)


def is_transient_error(error: VaultNoResponseError | VaultResponseError) -> bool:
    """Return whether the same request may succeed a little later.

    412 means that a replica lags behind, 429 a quota, 5xx a sealed, starting or overloaded Vault. 501 (not initialized)
    never resolves itself, nor does a record that is too large.
    """
    if isinstance(error, VaultNoResponseError):
        return True
    if error.exceeded_limit:
        return False
    is_transient = (
        error.is_standby_lagging
        or error.is_rate_limited
        or any(pattern in str(error) for pattern in _TRANSIENT_ERROR_TEXTS)
    )
    return is_transient or (error.status >= 500 and error.status != 501)


def compute_retry_delay(error: VaultNoResponseError | VaultResponseError, backoff_seconds: float) -> float:
    """Return the seconds until the next attempt: `backoff_seconds`, or a longer (but capped) Retry-After.

    Vault rounds Retry-After down to whole seconds, so it sends 0 if a quota's interval ends within a second.
    """
    retry_after = error.retry_after if isinstance(error, VaultResponseError) else None
    return max(backoff_seconds, min(retry_after or 0.0, _MAX_RETRY_AFTER_SECONDS))


def is_caused_by_rate_limit(error: Exception) -> bool:
    """Return whether a storage error was caused by a Vault rate limit quota."""
    return isinstance(error.__cause__, VaultResponseError) and error.__cause__.is_rate_limited


def build_record_too_large_error(error: VaultResponseError, permission: RequiredPermission) -> RecordTooLarge:
    """Translate an error response that has an `exceeded_limit`."""
    return RecordTooLarge(
        f"{error.backend_name} refuses the record at {permission.path}: it exceeds {error.exceeded_limit}; raise that "
        f"limit ({error})"
    )


def translate_vault_error(
    error: VaultNoResponseError | VaultResponseError, permission: RequiredPermission
) -> StorageUnavailable | StorageDenied:
    """Translate the final failure of a request into a storage error."""
    if isinstance(error, VaultNoResponseError):
        return StorageUnavailable(f"{error.backend_name} is unavailable: it {error.reason}")
    if error.is_sealed:
        if error.backend_name != "Vault":
            return StorageUnavailable(
                "this node's embedded storage has not joined the storage cluster yet; see 'acme-manager-server "
                "storage status'"
            )
        namespace = f"the namespace '{error.namespace}'" if error.namespace else f"the namespace of {permission.path}"
        is_only_namespace_sealed = any("namespace is sealed" in reason for reason in error.errors)
        return StorageUnavailable(f"{namespace if is_only_namespace_sealed else 'Vault'} is sealed; unseal it")
    if error.is_disk_full:
        return StorageUnavailable("the disk of the storage is full: nothing can be written until you free up space")
    if error.status in {401, 403}:
        return StorageDenied(
            f"Vault denies {permission}. Add all rules of {locate_shipped_config_file('vault-policy.hcl')} to the "
            "AppRole's policy, and check that their paths match secret_engine, certificate_prefix and token_prefix in "
            "storage.vault (the file grants 'tokens', but token_prefix defaults to 'token')"
            if error.backend_name == "Vault"
            else f"Embedded storage denies {permission}"
        )
    if error.status == 404 and error.backend_name == "Vault":
        engine = permission.path.split("/", 1)[0]
        return StorageUnavailable(
            f"Vault has nothing at {permission.path}: {'; '.join(error.errors)}. "
            f"Is a KV version 2 engine mounted at storage.vault.secret_engine ('{engine}')?"
        )
    log_hint = ". See Vault's own log for the cause; often its audit log can't be written because a disk is full"
    hint = log_hint if error.backend_name == "Vault" and "internal error" in str(error) else ""
    return StorageUnavailable(
        f"{error.backend_name} refused {permission}: {error}{hint}", retry_after=compute_retry_delay(error, 5.0)
    )
