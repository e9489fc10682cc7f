"""Writes sample records of a declared collection directly to storage."""

from acme_manager.server.services.collections.offline import OfflineCollection


async def store_sample_records(storage, sample, numbers):
    stored = OfflineCollection(sample.declaration, storage, "certificates")
    await stored.merge_entries({key: sample.declaration.encode(key, sample.make(key, numbers[key])) for key in numbers})
    return stored
