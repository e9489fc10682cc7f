from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.server.services.hosts.reports.record import HOST_REPORTS, HostReport
from tests.unit.server.services.collections.harness import Sample


def make_report(key: str, number: int) -> HostReport:
    owner, host = key.split("/")
    return HostReport(owner=owner, report=AgentHostReport(host=host, version=str(number)), at=number, size=0)


SAMPLES = [Sample(HOST_REPORTS, make_report, ("alice/a", "alice/b", "bob/a"))]
