"""The mocks of DNS providers' APIs, by the name of the provider's form."""

from __future__ import annotations

from tests.parts.dns_mocks.azure import AzureMock
from tests.parts.dns_mocks.base import DnsApiMock
from tests.parts.dns_mocks.cloudflare import CloudflareMock
from tests.parts.dns_mocks.digitalocean import DigitalOceanMock
from tests.parts.dns_mocks.gandi import GandiMock
from tests.parts.dns_mocks.gcloud import GoogleCloudMock
from tests.parts.dns_mocks.godaddy import GoDaddyMock
from tests.parts.dns_mocks.hetzner import HetznerMock
from tests.parts.dns_mocks.linode import LinodeMock
from tests.parts.dns_mocks.ovh import OvhMock
from tests.parts.dns_mocks.porkbun import PorkbunMock
from tests.parts.dns_mocks.route53 import Route53Mock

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
