from __future__ import annotations

import pytest

from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.text import AuditTextFilter

SPELLINGS = {"composed": "M\u00fcller", "decomposed": "Mu\u0308ller"}


@pytest.mark.parametrize("typed", SPELLINGS)
@pytest.mark.parametrize("stored", SPELLINGS)
@pytest.mark.parametrize(("criterion", "field"), [("text", "error"), ("actor", "actor"), ("object", "object")])
def test_filter_matches_both_encodings_of_an_accented_letter(criterion, field, stored, typed):
    criteria = {"text": "", "actor": "", "object": ""} | {criterion: SPELLINGS[typed]}
    text_filter = AuditTextFilter(**criteria, token_names={})
    assert text_filter.matches(AuditRecord(at=1, **{field: SPELLINGS[stored]}))
    assert not text_filter.matches(AuditRecord(at=1, **{field: "Muller"}))
