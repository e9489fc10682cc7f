"""The mocks of DNS providers' APIs, by the name of the provider's form."""

from __future__ import annotations

from tests.support.servers.dns_mocks.azure import AzureMock
from tests.support.servers.dns_mocks.base import DnsApiMock
from tests.support.servers.dns_mocks.cloudflare import CloudflareMock
from tests.support.servers.dns_mocks.digitalocean import DigitalOceanMock
from tests.support.servers.dns_mocks.gandi import GandiMock
from tests.support.servers.dns_mocks.gcloud import GoogleCloudMock
from tests.support.servers.dns_mocks.godaddy import GoDaddyMock
from tests.support.servers.dns_mocks.hetzner import HetznerMock
from tests.support.servers.dns_mocks.linode import LinodeMock
from tests.support.servers.dns_mocks.ovh import OvhMock
from tests.support.servers.dns_mocks.porkbun import PorkbunMock
from tests.support.servers.dns_mocks.route53 import Route53Mock

MOCKS: dict[str, type[DnsApiMock]] = {
    "azuredns": AzureMock,
    "cloudflare": CloudflareMock,
    "digitalocean": DigitalOceanMock,
    "gandiv5": GandiMock,
    "gcloud": GoogleCloudMock,
    "godaddy": GoDaddyMock,
    "hetzner": HetznerMock,
    "linode": LinodeMock,
    "ovh": OvhMock,
    "porkbun": PorkbunMock,
    "route53": Route53Mock,
}
