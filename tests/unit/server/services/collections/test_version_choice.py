"""What must hold for every cell of the tables that choose between the stored version and the nodes' copy."""

from itertools import product

from acme_manager.common.storage.keys import OnRestore
from acme_manager.server.services.collections.version_choice import Choice, Content, Situation, choose_version

CHANGEABLE = set(Content) - {Content.FACT, Content.EXPIRED_FACT}


def collect_choices(contents, situations, rules=OnRestore, reliabilities=(True, False)):
    return {
        choose_version(content, situation, rule, is_copy_reliable=is_reliable)
        for content, situation, rule, is_reliable in product(contents, situations, rules, reliabilities)
    }


def test_every_case_has_a_choice():
    assert collect_choices(Content, Situation) == set(Choice)


def test_only_expiry_drops_a_fact():
    assert collect_choices([Content.FACT], Situation, [OnRestore.MERGE]) == {Choice.MERGED}
    assert collect_choices([Content.EXPIRED_FACT], Situation, [OnRestore.MERGE]) == {Choice.STORED}


def test_unsaved_change_stays_and_deleted_entry_does_not_return():
    assert collect_choices(CHANGEABLE, [Situation.UNSAVED]) == {Choice.COPY}
    assert collect_choices(CHANGEABLE, [Situation.DELETED]) == {Choice.STORED}


def test_rollback_is_reviewed_unless_a_reliable_copy_repairs_the_entry():
    rollback = [Situation.ROLLED_BACK]
    assert collect_choices(CHANGEABLE, rollback, [OnRestore.KEEP], [True]) == {Choice.COPY}
    assert collect_choices(CHANGEABLE, rollback, [OnRestore.KEEP], [False]) == {Choice.REVIEWED}
    assert collect_choices(CHANGEABLE, rollback, [OnRestore.REVIEW]) == {Choice.REVIEWED}
