"""An unset shell variable never widens what a destructive command acts on."""

from __future__ import annotations

import click
import pytest

from tests.unit.admin_cli.cli import list_commands, list_options

# Options that don't select objects. For most of these, an empty value means the default, or removes a setting.
SETTINGS = {
    *("--csr", "--dns-challenge", "--duration", "--http-challenge", "--new-issuer", "--out", "--output"),
    *("--password-file", "--profile", "--purpose", "--reason", "--renewal-days", "--new-owner", "--token-dir"),
    *("--new-key-type", "--rate-limit-window", "--renewable-for", "--renewal-note", "--secret-dir"),
    *("--ca", "--ca-bundle", "--contact", "--description", "--eab-hmac-file", "--eab-kid", "--preferred-chain"),
    *("--place", "--monitor", "--sync-issuer", "--default-profile", "--default-key-type"),
}
SETTINGS_OF_ONE_COMMAND = {("certificate update", "--key-type"), ("token update", "--name")}


def parse(name, command, *options):
    arguments = []
    for parameter in command.params:
        if parameter.required and parameter.opts[0] not in options:
            value = parameter.type.choices[0] if isinstance(parameter.type, click.Choice) else "x"
            arguments += [value] if isinstance(parameter, click.Argument) else [parameter.opts[0], value]
    return command.make_context(name, [*arguments, *options])


@pytest.mark.exhaustive
@pytest.mark.parametrize("value", ["", " "])
def test_destructive_commands_refuse_an_empty_selection(value):
    for name, command in list_commands():
        if "--yes" not in list_options(command):
            continue
        for parameter in command.params:
            if not isinstance(parameter, click.Option) or parameter.is_flag or not parameter.expose_value:
                continue
            option = max(parameter.opts, key=len)
            if option not in SETTINGS and (name, option) not in SETTINGS_OF_ONE_COMMAND:
                with pytest.raises(click.BadParameter) as refusal:
                    parse(name, command, option, value)
                assert refusal.value.param is parameter, (name, option)


@pytest.mark.parametrize(
    ("name", "option"),
    [("certificate update", "--purpose"), ("certificate list", "--owner"), ("certificate request", "--owner")],
)
def test_empty_value_with_a_meaning_is_accepted(name, option):
    parse(name, dict(list_commands())[name], option, "")
