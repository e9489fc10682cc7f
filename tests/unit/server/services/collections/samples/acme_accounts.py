from acme_manager.server.acme_server.accounts import ACME_ACCOUNTS, _AccountKeyAlias
from acme_manager.server.acme_server.records import AcmeAccount
from tests.unit.server.services.collections.harness import Sample


def make_record(key: str, number: int) -> AcmeAccount | _AccountKeyAlias:
    if key == "alias":
        return _AccountKeyAlias(str(number))
    return AcmeAccount(id=key, key="{}", token="token", owner="shop", created_at=number)


SAMPLES = [Sample(ACME_ACCOUNTS, make_record, ["a", "b", "alias"])]
