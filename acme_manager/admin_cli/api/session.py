"""The state of one run of `acme-manager`: the global options, and the API clients."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cached_property

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.contexts import Context, select_context
from acme_manager.admin_cli.local_io.output import Columns, is_terminal, print_items, print_json, print_line
from acme_manager.admin_cli.messages.errors import CliError, NoAccess
from acme_manager.common.portable.object_ids import DEFAULT_OWNER

SERVER_OWNER = "acme-server"  # of the server's own certificates, which config.yml describes


class Session:
    """Commands receive this object through `click.pass_obj`. Nothing is read or connected before it is needed."""

    def __init__(self) -> None:
        self.context_name = ""
        self.json = False
        self.is_dry_run = False
        self.impact_checks: list[Callable[[], None]] = []  # each raises CliError if an impact has changed
        self.timeout_seconds: float | None = None
        self._clients: list[ApiClient] = []

    @cached_property
    def context(self) -> Context:
        """The selected server and credentials. Raises CliError."""
        return select_context(self.context_name)

    @cached_property
    def client(self) -> ApiClient:
        """A client with the admin API key if there is one, and otherwise with the API token."""
        return self.create_client(self.context)

    @cached_property
    def admin_client(self) -> ApiClient:
        """A client for routes that only administrators may use. Raises NoAccess if there is only an API token."""
        if self.context.token and not self.context.api_key:
            raise NoAccess(
                "this command needs an admin API key, but you are logged in with an API token",
                "Run 'acme-manager login' with an admin API key, or set ACME_MANAGER_API_KEY.",
            )
        return self.client

    @cached_property
    def token_client(self) -> ApiClient:
        """A client with the API token if there is one, and otherwise with the admin API key."""
        if self.context.token and self.context.api_key:
            return self.create_client(self.context._replace(api_key=""))
        return self.client

    @cached_property
    def hidden_owner(self) -> str:
        """The owner that the output omits, because the caller can see no other owner. Otherwise empty.

        Piped output keeps every owner but `default`, because existing scripts rely on its columns and fields.
        """
        try:
            owner: str = self.client.get("/whoami").get("default_owner", "")
        except CliError:  # the answer only shortens the output, perhaps of a change that has succeeded
            return ""
        return owner if owner == DEFAULT_OWNER or is_terminal(sys.stdout) else ""

    def print_result(self, document: object, message: str) -> None:
        """Print the result of a change: the document with `--json`, and otherwise the message."""
        if self.json:
            print_json(document)
        else:
            print_line(message)

    def print_details(self, document: JsonObject, print_text: Callable[[JsonObject], None]) -> None:
        """Print one object: the document with `--json`, and otherwise through `print_text`."""
        if self.json:
            print_json(document)
        else:
            print_text(document)

    def print_list(self, items: Sequence[JsonObject], columns: Columns, *, empty: str) -> None:
        """Print a list: the items with `--json`, and otherwise a table, without a column for a sole owner."""
        if self.json:
            print_json(items)
            return
        owner_field = columns.get("Owner")
        if items and isinstance(owner_field, str) and self.hidden_owner:
            owners = {item.get(owner_field) for item in items}
            if owners <= {self.hidden_owner, SERVER_OWNER, "", None}:
                columns = {heading: source for heading, source in columns.items() if heading != "Owner"}
        print_items(items, columns, empty=empty)

    def create_client(self, context: Context) -> ApiClient:
        """Return a client with its own connection, which is closed at the end of the run."""
        client = ApiClient(context, self.timeout_seconds)
        self._clients.append(client)
        return client

    def close(self) -> None:
        """Close all connections."""
        for client in self._clients:
            client.close()
