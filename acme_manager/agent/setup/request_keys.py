"""The keys and CSRs of a host request: those of first orders, and those that the orders of changed names wait for."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import attrs

from acme_manager.agent.files.formats import parse_rsa_or_ecdsa_key
from acme_manager.agent.files.host_keys import OfferedKeys
from acme_manager.agent.run.csr_answers import CsrSender, build_csr, get_csr_request
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.state.matching import match_server_certificates
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.domain.hosts.key_exchange import resolve_key_type
from acme_manager.domain.hosts.migration import HostProposal, OrderState, ProposedCertificate


@attrs.frozen(eq=False, repr=False)
class RequestKeys:
    """Methods raise OSError and AcmeManagerError. A key belongs to the proposed names, whichever names are dropped."""

    _places: AgentInstallation
    _request: HostRequest

    @property
    def _offered(self) -> OfferedKeys:
        return OfferedKeys(self._places.get_certificate_dir())

    def add_key_hashes(self, proposal: HostProposal) -> HostProposal:
        """Return a proposal with the hash of each new key, which the person who confirms may need for a TLSA record."""
        offered = self._offered

        def add_hash(proposed: ProposedCertificate) -> ProposedCertificate:
            if proposed.changed_uid:
                return proposed
            key = offered.get_or_create_for_first_order(proposed.names, resolve_key_type(proposed.key_type))
            key_hash = hash_public_key(encode_public_key_info(parse_rsa_or_ecdsa_key(key)))
            return attrs.evolve(proposed, key_sha256=key_hash)

        return attrs.evolve(proposal, certificates=tuple(map(add_hash, proposal.certificates)))

    def build_csrs(self, keys: Iterable[str]) -> dict[str, str]:
        """Return the CSRs that the server wants with the orders of some selections, by key."""
        offered = self._offered
        csrs = {}
        for key in keys:
            request = self._request.selections[key].csr_request
            if request is not None and not request.is_awaited:
                names = self._request.candidates[key].names
                csrs[key] = build_csr(offered.get_or_create_for_first_order(names, request.key_type), request.names)
        return csrs

    def settle_first_keys(self, keys: Iterable[str]) -> None:
        """Give each issued certificate its key, and delete the keys that no order can use any more."""
        offered = self._offered
        selections = [self._request.selections[key] for key in keys]
        for selection in sorted(selections, key=lambda selection: selection.order is not OrderState.ISSUED):
            candidate = self._request.candidates[selection.key]
            request = selection.csr_request
            if request is None or request.is_awaited:
                offered.discard_first_key(candidate.names, resolve_key_type(candidate.key_type))
            elif selection.order is OrderState.ISSUED:
                offered.assign_first_key(candidate.names, request.key_type, selection.uid)
            elif selection.is_key_refused:
                offered.discard_first_key(candidate.names, request.key_type)

    async def answer_awaited(self, client: ServerClient, request_ids: Collection[str]) -> None:
        """Send the CSRs that the orders of changed names wait for. The next run of the agent installs the results."""
        config = self._places.load_config(pull_only=True)
        entries = (await open_state_file(config.common, read_only=True)).entries
        certificates = match_server_certificates(config, entries, await client.list_certificates())
        awaited = {
            identity: certificate
            for identity, certificate in certificates.items()
            if (request := get_csr_request(certificate)) and request.id in request_ids
        }
        await CsrSender(client, config.common).answer_all(awaited)
