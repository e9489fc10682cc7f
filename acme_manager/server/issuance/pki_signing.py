"""Signs CSRs with a role of a PKI engine, and checks the health of that role."""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, TypeVar

import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import (
    AccountRefused,
    CertificateRejected,
    IssuanceFailed,
    PrivateCaFault,
    PrivateCaRefused,
)
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.issuance import OrderRequest
from acme_manager.domain.certificates.chain import describe_chain
from acme_manager.domain.certificates.keys import list_common_names, load_der_csr, requests_client_auth
from acme_manager.domain.certificates.names import IdentifierType
from acme_manager.domain.certificates.validation import check_csr_for_private_ca
from acme_manager.domain.private_ca.common_name import (
    EXPLICIT_NAMES_ROLE_SUFFIX,
    find_common_name_without_san,
    has_address_read_as_domain,
    may_copy_common_name_to_sans,
    permits_only_some_domains,
)
from acme_manager.domain.renewal.plan import MAX_LIFETIME_DAYS
from acme_manager.domain.times import format_utc_time
from acme_manager.server.issuance.pki_engine import PkiEngineApi

T = TypeVar("T")
_log = structlog.get_logger(__name__)

SET_UP_TIMEOUT_SECONDS = 30.0  # for the leader to mount the engine of the built-in CA, at its first start
SET_UP_POLL_SECONDS = 0.25
MIN_LIFETIME_SECONDS = 60
_SAN_PARAMETERS = {IdentifierType.DNS: "alt_names", IdentifierType.IP: "ip_sans", IdentifierType.URI: "uri_sans"}

# The engine reports its errors only as text.
_CA_EXPIRY_ERROR = re.compile(r"beyond the expiration of the CA certificate at ([\dT:-]+Z)")
_NOT_SET_UP_ERROR = re.compile(r"no handler for route|unsupported path|unknown role|no default issuer")
_CSR_MISSING_ERROR = '"csr"'


