"""Generates the table of client behaviors in docs/internals/acme-server.md from client_behaviors.toml."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.acme_server.client_behaviors import AcmeClientBehavior, load_client_behaviors
from scripts.support.markdown_pages import Rows


def build_client_table(_current_rows: Rows) -> Rows:
    """Return a row for each known client."""
    rows = [["Client", "Version and source", "Order is `processing`", "Error response", "Adaptations"]]
    for client in load_client_behaviors():
        names = ", ".join((client.name, *client.used_by))
        rows.append([names, client.source, client.polling, client.errors, "; ".join(_list_adaptations(client))])
    return rows


def _list_adaptations(client: AcmeClientBehavior) -> Iterator[str]:
    if not client.shows_order_error:
        yield "Error once" if client.resumes_order_until_invalid else "Error response"
    if client.abandons_processing_order:
        yield "Pending"
    if client.final_error_types:
        yield "Final types: " + ", ".join(f"`{error_type}`" for error_type in client.final_error_types)
    if client.gives_up_on_429:
        yield "No 429"
    if client.caches_profiles:
        yield "Complete directory"


TABLES = {"docs/internals/acme-server.md": {"Client behavior": build_client_table}}
