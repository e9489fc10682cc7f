"""Builds the facts about the work that a run leaves for an administrator."""

from __future__ import annotations

import enum

from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode

_CODES_WITHOUT_FIX = frozenset({ManualStepCode.ORDER_FAILED, ManualStepCode.OTHER})


class Topic(enum.StrEnum):
    """Identifies a step that has no code of its own. `{}` stands for the step's subject.

    Never change a value: silences and the notification history store the values, which earlier releases took from the
    start of each message.
    """

    BACKUP_FAILED = "{} could not be backed up"
    CONFIGURATION_CHANGING = "{} step(s) postponed to the next run, because the configuration file is being changed"
    CONFIGURATION_INVALID = "the configuration file is invalid, so the last valid configuration stays in use"
    CONFIGURATION_WARNING = "configuration warning about {}"
    DELETIONS_POSTPONED = "{} deletion(s) postponed until the steps for all other certificates have succeeded"
    INVALID_SETTING = "invalid setting {}"
    NEEDS_CLIENT_FOLDER = "{} needs another ACME client's folder"
    PRE_COMMAND_FAILED = "nothing was changed on the server, because pre_cmd_run failed"
    RELAY_NOT_UPDATED = "the settings of the HTTP-01 relay can't be updated"
    RENEWAL_NOT_SAVED = "the renewed API token will be lost when the agent stops, because it can't be saved"
    RENEWAL_WITHOUT_FOLDER = "the renewed API token will be lost when the agent stops"
    RUN_FAILED = "run failed"
    STATE_NOT_WRITTEN = "the agent's state file can't be written"
    SUBJECT_ONLY = "{}"  # a log event, or the trust files of an issuer
    WEB_SERVER_BROKEN = "{} won't survive a restart"


def build_certificate_step(code: ManualStepCode, identity: str, message: str, action: str = "") -> ManualStep:
    """Return a step that concerns one certificate."""
    has_fix = code not in _CODES_WITHOUT_FIX
    return ManualStep(code=code, certificate=identity, action=action, message=message, has_fix=has_fix)


def build_general_step(topic: Topic, message: str, subject: str | int = "") -> ManualStep:
    """Return a step that is neither the cause nor a consequence of another problem, such as a logged warning."""
    stored_topic = topic.value.format(subject).partition(": ")[0]  # earlier releases cut a subject here
    return ManualStep(code=ManualStepCode.OTHER, topic=stored_topic, message=message)
