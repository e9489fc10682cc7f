"""The histories of rejected names."""

from datetime import timedelta

from acme_manager.domain.renewal.name_history import NameHistory, NameRecord
from acme_manager.server.services.orders.omitted_names import NAME_HISTORIES
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_history(key, number):
    return NameHistory(names={key: NameRecord(rejections=number)}, updated_at=NOW + timedelta(seconds=number))


SAMPLES = [Sample(NAME_HISTORIES, make_history)]
