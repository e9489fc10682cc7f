"""Client for a PKI engine in the Vault or OpenBao that also serves as storage."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

import attrs
import httpx

from acme_manager.common.build import locate_manual_page
from acme_manager.common.errors import AccountRefused, IssuanceFailed, PkiRequestTooLarge, PrivateCaFault, StorageDenied
from acme_manager.common.storage.client import VaultClient
from acme_manager.common.storage.errors import RequiredPermission, VaultResponseError
from acme_manager.common.storage.transport import with_read_timeout
from acme_manager.domain.limits.sizes import truncate_text

_CAPABILITIES = {"GET": "read", "LIST": "list"}
_MAY_BUILD_CRL = re.compile(r"revoke|crl/rotate|issuer/[^/]+/(crl|resign-crls)|issuers/import/.*|config/(crl|issuers)")
CRL_BUILD_TIMEOUT_SECONDS = 80.0  # 100,000 entries take some seconds; Vault itself ends a request after 90
MAX_EXPLANATION_CHARACTERS = 1000
_ERROR_LIST = re.compile(r"\d+ errors? occurred:\s*\*")  # how the server wraps the error of an engine
_STORAGE_FAULT = re.compile(  # the engine also passes on errors of the server and of the storage below it
    r"internal error|storage|unable to store|leader|not active|sealed|raft|context canceled|deadline exceeded"
    r"|timed out|timeout|connection|no space left|input/output",
    re.IGNORECASE,
)


@attrs.frozen(eq=False, repr=False)
class PkiEngine:
    """A Vault PKI engine, identified by its mount path."""

    path: str
    _client: VaultClient
    _request: Callable[..., httpx.Request]

    async def send_request(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Mapping[str, Any]:
        """Return the data of a response. See issuance/pki_engine.py for the errors."""
        return await self._send(method, path, body, is_optional=False)

    async def read_if_allowed(self, path: str) -> Mapping[str, Any]:
        """Return the data at a path, or nothing if the policy denies reading it. Raises like `send_request`."""
        return await self._send("GET", path, None, is_optional=True)

    async def _send(
        self, method: str, path: str, body: Mapping[str, Any] | None, *, is_optional: bool
    ) -> Mapping[str, Any]:
        permission = RequiredPermission(_CAPABILITIES.get(method, "update"), f"{self.path}/{path}")
        builds_crl = _MAY_BUILD_CRL.fullmatch(path) is not None

        def build_request() -> httpx.Request:
            request = self._request(method, f"/v1/{permission.path}", json=body)
            return with_read_timeout(request, CRL_BUILD_TIMEOUT_SECONDS) if builds_crl else request

        try:
            response = await self._client.send_request(
                permission,
                build_request,
                abandon_on_cancel=builds_crl or method in _CAPABILITIES,  # a node that stops must not wait that long
                is_optional=is_optional,
                is_permanent_error=_is_permanent_engine_error,
            )
        except StorageDenied as error:
            page = locate_manual_page("certificates/own-ca.md")
            raise AccountRefused(
                f"storage denies {permission}; add this permission to the server's Vault policy, as described in {page}"
            ) from error
        except VaultResponseError as refusal:
            if refusal.exceeded_limit:
                raise PkiRequestTooLarge(
                    f"{refusal.backend_name} refuses {permission}: {_format_engine_errors(refusal)}. Raise this limit: "
                    f"{refusal.exceeded_limit}"
                ) from refusal
            error_class = PrivateCaFault if _is_permanent_engine_error(refusal) else IssuanceFailed
            raise error_class(
                f"{refusal.backend_name} refuses {permission}: {_format_engine_errors(refusal)}"
            ) from refusal
        lease = {"lease_id": response["lease_id"]} if response.get("lease_id") else {}
        return {**(response.get("data") or {}), **lease}


def _is_permanent_engine_error(error: VaultResponseError) -> bool:
    """Return whether a response with status 500 comes from the engine's own state, so that retrying can't help."""
    text = " ".join(error.errors)
    from_engine = error.status == httpx.codes.INTERNAL_SERVER_ERROR and _ERROR_LIST.search(text) is not None
    return from_engine and _STORAGE_FAULT.search(text) is None


def _format_engine_errors(error: VaultResponseError) -> str:
    """Return the engine's reasons in one line. `error.errors` are too short for the advice that some end with."""
    reasons = error.body.get("errors") or error.errors
    text = "; ".join(" ".join(_ERROR_LIST.sub("", str(reason)).split()) for reason in reasons)
    return truncate_text(text, MAX_EXPLANATION_CHARACTERS) or "not found"
