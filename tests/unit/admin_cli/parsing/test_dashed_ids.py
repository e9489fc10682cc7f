"""IDs in base64url can begin with a dash, and must not be taken for options."""

from __future__ import annotations

import click
import pytest

from acme_manager.admin_cli.commands.access import acme_client
from acme_manager.admin_cli.commands.monitoring import discovery


@pytest.mark.parametrize("entry_id", ["-9kX3v9QpL2m", "--kX3v9QpL2m", "-hkX3v9QpL2m"])
def test_discovery_id_can_be_before_or_after_options(entry_id: str) -> None:
    reason = "-not-the-id-"
    for arguments in (
        [entry_id, "--reason", reason],
        ["--reason", reason, entry_id],
        ["--reason", reason, "--", entry_id],
    ):
        values = discovery.group.commands["ignore"].make_context("ignore", arguments).params
        assert (values["entry_id"], values["reason"]) == (entry_id, reason)


def test_account_id_can_begin_with_a_dash() -> None:
    account = "-" + "y" * 42
    assert acme_client.group.commands["deny"].make_context("deny", [account]).params["account"] == account


@pytest.mark.parametrize("arguments", [["--jsno", "--reason", "known"], ["-9kX3v9QpL2m", "--reason"]])
def test_mistakes_in_options_are_still_refused(arguments: list[str]) -> None:
    with pytest.raises(click.UsageError):
        discovery.group.commands["ignore"].make_context("ignore", arguments)


def test_values_and_short_options_are_not_taken_for_long_options() -> None:
    arguments = ["--reason", "-json", "-ojson", "--", "-help"]
    values = discovery.group.commands["ignore"].make_context("ignore", arguments).params
    assert (values["entry_id"], values["reason"]) == ("-help", "-json")
