"""Makes the in-memory CA reject names."""

from __future__ import annotations

from acme_manager.common.errors import AcmeProblemDocument, DomainValidationFailed


def start_rejecting(ca, monkeypatch) -> set[str]:
    """Return a set of names. The CA fails the validation of each name while the name is in that set."""
    rejected_names = set[str]()
    answer_challenges = ca.answer_challenges

    async def answer_or_reject(order, challenges, deadline):
        for name in rejected_names.intersection(challenge.identifier.value for challenge in challenges):
            problem = AcmeProblemDocument(type="urn:ietf:params:acme:error:unauthorized", identifier=name)
            raise DomainValidationFailed(f"the CA can't validate {name}", problem)
        return await answer_challenges(order, challenges, deadline)

    monkeypatch.setattr(ca, "answer_challenges", answer_or_reject)
    return rejected_names
