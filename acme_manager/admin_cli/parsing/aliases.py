"""Names that users know from gh, kubectl and docker. They are accepted, but help and completion don't show them."""

from __future__ import annotations

from collections.abc import Collection

# No alias leads to `revoke`: a revocation does more than the words `delete` and `remove` promise.
_COMMANDS_BY_ALIAS = {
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
}


def resolve_alias(word: str, command_names: Collection[str]) -> str:
    """Return the command that a name, an alias or a plural means. An unknown word is returned as it is."""
    candidates = (word, *_COMMANDS_BY_ALIAS.get(word, ()), word.removesuffix("s"))
    return next((name for name in candidates if name in command_names), word)