class PkiSigner:
    """Signs CSRs with a PKI role, and distinguishes a fault of the CA from the rejection of a single request.

    `built_in` is true if this server sets up the engine itself, which may still be in progress at its first start.
    """

    def __init__(self, config: IssuerConfig, engine: PkiEngineApi, clock: Clock, *, built_in: bool) -> None:
        self._config = config
        self._engine = engine
        self._clock = clock
        self._built_in = built_in
        self.ca_chain: Sequence[x509.Certificate] = ()
        """The signing CA and the CAs above it, as of the last `check_role_can_sign`; empty if unknown."""
        self._set_up_deadline = math.inf if built_in else -math.inf

    async def sign_csr(self, request: OrderRequest, deadline: float) -> str:
        """Return the chain in PEM, with all CA certificates that the engine sends.

        Raises InvalidRequest for a CSR with other identities, PrivateCaFault, CertificateRejected, IssuanceFailed if
        the role does not allow the request, and StorageUnavailable.
        """
        check_csr_for_private_ca(request.csr, request.identifiers)
        role, names = await self._choose_role_and_names(request, deadline)
        signed = await self._retry_until_engine_is_set_up(
            lambda: self._request_signature(role, names, request), deadline
        )
        leaf = signed["certificate"]
        authorities = signed.get("ca_chain") or [signed["issuing_ca"]]
        # An issuer can be configured to sign past its expiry.
        self._check_ca_not_expired(_parse_certificate_expiry(authorities[0]))
        if signed.get("lease_id"):  # the engine revokes this certificate itself, when the lease ends
            raise self._build_generate_lease_error()
        self._check_common_name_is_permitted(request, _join_pem_certificates(leaf, *authorities))
        if requests_client_auth(request.csr) and "client auth" not in describe_chain(leaf)[0].usages:
            _log.warning(
                "the certificate was issued without the requested clientAuth usage; for client certificates, use a "
                "PKI role with client_flag=true",
                issuer=self._config.name,
            )
        return _join_pem_certificates(leaf, *authorities)

    async def check_role_can_sign(self, deadline: float) -> None:
        """Check that the role can sign, without signing anything. Raises PrivateCaFault, StorageUnavailable.

        Without permission to read the role, this assumes that the role creates no leases and uses the default issuer.
        """
        await self._retry_until_engine_is_set_up(self._probe_sign_endpoint, deadline)
        role = await self._engine.read_if_allowed(f"roles/{self._config.role}")
        if role.get("generate_lease"):
            raise self._build_generate_lease_error()
        try:
            authority = await self._engine.send_request("GET", f"issuer/{role.get('issuer_ref') or 'default'}/json")
        except IssuanceFailed:  # there is no default issuer: the probe has shown that the role uses another issuer
            self.ca_chain = ()
            return
        chain = _join_pem_certificates(authority["certificate"], *(authority.get("ca_chain") or ()))
        self.ca_chain = x509.load_pem_x509_certificates(chain.encode())
        self._check_ca_not_expired(_parse_certificate_expiry(authority["certificate"]))

    async def _probe_sign_endpoint(self) -> None:
        """Send a request without a CSR. The engine reports the missing CSR only after finding role, CA and key."""
        try:
            await self._post_sign_request(self._config.role, {})
        except PrivateCaFault:
            raise
        except IssuanceFailed as error:
            if _CSR_MISSING_ERROR not in str(error):
                raise self._build_ca_fault(str(error)) from error

    async def _retry_until_engine_is_set_up(self, action: Callable[[], Awaitable[T]], deadline: float) -> T:
        """Run an action, and retry for a while if the built-in CA has never worked and is still being set up."""
        while True:
            try:
                result = await action()
            except PrivateCaFault as fault:
                # The wait starts only now, because the leader can't set up the engine before storage responds.
                self._set_up_deadline = min(self._set_up_deadline, trio.current_time() + SET_UP_TIMEOUT_SECONDS)
                out_of_time = trio.current_time() + 2 * SET_UP_POLL_SECONDS >= min(self._set_up_deadline, deadline)
                if out_of_time or not _NOT_SET_UP_ERROR.search(str(fault)):
                    raise
                await trio.sleep(SET_UP_POLL_SECONDS)
            else:
                self._set_up_deadline = -math.inf
                return result

    async def _choose_role_and_names(self, request: OrderRequest, deadline: float) -> tuple[str, Mapping[str, Any]]:
        """Return the role and the name parameters that yield exactly the requested names. Raises PrivateCaRefused.

        The issuer's role reads the names from the CSR. Only the built-in CA has a role that can correct them.
        """
        csr = load_der_csr(request.csr)
        missing_san = find_common_name_without_san(csr)
        if missing_san is not None and not self._built_in:
            if request.replaces:  # clients may rely on the common name, so the version check decides
                return self._config.role, {}
            raise PrivateCaRefused(
                f"issuer '{self._config.name}': the CSR has {missing_san} only as its common name. Create the CSR with "
                f"{missing_san.type.name}:{missing_san} in subjectAltName"
            )
        omit_common_name = False
        if self._built_in and has_address_read_as_domain(csr):
            await self.check_role_can_sign(deadline)  # reads the current chain
            omit_common_name = permits_only_some_domains(self.ca_chain)
        names: dict[str, Any] = {"exclude_cn_from_sans": not may_copy_common_name_to_sans(csr)}
        if missing_san is None and not omit_common_name:
            return self._config.role, names
        names |= {
            parameter: ",".join(name.value for name in request.identifiers if name.type is name_type)
            for name_type, parameter in _SAN_PARAMETERS.items()
        }
        names["common_name"] = "" if omit_common_name else str(missing_san)
        return self._config.role + EXPLICIT_NAMES_ROLE_SUFFIX, names

    def _check_common_name_is_permitted(self, request: OrderRequest, chain: str) -> None:
        """Raise CertificateRejected if an operator's role has copied a common name that clients would reject."""
        if not has_address_read_as_domain(load_der_csr(request.csr)):
            return
        leaf, *authorities = x509.load_pem_x509_certificates(chain.encode())
        if permits_only_some_domains(authorities) and list_common_names(leaf):
            raise CertificateRejected(
                f"issuer '{self._config.name}': OpenSSL would reject the new certificate, because the CA's DNS name "
                "constraints do not permit an IP address as the common name. Create the CSR without a common name, or "
                "use a PKI role with use_csr_common_name=false and require_cn=false",
                chain,
                ca_at_fault=False,
            )

    async def _request_signature(self, role: str, names: Mapping[str, Any], request: OrderRequest) -> Mapping[str, Any]:
        body = {"csr": load_der_csr(request.csr).public_bytes(Encoding.PEM).decode(), **names}
        try:
            return await self._post_sign_request(role, {**body, **self._build_ttl_parameter(request)})
        except IssuanceFailed as error:
            # By default, an engine refuses a lifetime beyond that of its CA instead of shortening it.
            ca_expiry = _CA_EXPIRY_ERROR.search(str(error))
            if ca_expiry is None:
                raise
            self._check_ca_not_expired(datetime.fromisoformat(ca_expiry[1]))
            return await self._post_sign_request(role, {**body, "not_after": ca_expiry[1]})

    def _build_ttl_parameter(self, request: OrderRequest) -> Mapping[str, str]:
        """Return the parameter for the lifetime. Vault limits `ttl` to the role's maximum, but not `not_after`."""
        if request.not_after is not None:
            seconds = math.ceil((request.not_after - self._clock.now()).total_seconds())
            seconds = min(seconds, 86400 * (self._config.max_days or MAX_LIFETIME_DAYS))
            return {"ttl": f"{max(seconds, MIN_LIFETIME_SECONDS)}s"}
        return {"ttl": f"{24 * request.days}h"} if request.days else {}

    async def _post_sign_request(self, role: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
        try:
            return await self._engine.send_request("POST", f"sign/{role}", body)
        except IssuanceFailed as error:
            if isinstance(error, PrivateCaFault | AccountRefused) or _NOT_SET_UP_ERROR.search(str(error)):
                raise self._build_ca_fault(str(error)) from error
            raise PrivateCaRefused(f"issuer '{self._config.name}': {error}") from error

    def _check_ca_not_expired(self, ca_expiry: datetime) -> None:
        if ca_expiry <= self._clock.now():
            engine = self._config.engine
            raise self._build_ca_fault(
                f"the CA certificate of the engine '{engine}' expired on {format_utc_time(ca_expiry)}"
            )

    def _build_generate_lease_error(self) -> PrivateCaFault:
        role = f"{self._config.engine}/roles/{self._config.role}"
        return self._build_ca_fault(
            "the role has generate_lease=true, so the engine would revoke its certificates whenever this server's "
            f"Vault token expires or is revoked, for example at each restart. Run: vault patch {role} "
            "generate_lease=false"
        )

    def _build_ca_fault(self, reason: str) -> PrivateCaFault:
        return PrivateCaFault(f"issuer '{self._config.name}': {reason}")


def _join_pem_certificates(*certificates: str) -> str:
    return "".join(f"{certificate.strip()}\n" for certificate in certificates)


def _parse_certificate_expiry(certificate: str) -> datetime:
    return x509.load_pem_x509_certificate(certificate.encode()).not_valid_after_utc
