"""Setup instructions for ACME clients. The instructions are in the catalogue, in targets/acme.toml."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache

import msgspec
from msgspec.structs import replace

from acme_manager.domain.hosts.service_snippets import SetupStep
from acme_manager.domain.targets.catalogue import load_targets
from acme_manager.domain.targets.model import Target, TargetGroup

_EXAMPLE_NAME = "www.example.com"
_CRON_DIRECTORY = "/etc/cron.d/"  # in these files, an unescaped % ends the command
_PLACEHOLDER = re.compile(rf"{re.escape(_EXAMPLE_NAME)}|\b(?:DIRECTORY|HMAC_KEY|KID)\b")


class AcmeClientGuide(msgspec.Struct, frozen=True, kw_only=True):
    """The steps with which an ACME client gets a certificate from this server, and a closing note."""

    name: str
    steps: tuple[SetupStep, ...]
    note: str = ""

    def fill_placeholders(self, *, directory: str, kid: str, hmac_key: str, name: str) -> AcmeClientGuide:
        """Return the guide with a directory URL, EAB credentials and a domain name in place of the placeholders."""
        values = {"DIRECTORY": directory, "KID": kid, "HMAC_KEY": hmac_key, _EXAMPLE_NAME: name}

        def fill(text: str, percent: str = "%") -> str:
            return _PLACEHOLDER.sub(lambda match: values[match[0]].replace("%", percent), text)

        steps = []
        for step in self.steps:
            percent = r"\%" if step.where.startswith(_CRON_DIRECTORY) else "%"
            steps.append(SetupStep(fill(step.text, percent), fill(step.where)))
        return replace(self, steps=tuple(steps))


@cache
def load_acme_client_guides() -> Sequence[AcmeClientGuide]:
    """Return the guides of all clients, the most widely used first."""
    return tuple(_build_guide(target) for target in load_targets(TargetGroup.ACME) if target.steps)


def _build_guide(target: Target) -> AcmeClientGuide:
    note = target.note if target.tested == "yes" else f"Not tested with {target.name}. {target.note}".rstrip()
    return AcmeClientGuide(name=target.name, steps=tuple(map(_without_final_newline, target.steps)), note=note)


def _without_final_newline(step: SetupStep) -> SetupStep:
    return replace(step, text=step.text.removesuffix("\n"))


def find_acme_client_guide(name: str) -> AcmeClientGuide | None:
    """Return a client's guide by name, ignoring case and punctuation."""
    return next(
        (
            guide
            for guide in load_acme_client_guides()
            if _normalize_client_name(guide.name) == _normalize_client_name(name)
        ),
        None,
    )


def _normalize_client_name(name: str) -> str:
    return re.sub(r"[^a-z0-9]", "", name.lower())


def suggest_example_domain(patterns: Sequence[str]) -> str:
    """Return a plausible domain name that these name patterns allow, or www.example.com if there is none."""
    literal = [pattern for pattern in patterns if _is_literal_pattern(pattern)]
    below_wildcards = [
        f"www.{pattern[2:]}" for pattern in patterns if pattern[:2] == "*." and _is_literal_pattern(pattern[2:])
    ]
    return next(iter(below_wildcards + literal), _EXAMPLE_NAME)


def _is_literal_pattern(pattern: str) -> bool:
    return not set(pattern) & set("*?[")
