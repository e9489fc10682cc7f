"""The description of a target, as the catalogue's TOML files spell it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Literal

import msgspec

from acme_manager.domain.hosts.service_snippets import SetupStep

ACMESH_PROGRAM = "acmesh"
ACMESH_HOOK_VARIABLE = "ACMESH_HOOK"
_PLACEHOLDER = re.compile(r"(?<!\$)\{([a-z][a-z0-9_-]*)\}")
_Identifier = Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z0-9-]*\Z")]
TestedLabel = Literal["yes", "mock", "no"]  # tested with the real product, with a simulation, or not at all


class TargetGroup(StrEnum):
    """How a certificate reaches a target. Each group has the TOML file of the same name."""

    LOCAL = "local"  # the agent runs on the target's host
    REMOTE = "remote"  # an agent on a nearby host delivers with a destination program
    TRUST = "trust"  # a service on the agent's host checks client certificates, and gets only roots and CRLs
    ACME = "acme"  # the target's own ACME client orders from the server
    DOWNLOAD = "download"  # a person or a script downloads the files


class Question(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A value that the agent's setup asks for, unless a flag gives it. Templates refer to the answer as `{name}`."""

    name: _Identifier
    prompt: str
    default: str = ""
    example: str = ""
    optional: bool = False  # the answer may be empty
    secret: bool = False
    asked: bool = True  # False: only the flag changes the default
    local_file: bool = False  # the answer is the path of a file that the agent keeps reading

    @property
    def flag(self) -> str:
        """The flag without its dash. A secret's flag names a file, which keeps the secret out of process arguments."""
        return f"{self.name}-file" if self.secret else self.name


class Guide(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The steps of a manual task. `only_if` restricts the guide to some certificates."""

    name: str
    note: str = ""
    steps: tuple[SetupStep, ...] = ()
    only_if: Literal["always", "key-on-server", "key-on-host", "private-ca"] = "always"


class Target(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Something that uses a certificate. `hook`, `check`, `steps` and the values of `env` are templates."""

    id: _Identifier
    group: TargetGroup
    name: str
    summary: str = ""
    tested: TestedLabel = "no"
    tested_by: str = ""  # the test or release check behind the label, as `path::function`
    search_terms: tuple[str, ...] = ()  # in addition to the ID and the name
    questions: tuple[Question, ...] = ()
    formats: tuple[str, ...] = ()  # as in the agent's configuration
    key_types: tuple[str, ...] = ()  # the supported types, the recommended type first; empty: all types
    hook: str = ""  # the command that makes the service load a new certificate
    check: str = ""  # host:port[/protocol] that serves the certificate afterwards
    steps: tuple[SetupStep, ...] = ()  # the lines that the service needs
    note: str = ""
    limitations: str = ""
    withdrawal_reason: str = ""  # why no list offers the target any more; its commands and destinations still work

    # For the group `remote`.
    program: str = ""
    acmesh_hook: str = ""
    side_effects: str = ""  # completes "Each delivery …"; for an acme.sh hook, from reading the hook's source
    next_step: str = ""  # printed after the setup; a template for the state that the program saves
    env: Mapping[str, str] = {}
    login_url: str = ""  # a template for the ssh:// or https:// server whose key the user confirms
    apply_within: str = ""  # how long `check` may show the previous certificate after a delivery
    delivers_chain: bool = True  # False: the system gets no intermediates, so their absence is no fault
    required_variables: tuple[str, ...] = ()  # also in a destination that was written manually
    # Each value of a slot variable identifies a place that holds one certificate. Two slots with the same value are
    # distinct only if the scope variables differ.
    slot_variables: tuple[str, ...] = ()
    scope_variables: tuple[str, ...] = ()

    # For the group `trust`.
    rereads_crls: bool = False  # the service notices a new CRL file, so only new CAs need the hook

    # For the group `download`.
    guides: tuple[Guide, ...] = ()
    token_kind: Literal["", "api", "agent"] = ""  # of the token that the guides need
    offers_downloads: bool = False  # the web UI links to the certificate's files

    @property
    def has_install_command(self) -> bool:
        """Whether the agent's setup installs the target's files."""
        return self.group in {TargetGroup.LOCAL, TargetGroup.REMOTE, TargetGroup.TRUST}

    @property
    def warnings(self) -> list[str]:
        """The sentences that a user has to read before the first delivery."""
        sentences = []
        if self.side_effects:
            sentences.append(f"Each delivery {self.side_effects}.")
        if self.withdrawal_reason:
            sentences.append(f"This target is no longer recommended: {self.withdrawal_reason}.")
        return sentences

    @property
    def search_text(self) -> str:
        """The text in which a search looks for its words."""
        return " ".join((self.id, self.name, self.summary, *self.search_terms)).casefold()

    @property
    def secret_variables(self) -> set[str]:
        """The variables in `env` that contain the answer to a secret question."""
        secrets = {question.name for question in self.questions if question.secret}
        return {name for name, template in self.env.items() if secrets.intersection(list_placeholders(template))}

    def accepts_key_type(self, key_type: str) -> bool:
        """Return True if the target can use a key of a type such as `ec256`."""
        return not self.key_types or key_type.lower() in self.key_types


def list_placeholders(template: str) -> list[str]:
    """Return the names that a template has in braces. A shell's `${name}` is not a placeholder."""
    return _PLACEHOLDER.findall(template)


def fill_template(template: str, values: Mapping[str, str]) -> str:
    """Replace each `{name}` with its value, which the caller has quoted as needed. Raises KeyError."""
    return _PLACEHOLDER.sub(lambda match: values[match[1]], template)
