"""Compares declared endpoints with the monitored endpoints, and validates the differences. Nothing is written."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from acme_manager.common.errors import Conflict
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.endpoints.endpoint import CHANGEABLE_FIELDS, EndpointParams
from acme_manager.server.services.certificates.declarations import DeclarationChecker, DeclarationResult
from acme_manager.server.services.features.endpoints.validation import parse_endpoint, require_allowed_address
from acme_manager.server.services.features.endpoints.wiring import EndpointServices


async def check_endpoint_declarations(
    services: EndpointServices,
    checker: DeclarationChecker,
    declarations: Iterable[EndpointParams],
    deleted_ids: Iterable[str],
) -> list[DeclarationResult]:
    """Return a result for each endpoint. An expected certificate is not looked up, because the plan may create it."""
    table = services.registry.endpoints
    added_by_owner = Counter[str]()
    added = 0
    deletions_by_owner = await _group_deletions(services, checker, set(deleted_ids))
    results = []
    async for params in CooperativeIterator(declarations):
        result = DeclarationResult()
        results.append(result)
        with result.collect_errors():
            endpoint = parse_endpoint(params)
            owner = endpoint.owner
            checker.require_own_owner(owner)
            if checker.token is not None:
                services.registry.require_access(endpoint, checker.token.write_access)
            current = table.get(endpoint.key)
            result.id = endpoint.qualified_title
            result.exists = current is not None
            if current != endpoint:
                endpoint = services.confirmations.apply_without_lookup(endpoint, is_admin=checker.token is None)
            if current == endpoint:
                continue
            require_allowed_address(endpoint, services.checker.get_address_policy(endpoint))
            if current is not None:
                result.changed_fields = [
                    field for field in CHANGEABLE_FIELDS if getattr(current, field) != getattr(endpoint, field)
                ]
                continue
            checker.check_owner(owner)
            checker.warn_about_new_owner(owner, result)
            owner_total = services.registry.count_of_owner(owner) + added_by_owner[owner]
            try:
                services.store.require_capacity(owner, owner_total + 1, added + 1)
            except Conflict:
                if not deletions_by_owner[owner]:
                    raise
                result.required_deletions.append(deletions_by_owner[owner].pop())
            else:
                added_by_owner[owner] += 1
                added += 1
    return results


async def _group_deletions(
    services: EndpointServices, checker: DeclarationChecker, deleted_ids: set[str]
) -> defaultdict[str, list[str]]:
    """Return the IDs of the existing endpoints that the caller may change, by owner."""
    access = checker.token.write_access if checker.token else ALL_CERTIFICATES
    ids_by_owner = defaultdict[str, list[str]](list)
    async for endpoint in CooperativeIterator(services.registry.endpoints.records() if deleted_ids else ()):
        if endpoint.qualified_title in deleted_ids and services.registry.is_accessible(endpoint, access):
            ids_by_owner[endpoint.owner].append(endpoint.qualified_title)
    return ids_by_owner
