"""The exchange for certificates whose key is on a host: the server states which CSR it wants, and the host supplies it.

The host takes only names and a key type from a request, so no request can make the host reveal or accept a key.
"""

from __future__ import annotations

import attrs
import msgspec

from acme_manager.domain.certificates.keys import DEFAULT_KEY_TYPE
from acme_manager.domain.limits.sizes import MAX_CSR_BYTES, limited_list_field, limited_text_field

HOST_CSR_API_PATH = "/host-csr"
_MAX_NAME_SUBSETS = 2  # the names of the current version, and those of an announced version
CLONE_ADVICE = (
    "Run a new install command (`acme-manager host add`) on each clone, which gives the clone its own token and "
    "certificates. Remove a machine that no longer exists with `acme-manager host remove HOST`"
)


class CsrRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A CSR that the server wants from a host.

    - `id`: identifies the request. The host generates one key for each request, and can repeat its answer.
    - `names`: the primary name comes first.
    - `name_subsets`: the names of further CSRs for the same key, with which a renewal can leave names out.
    - `key_type`: such as `ec256`.
    - `keeps_key`: true if the CSR must be for the certificate's current key.
    - `is_awaited`: true if an order waits for the CSR. Otherwise, the next renewal uses the CSR.
    - `supplied_key_hashes`: the SHA-256 hashes of the public keys that the server has got for this request. Only a host
      that has none of these keys answers again, so machines with one token don't keep replacing each other's key.
    """

    id: str
    names: tuple[str, ...]
    name_subsets: tuple[tuple[str, ...], ...] = ()
    key_type: str
    keeps_key: bool = False
    is_awaited: bool = False
    supplied_key_hashes: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class HostCsrParams:
    """A `csr` (PEM in base64) for the certificate with a `uid`, whose current version has the number `serial`.

    - `request_id`: of the answered `csr_request`. Without an ID, the host can't use the current version, and asks for
      a version with this CSR.
    - `subset_csrs`: a CSR for each of the request's `name_subsets`, in that order, with the key of `csr`.
    - `has_current_key`: true if the host has the key of the current version.
    - `host`, `machine_id`: as in the host's reports.
    """

    uid: str = ""
    serial: str = ""
    request_id: str = ""
    csr: str = limited_text_field(MAX_CSR_BYTES)
    subset_csrs: tuple[str, ...] = limited_list_field(_MAX_NAME_SUBSETS * MAX_CSR_BYTES, _MAX_NAME_SUBSETS)
    has_current_key: bool = False
    host: str = ""
    machine_id: str = ""


def describe_key_host(host_name: str) -> str:
    """Return how a message refers to the holder of a key, whose name may be unknown."""
    return f"the host {host_name}" if host_name else "the certificate's host"


def resolve_key_type(key_type: str) -> str:
    """Return a certificate's `key_type` as a request for a CSR states it."""
    return (key_type or DEFAULT_KEY_TYPE).lower()
