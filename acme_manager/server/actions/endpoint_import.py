"""Adds monitored endpoints from a list of addresses, or previews that."""

from __future__ import annotations

from collections.abc import Sequence

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, InvalidRequest
from acme_manager.common.tls_probe.target import STARTTLS_PROTOCOL_BY_PORT
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope
from acme_manager.domain.endpoints.address_list import AddressList, ListedAddress, read_address_list
from acme_manager.domain.endpoints.endpoint import EndpointParams, MonitoredEndpoint
from acme_manager.domain.limits.sizes import MAX_ADDRESS_LIST_BYTES, limited_text_field, validate_field_sizes
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.endpoints import add_endpoints_with_audit, resolve_owner
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.features.endpoints.validation import (
    parse_confirmed_addresses,
    parse_endpoint,
    require_allowed_address,
)


@attrs.frozen(kw_only=True)
class ImportEndpointsParams:
    """The body of POST `/api/v1/endpoints/import`.

    `text` is a list of addresses, or a CSV table with a column of addresses and an optional column `Port`. Of the
    `confirmed_addresses`, each endpoint gets the addresses that its name resolves to. `preview` changes nothing.
    """

    owner: str = ""
    text: str = limited_text_field(MAX_ADDRESS_LIST_BYTES)
    allow_untrusted: bool = False
    confirmed_addresses: tuple[str, ...] = ()
    preview: bool = False


class ImportedEndpointResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An address in the text. `skipped` says why no endpoint is added; `lan_addresses` need a confirmation."""

    line: int
    address: str
    starttls: str
    lan_addresses: Sequence[str]
    skipped: str


class EndpointImportResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an import or of its preview. `lan_addresses` is the value for `confirmed_addresses`.

    `address_column` is the heading of the column that was read, or its number if the heading is blank. `port_notice`
    says where the ports come from. Both fields are empty for a text without headings.
    """

    address_column: str
    port_notice: str
    rows: list[ImportedEndpointResponse]
    added: int
    lan_addresses: list[str]


@attrs.define
class _Row:
    line: int
    endpoint: MonitoredEndpoint | None = None
    lan_addresses: Sequence[str] = ()
    skipped: str = ""


async def import_endpoints(viewer: Viewer, params: ImportEndpointsParams) -> EndpointImportResponse:
    """Add all new and valid addresses, or none. Existing endpoints stay unchanged.

    Raises the errors of `save_endpoint`.
    """
    owner = resolve_owner(viewer, params.owner)
    viewer.require_scope(Scope.CREATE, owner, "")
    validate_field_sizes(params)
    confirmed_addresses = set(parse_confirmed_addresses(params.confirmed_addresses))
    address_list = await trio.to_thread.run_sync(read_address_list, params.text)
    rows = await _parse_rows(viewer, owner, params, address_list.addresses)
    await _apply_address_policy(viewer, rows)
    lan_addresses = sorted({address for row in rows for address in row.lan_addresses})
    if not confirmed_addresses <= set(lan_addresses):
        raise InvalidRequest(
            "a confirmed address is not among the LAN addresses of the new endpoints: repeat the preview",
            "confirmed_addresses",
        )
    endpoints = [
        replace(row.endpoint, confirmed_addresses=tuple(sorted(confirmed_addresses.intersection(row.lan_addresses))))
        async for row in CooperativeIterator(rows)
        if row.endpoint and not row.skipped
    ]
    if params.preview or not endpoints:
        current_request().skip_audit_as_unchanged()
    else:
        await add_endpoints_with_audit(viewer, endpoints)
        current_request().skip_audit_as_recorded()
    return EndpointImportResponse(
        address_column=address_list.column,
        port_notice=_describe_ports(address_list),
        rows=list(map(_describe_row, rows)),
        added=len(endpoints),
        lan_addresses=lan_addresses,
    )


def _describe_ports(address_list: AddressList) -> str:
    if address_list.port_column:
        return f"The ports come from the column '{address_list.port_column}'."
    if not address_list.column:
        return ""
    notice = "No column has the heading 'Port', so a host without a port gets port 443."
    if address_list.ignored_columns:
        notice += f" Ignored columns: {format_truncated_name_list(address_list.ignored_columns)}."
    return notice


async def _parse_rows(
    viewer: Viewer, owner: str, params: ImportEndpointsParams, addresses: Sequence[ListedAddress]
) -> list[_Row]:
    registry = current_services().features.endpoints.registry
    rows = []
    first_lines: dict[str, int] = {}  # by endpoint key
    async for listed in CooperativeIterator(addresses):
        row = _Row(listed.line)
        rows.append(row)
        if not listed.address:
            row.skipped = "no address was found. A name without a dot needs a port, as in nas:443"
            continue
        try:
            endpoint = parse_endpoint(
                EndpointParams(owner=owner, address=listed.address, allow_untrusted=params.allow_untrusted)
            )
            row.endpoint = replace(
                endpoint, starttls=endpoint.starttls or STARTTLS_PROTOCOL_BY_PORT.get(endpoint.port, "")
            )
        except InvalidRequest as error:
            row.skipped = str(error)
            continue
        try:
            registry.require_access(endpoint, viewer.write_access)
        except AccessDenied as error:
            raise AccessDenied(f"line {listed.line}, {endpoint.address}: {error}") from error
        if registry.endpoints.get(endpoint.key) is not None:
            row.skipped = "already monitored"
        elif endpoint.key in first_lines:
            row.skipped = f"already listed in line {first_lines[endpoint.key]}"
        else:
            first_lines[endpoint.key] = listed.line
    return rows


async def _apply_address_policy(viewer: Viewer, rows: Sequence[_Row]) -> None:
    """Add the LAN addresses to confirm, and skip the IP addresses that the server may not check."""
    services = current_services().features.endpoints
    new_rows = {row.endpoint: row for row in rows if row.endpoint and not row.skipped}
    unconfirmed = await services.confirmations.find_unconfirmed(list(new_rows), is_admin=viewer.admin)
    async for endpoint, row in CooperativeIterator(new_rows.items()):
        row.lan_addresses = unconfirmed.get(endpoint.key, ())
        if not row.lan_addresses:
            try:
                require_allowed_address(endpoint, services.checker.get_address_policy(endpoint))
            except InvalidRequest as error:
                row.skipped = str(error)


def _describe_row(row: _Row) -> ImportedEndpointResponse:
    return ImportedEndpointResponse(
        line=row.line,
        address=row.endpoint.address if row.endpoint else "",  # invalid text can contain a password
        starttls=row.endpoint.starttls if row.endpoint else "",
        lan_addresses=row.lan_addresses,
        skipped=row.skipped,
    )
