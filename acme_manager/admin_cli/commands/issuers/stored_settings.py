"""Steps that the commands for issuers and for DNS credentials share."""

from __future__ import annotations

from typing import NamedTuple

import click

from acme_manager.admin_cli.api.client import JsonObject, Query, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import print_json, print_note, show_progress
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ExitCode
from acme_manager.admin_cli.messages.text import escape_control_characters, format_command
from acme_manager.admin_cli.prompts.confirmation import IRREVERSIBLE, confirm_action, request_impacts

_TEST_TIMEOUT_SECONDS = 120.0

no_test_option = click.option("--no-test", is_flag=True, help="Save the settings without testing them.")
force_option = click.option("--force", is_flag=True, help="Delete even if certificates or hosts still need it.")


def request_test(session: Session, name: str, path: str, body: JsonObject | None = None) -> JsonObject:
    """Have the server run a test, and return the result."""
    with show_progress(f"Testing {name}"):
        result: JsonObject = session.admin_client.post(path, body, timeout_seconds=_TEST_TIMEOUT_SECONDS)
    return result


def print_test_result(session: Session, result: JsonObject, document: JsonObject | None = None) -> int:
    """Print the steps and the outcome of a test, and return the exit code. `document` replaces the JSON output."""
    outcome = "The test passed." if result["ok"] else f"The test failed: {result['error']}"
    if result["ok"] and document and document.get("warning"):
        summary = "Renewals are at risk." if "impact" in document else "The settings were only partly tested."
        outcome = f"{summary} {document['warning']}"
    if result["ok"] and result.get("warning"):
        outcome = f"{outcome}\nWarning: {result['warning']}"
    session.print_result(document or result, "\n".join([*result["steps"], outcome]))
    return ExitCode.SUCCESS if result["ok"] else ExitCode.FAILED


class SettingsCollection(NamedTuple):
    """The issuers, or the DNS credentials. Methods raise CliError."""

    noun: str
    command_group: str
    path_segments: tuple[str, ...]
    impact_field: str

    def require_unused_name(self, session: Session, name: str) -> None:
        """Refuse to create an entry that would replace another entry."""
        if session.admin_client.exists(build_path(*self.path_segments, name)):
            update = format_command(self.command_group, "update", name)
            raise CliError(f"the name '{name}' is in use", f"Choose another name, or change the {self.noun}: {update}")

    def fetch_editable(self, session: Session, name: str) -> JsonObject:
        """Return the settings of an entry that is not in config.yml."""
        entry: JsonObject = session.admin_client.get(build_path(*self.path_segments, name))
        self._require_stored(entry)
        return entry

    def _require_stored(self, entry: JsonObject) -> None:
        if entry["source"] != "storage":
            raise CliError(f"config.yml defines the {self.noun} '{entry['name']}'", "Change that file, on every node.")

    def test(self, session: Session, name: str) -> JsonObject:
        """Test an entry, and return the result."""
        return request_test(session, name, build_path(*self.path_segments, name, "test"))

    def save_and_test(
        self, session: Session, name: str, body: JsonObject, *, no_test: bool, allow_in_use: bool = False
    ) -> int:
        """Save an entry, test the entry, and return the exit code."""
        entry = self._save(session, name, body, {"keep_working": not no_test, "allow_in_use": allow_in_use})
        print_note(f"Saved the {self.noun} '{name}'.")
        if no_test:
            if entry.get("warning"):
                print_note(f"Warning: {escape_control_characters(entry['warning'])}", "yellow")
            if session.json:
                print_json({**entry, "test": None})
            return ExitCode.SUCCESS
        result = entry.get("test") or self.test(session, name)
        exit_code = print_test_result(session, result, {**entry, "test": result})
        if not result["ok"]:
            print_note(f"To correct the settings, use: {format_command(self.command_group, 'update', name)}")
        return exit_code

    def _save(self, session: Session, name: str, body: JsonObject, query: Query) -> JsonObject:
        try:
            with show_progress(f"Saving {name}"):
                entry: JsonObject = session.admin_client.request(
                    "PUT",
                    build_path(*self.path_segments, name),
                    query=query,
                    body=body,
                    timeout_seconds=_TEST_TIMEOUT_SECONDS,
                ).json()
        except ApiError as error:
            if str(error.problem.get("type")).endswith("settings-test-failed"):
                raise CliError(error.message, "Correct the settings. To save them anyway, add --no-test.") from error
            raise
        return entry

    def delete(self, session: Session, name: str, *, force: bool, yes: bool) -> None:
        """Show the impact of deleting an entry, ask for confirmation, and delete the entry."""
        entry = session.admin_client.get(build_path(*self.path_segments, name))
        impacts = []
        if entry["overrides_stored_entry"]:
            print_note("Only the unused entry in storage is deleted. The entry in config.yml stays.")
        else:
            self._require_stored(entry)
            impacts = request_impacts(session, session.admin_client, "delete", **{self.impact_field: [name]})
        for impact in impacts:
            if impact["in_use"] and not (force or session.is_dry_run):
                raise CliError(
                    f"can't delete the {self.noun} '{name}'. {' '.join([impact['summary'], *impact['warnings']])}",
                    "To list what is affected, add --dry-run. To delete anyway, add --force.",
                )
        confirm_action(session, f"Delete the {self.noun} '{name}'", yes=yes, warning=IRREVERSIBLE, impacts=impacts)
        session.admin_client.delete(build_path(*self.path_segments, name), {"force": force})
        session.print_result(entry, f"Deleted the {self.noun} '{name}'.")
