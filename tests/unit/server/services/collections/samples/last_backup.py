from acme_manager.server.services.backup.backup import LAST_BACKUP, LastBackupRecord
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW

SAMPLES = [Sample(LAST_BACKUP, lambda _key, number: LastBackupRecord(NOW, float(number)), [""])]
