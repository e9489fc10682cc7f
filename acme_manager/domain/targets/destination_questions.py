"""The questions that all targets on another system share, so that no entry of the catalogue repeats them."""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.domain.targets.model import Question, Target

CHECK = Question(name="check", prompt="HOST:PORT that will serve the certificate", optional=True)
FINGERPRINT = Question(
    name="fingerprint", prompt="SHA-256 fingerprint of the host key or current certificate", optional=True, asked=False
)
NAME = Question(name="name", prompt="Name of the destination", optional=True, asked=False)
VARIABLES = Question(
    name="variables", prompt="File with further NAME=VALUE lines for the program", optional=True, asked=False
)


def add_destination_questions(target: Target) -> Target:
    """Return the target with the shared questions after its own. An entry can have its own question `check`."""
    questions = {question.name: question for question in target.questions}
    questions.setdefault(CHECK.name, replace(CHECK, default=target.check, asked=not target.check))
    if target.login_url:
        questions[FINGERPRINT.name] = FINGERPRINT
    return replace(target, questions=(*questions.values(), NAME, VARIABLES))
