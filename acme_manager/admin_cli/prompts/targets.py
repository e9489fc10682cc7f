"""Asks what will use a certificate, and prints a target's setup."""

from __future__ import annotations

from collections.abc import Sequence

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.local_io.output import Columns, print_heading, print_items, print_line, print_note

TARGET_COLUMNS: Columns = {"Target": "id", "Name": "name", "Group": "group", "Tested": "tested"}
_TEST_WARNINGS = {"mock": "This setup is tested only with a simulation.", "no": "This setup is not tested."}


def ask_for_target(client: ApiClient) -> str:
    """Return the ID of the target that the user chooses."""
    targets = client.get("/targets")
    target_ids = [target["id"] for target in targets]
    _print_choices([target for target in targets if target["group"] == "local"])
    print_note("\nFor anything else, type a word to search for, such as windows, synology, azure or laptop.")
    while True:
        answer: str = click.prompt("What will use the certificate?", target_ids[0], prompt_suffix=" ", err=True).strip()
        if answer in target_ids:
            return answer
        matches = client.get("/targets", {"q": answer})
        if len(matches) == 1:
            return str(matches[0]["id"])
        _print_choices(matches or targets)


def _print_choices(targets: Sequence[JsonObject]) -> None:
    print_items(targets, {"Target": "id", "Name": "name", "Description": "summary"})


def print_target_notes(target: JsonObject) -> None:
    """Print what the user should know before the setup, and the flags that answer the install command's questions."""
    print_note(f"Target: {target['name']}")
    if target["note"]:
        print_note(target["note"])
    if target["limitations"]:
        print_note(f"Limits: {target['limitations']}", "yellow")
    if target["group"] != "download" and target["tested"] in _TEST_WARNINGS:
        print_note(_TEST_WARNINGS[target["tested"]], "yellow")
    if target["group"] == "acme":
        print_note(
            "The client orders a certificate of its own. Replace www.example.com with your domain, and get DIRECTORY, "
            "KID and HMAC_KEY with `acme-manager acme-client add NAME --domain DOMAIN`."
        )
    if target["questions"]:
        print_note("The command asks for the values that it needs. To set a value in advance, append its flag:")
    for question in target["questions"]:
        flag = f"--{question['flag']}={'FILE' if question['secret'] else 'VALUE'}"
        print_note(f"  {flag:<26} {question['prompt']}")


def print_guides(setup: JsonObject) -> None:
    """Print the manual steps of a target that has no install command."""
    for guide in setup["guides"]:
        print_heading(guide["name"])
        if guide["note"]:
            print_line(guide["note"])
        for step in guide["steps"]:
            if step["where"]:
                print_line(f"# {step['where']}")
            print_line(step["text"].expandtabs(4))
