"""Other names for commands and options. They are accepted, but help and completion don't show them."""

from __future__ import annotations

from collections.abc import Collection, Mapping

# No alias leads to `revoke`: a revocation does more than the words `delete` and `remove` promise.
_COMMANDS_BY_ALIAS = {
    # As users know them from gh, kubectl and docker.
    "add": ("create", "request"),
    "cert": ("certificate",),
    "certs": ("certificate",),
    "create": ("add", "request"),
    "delete": ("remove",),
    "describe": ("show",),
    "edit": ("update",),
    "get": ("show",),
    "ls": ("list",),
    "remove": ("delete",),
    "rm": ("delete", "remove"),
    "view": ("show",),
    # The names in earlier releases.
    "install-commands": ("list-install-commands",),
    "migrations": ("list-migrations",),
    "pending": ("list-pending",),
    "providers": ("list-providers",),
    "queue": ("list-queued",),
    "rate-limits": ("list-rate-limits",),
    "silences": ("list-silences",),
    "targets": ("list-targets",),
}

# The names of each command's options in earlier releases, with their current names.
_OPTION_ALIASES_BY_COMMAND = {
    "alert silence": {"--for": "--duration"},
    "certificate automate": {"--to": "--new-issuer"},
    "host add": {"--names": "--domain", "--names-file": "--domain-file"},
    "operation label": {"--add": "--add-label", "--remove": "--remove-label"},
    "operation move": {"--to": "--new-issuer"},
    "operation replace": {"--revoke": "--revoke-old"},
    "operation transfer": {"--to": "--new-owner"},
    "receiver create": {"--delay-seconds": "--delay"},
    "receiver update": {"--delay-seconds": "--delay"},
    "team create": {"--allow-name": "--domain", "--allow-issuer": "--issuer"},
    "team update": {"--allow-name": "--domain", "--allow-issuer": "--issuer"},
}


def resolve_alias(word: str, command_names: Collection[str]) -> str:
    """Return the command that a name, an alias or a plural means. An unknown word is returned as it is."""
    candidates = (word, *_COMMANDS_BY_ALIAS.get(word, ()), word.removesuffix("s"))
    return next((name for name in candidates if name in command_names), word)


def get_option_aliases(command_title: str) -> Mapping[str, str]:
    """Return the current option names by alias, for a command such as `host add`."""
    return _OPTION_ALIASES_BY_COMMAND.get(command_title, {})
