from acme_manager.services.backup.backup import LAST_BACKUP, LastBackupRecord
from tests.unit.services.collections.harness import Sample
from tests.unit.services.harness import NOW

SAMPLES = [Sample(LAST_BACKUP, lambda _key, number: LastBackupRecord(NOW, float(number)), [""])]
